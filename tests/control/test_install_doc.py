"""The commands of docs/operate/install.md work as written, and nothing stays after the removal."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator

import pytest

from tests.control.installed import Installed
from tests.control.processes import Processes
from tests.docs.doc_blocks import block, page_of_install
from tests.manifests.manifest_text import endpoint, pod, subnet, vpc
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.api, pytest.mark.slow]

EVERYTHING = ("crd", "ns", "clusterroles", "clusterrolebindings", "validatingadmissionpolicies")
EVERYTHING += ("mutatingwebhookconfigurations", "validatingwebhookconfigurations")


@pytest.fixture
def running(installed: Installed) -> Iterator[Processes]:
    processes = Processes(installed)
    try:
        processes.webhook()
        processes.controller()
        yield processes
    finally:
        processes.stop()


def start(installed: Installed, marker: str) -> subprocess.Popen[str]:
    """Run the commands of the document after this marker."""
    path = f"{os.environ['KUBEBUILDER_ASSETS']}{os.pathsep}{os.environ['PATH']}"
    environment = {"PATH": path, "KUBECONFIG": str(installed.plane.admin), "HOME": str(installed.folder)}
    return subprocess.Popen(
        ["bash", "-euxc", block(page_of_install(marker), marker, "sh")],
        cwd=installed.folder, env=environment, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    )  # fmt: skip


def finish(commands: subprocess.Popen[str]) -> None:
    try:
        output, _ = commands.communicate(timeout=400)
    finally:
        commands.kill()
    print(output)
    assert commands.returncode == 0


def test_juneau_can_be_removed_and_installed_again(running: Processes):
    installed = running.installed
    wait_until(lambda: "default" in running.kubectl("get", "subnets", check=False))
    spec = "{containers: [{name: main, image: none}]}"
    objects = (
        vpc("shop", "{endpointPool: {cidrs: [10.9.0.0/28]}}"),
        subnet("a", "shop"),
        endpoint("e", "shop"),
    )
    pods = (pod("ours", "a", spec=spec), pod("ordinary", spec=spec))
    for each in (*objects, *pods):
        running.kubectl("apply", "-f", "-", text=each)
    wait_until(lambda: running.get("networkinterfaces")["items"])
    finish(start(installed, "kustomize remove"))
    finish(start(installed, "purge"))
    left = running.kubectl("get", ",".join(EVERYTHING), "-o", "name")
    assert "juneau" not in left
    assert "ordinary" in running.kubectl("get", "pods")
    running.stop()

    installing = start(installed, "kustomize install")
    wait_until(lambda: "juneau-webhook" in running.kubectl("get", "sa", "-n", "juneau-system", check=False))
    installed.log_in()
    running.webhook()
    running.controller()
    finish(installing)
    running.kubectl("delete", "pods", "--all", "--force")
