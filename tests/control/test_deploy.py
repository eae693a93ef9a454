"""The manifests in deploy/ fit together, and start juneau with options that it has."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import typer
import yaml

from juneau import __version__
from juneau.cli.main import app

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "deploy"
INSTALLED = yaml.safe_load((DEPLOY / "kustomization.yaml").read_text())["resources"]


@cache
def manifests(kind: str) -> dict[str, Any]:
    """Return all manifests of a kind by name."""
    found = (
        document
        for name in INSTALLED
        if "definitions" not in name
        for document in yaml.safe_load_all((DEPLOY / name).read_text())
    )
    return {each["metadata"]["name"]: each for each in found if each.get("kind") == kind}


def pods() -> Iterator[Any]:
    for name, workload in (manifests("Deployment") | manifests("DaemonSet")).items():
        yield pytest.param(workload["spec"]["template"]["spec"], id=name)


each_pod = pytest.mark.parametrize("pod", list(pods()))


def test_kustomize_installs_every_file():
    """Of the chart, those that are no templates."""
    plain = [path for path in DEPLOY.glob("chart/*/*.yaml") if "{{" not in path.read_text()]
    plain += (path for path in DEPLOY.glob("chart/*.yaml") if path.name not in ("Chart.yaml", "values.yaml"))
    files = {str(path.relative_to(DEPLOY)) for path in (*DEPLOY.glob("*.yaml"), *plain)}
    assert sorted(INSTALLED) == sorted(files - {"kustomization.yaml", "uninstall.yaml"})


def test_the_chart_has_the_version_of_the_package():
    chart = yaml.safe_load((DEPLOY / "chart/Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == __version__, "run scripts/manifests"
    assert yaml.safe_load((DEPLOY / "chart/values.yaml").read_text())["defaultsOf"] == {__version__: True}
    assert yaml.safe_load((DEPLOY / "tenant/Chart.yaml").read_text())["version"] == __version__


@each_pod
def test_the_command_has_these_options(pod: dict[str, Any]):
    (container,) = pod["containers"]
    program, command = container["command"]
    assert program == "juneau"
    group = typer.main.get_command(app)
    group.commands[command].make_context(command, container.get("args", []))  # raises UsageError


@each_pod
def test_a_pod_uses_the_image_of_this_version_and_an_account_that_exists(pod: dict[str, Any]):
    assert [container["image"] for container in pod["containers"]] == [f"juneau:{__version__}"]
    assert pod["serviceAccountName"] in manifests("ServiceAccount")
    assert pod["serviceAccountName"] in manifests("ClusterRole")
