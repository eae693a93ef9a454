"""Files that a lab takes, on the API server of Kubernetes; and what kubectl exports there, in a lab."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from juneau.control import manifest_reader
from juneau.lab.manifest_validation import check, installation
from tests.control.installed import Installed
from tests.control.processes import Processes
from tests.manifests import shop_chart
from tests.manifests.manifest_variants import FORMS, SCALARS
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.api, pytest.mark.slow]

DEPLOYED = 3
"""The Pods of the Deployments: this control plane has no controllers for StatefulSets and Jobs."""


@pytest.fixture(scope="module")
def running(installed: Installed) -> Iterator[Processes]:
    processes = Processes(installed)
    try:
        processes.webhook()
        processes.controller()
        wait_until(lambda: "default" in processes.kubectl("get", "subnets", check=False))
        yield processes
    finally:
        processes.stop()


@pytest.mark.parametrize(("content", "expected"), FORMS.values(), ids=FORMS)
def test_kubectl_reads_the_forms_as_we_do(running: Processes, tmp_path: Path, content: bytes, expected: dict):
    (tmp_path / "f.yaml").write_bytes(content)
    shown = running.kubectl("create", "--dry-run=server", "-f", str(tmp_path / "f.yaml"), "-o", "json")
    found = [each.resource for each in manifest_reader.parse(shown)]
    assert {each.name: each.data for each in found} == expected


def test_kubectl_gives_scalars_the_same_types(running: Processes):
    items = "".join(f"- {text}\n" for text in SCALARS)
    text = f"apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: a}}\nx:\n{items}"
    shown = running.kubectl("create", "--dry-run=client", "--validate=false", "-f-", "-o", "json", text=text)
    assert json.loads(shown)["x"] == list(SCALARS.values())


def test_the_chart_is_admitted_and_its_export_fits_a_lab(running: Processes, tmp_path: Path):
    files = shop_chart.write(tmp_path)
    try:
        for path in files:
            running.kubectl("apply", "-f", path)
        for tenant in shop_chart.TENANTS:
            wait_until(lambda tenant=tenant: len(running.get("pods", "-n", tenant)["items"]) == DEPLOYED)
            pods = running.get("pods", "-n", tenant)["items"]
            assert {each["metadata"]["annotations"]["juneau.loutres.me/subnet"] for each in pods} == {tenant}
        tenant = shop_chart.TENANTS[0]
        exports = [
            running.kubectl("get", "vpc,subnet,routetable,ns", tenant, "-o", "yaml"),
            running.kubectl("get", "cm,secrets,endpointslices", "-n", tenant, "-o", "yaml"),
        ]
        for kinds in ("all", "pods,services"):
            text = "---\n".join([*exports, running.kubectl("get", kinds, "-n", tenant, "-o", "yaml")])
            found = manifest_reader.parse(text)
            assert sum(each.resource.kind == "Pod" for each in found) == (0 if kinds == "all" else DEPLOYED)
            warnings = {each.cause for each in check(found, installation([], found))}
            assert {
                cause for cause in warnings if not cause.startswith("a lab ignores serviceAccount")
            } == set()
    finally:
        for tenant in shop_chart.TENANTS:
            running.kubectl(
                "delete", "deploy,sts,jobs,pods,svc", "--all", "-n", tenant, "--force", check=False
            )
        running.kubectl("delete", "-f", files[0], "--wait=false", check=False)
