"""Which hooks a release of the chart has. No Pod ever runs here, as with an image that cannot be pulled."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest

from e2e.control_plane import ControlPlane
from tests.control.installed import DEPLOY

pytestmark = [pytest.mark.api, pytest.mark.slow]

INSTALL = "upgrade", "--install", "juneau", DEPLOY / "chart"


@pytest.fixture
def plane(tmp_path, monkeypatch):
    """One without juneau. No controller overwrites the status of a DaemonSet."""
    monkeypatch.setattr("e2e.control_plane._CONTROLLERS", ["serviceaccount-controller"])
    plane = ControlPlane(tmp_path, Path(os.environ["KUBEBUILDER_ASSETS"]))
    try:
        plane.start()
        plane.kubectl("apply", "-f", str(DEPLOY / "namespace.yaml"))
        yield plane
    finally:
        plane.stop()


def helm(plane, *arguments, status=0):
    command = [DEPLOY.parent / "scripts/helm", "--kubeconfig", plane.admin, "-n=juneau-system", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == status, done.stderr
    return done.stdout


def hooks(plane):
    return set(re.findall(r"helm.sh/hook: (\S+)", helm(plane, "get", "hooks", "juneau")))


def test_a_failed_first_install_can_be_repeated_and_only_later_revisions_check_the_uninstall(plane):
    helm(plane, *INSTALL, "--atomic", "--timeout=5s", "--set=image.repository=typo", status=1)
    plane.kubectl("apply", "-f", str(DEPLOY / "uninstall.yaml"))  # Helm 3.14 leaves a failed hook's objects
    for _ in range(2):
        helm(plane, *INSTALL, "--no-hooks")
        assert hooks(plane) == {"pre-upgrade", "post-delete"}
    works = "--subresource=status", "--type=merge", '--patch={"status": {"numberReady": 1}}'
    plane.kubectl("patch", "-n=juneau-system", "daemonset/juneau-node", *works)
    helm(plane, *INSTALL, "--no-hooks")
    assert hooks(plane) == {"pre-upgrade", "pre-delete", "post-delete"}
