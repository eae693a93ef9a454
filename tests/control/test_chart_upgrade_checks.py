"""The chart refuses an installation that is too old to upgrade, and an image that is older than the chart."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from juneau import __version__
from juneau.control import upgrade_packages
from tests.control.bare_plane import INSTALL, helm
from tests.control.bare_plane import plane as plane
from tests.control.installed import DEPLOY
from tests.manifests.helm_template import objects, template
from tests.manifests.manifest_text import service_package, subnet, vpc, worker_namespace

pytestmark = [pytest.mark.api, pytest.mark.slow]

JUNEAU = Path(sys.executable).with_name("juneau")
DIGEST = "example/juneau@sha256:" + "0" * 64


def add_daemon(plane, name, image, *, is_ready=True):
    plane.kubectl("create", "serviceaccount", name, "-n=juneau-system")
    spec = {"serviceAccountName": name, "containers": [{"name": "node", "image": image}]}
    options = "-n=juneau-system", "--labels=app=juneau-node", f"--overrides={json.dumps({'spec': spec})}"
    plane.kubectl("run", name, f"--image={image}", *options)
    status = {"status": {"conditions": [{"type": "Ready", "status": str(is_ready)}]}}
    plane.kubectl(
        "patch", "-n=juneau-system", f"pod/{name}", "--subresource=status", "-p", json.dumps(status)
    )


def run_container(container, folder, juneau):
    """Run a container's command, with the shell script `juneau` as that program."""
    (folder / "juneau").write_text(f"#!/bin/sh\n{juneau}\n")
    (folder / "juneau").chmod(0o755)
    command = [*container["command"], *container.get("args", ())]
    env = os.environ | {"PATH": f"{folder}:{os.environ['PATH']}"}
    return subprocess.run(command, env=env, capture_output=True, text=True, timeout=300)


def test_an_old_installation_is_refused_before_anything_changes(plane):
    helm(plane, *INSTALL, "--no-hooks")
    daemon_set = "-n=juneau-system", "daemonset/juneau-node"

    plane.kubectl("set", "image", *daemon_set, "node=example/juneau:0.12.0")
    before = plane.kubectl("get", *daemon_set, "-o=json").stdout
    refusal = helm(plane, *INSTALL, status=1)
    assert "juneau 0.12.0 is installed, and this chart upgrades only from 0.13.0" in refusal
    assert "first upgrade with the chart, the image and the changelog of 0.13.0" in refusal
    assert plane.kubectl("get", *daemon_set, "-o=json").stdout == before
    assert len(json.loads(helm(plane, "history", "juneau", "-o=json"))) == 1

    # The rollout of a newer release has not reached one node.
    plane.kubectl("set", "image", *daemon_set, f"node=juneau:{__version__}")
    add_daemon(plane, "old", "example/juneau:0.9.0")
    assert "juneau 0.9.0 is installed" in helm(plane, *INSTALL, status=1)

    plane.kubectl("delete", "-n=juneau-system", "pod/old")
    helm(plane, *INSTALL, "--no-hooks")


def test_the_preflight_asks_a_running_image_for_its_version(plane, tmp_path):
    add_daemon(plane, "serves", DIGEST)
    add_daemon(plane, "broken", "example/typo", is_ready=False)
    helm(plane, *INSTALL, "--no-hooks")

    hooks = filter(None, yaml.safe_load_all(helm(plane, "get", "hooks", "juneau")))
    [preflight] = [
        each for each in hooks if (each["kind"], each["metadata"]["name"]) == ("Job", "juneau-preflight")
    ]
    (tmp_path / "preflight.json").write_text(json.dumps(preflight))
    plane.kubectl("create", "--dry-run=server", "-f", str(tmp_path / "preflight.json"))
    [_wait, _objects, container] = preflight["spec"]["template"]["spec"]["containers"]
    assert container["image"] == DIGEST

    for version in ("0.9.0", "0.12.0"):
        done = run_container(container, tmp_path, f"echo juneau {version}")
        assert done.returncode == 1
        assert f"juneau {version} is installed, and this chart upgrades only from 0.13.0" in done.stdout
    for version in ("0.13.0", "0.100.0", "1.0.0"):
        assert run_container(container, tmp_path, f"echo juneau {version}").returncode == 0


def test_the_check_of_objects_stops_until_a_running_service_is_declared(plane, tmp_path):
    def apply(*documents):
        (tmp_path / "objects.yaml").write_text("---\n".join(documents))
        plane.kubectl("apply", "-f", str(tmp_path / "objects.yaml"))

    def check():
        command = JUNEAU, "check-upgrade", f"--kubeconfig={plane.admin}"
        return subprocess.run(command, capture_output=True, text=True, timeout=300)

    helm(plane, *INSTALL, "--no-hooks")
    plane.kubectl("delete", "mutatingwebhookconfigurations,validatingwebhookconfigurations", "--all")
    plane.kubectl("delete", "crd/servicepackages.juneau.loutres.me")  # 0.13.0 lacks it
    apply(vpc("blue"), subnet("blue", "blue"))
    status = {"status": {"services": [{"name": "shop", "address": "10.80.0.5", "mac": "0a:58:0a:50:00:05"}]}}
    plane.kubectl("patch", "subnet/blue", "--subresource=status", "--type=merge", "-p", json.dumps(status))

    stopped = check()
    assert stopped.returncode == 1
    assert "service shop runs in Subnet blue, but no ServicePackage declares it" in stopped.stdout
    assert upgrade_packages.STEPS in stopped.stdout

    apply((DEPLOY / "chart/definitions/servicepackages.yaml").read_text())
    plane.kubectl("wait", "--for=condition=Established", "crd/servicepackages.juneau.loutres.me")
    apply(worker_namespace("team"), service_package("shop", {"name": "shop"}))
    passed = check()
    assert passed.returncode == 0, passed.stdout + passed.stderr


def test_an_old_tag_is_refused_unless_the_image_has_versions_of_its_own():
    assert "juneau:0.9.0: the image is older than this chart" in template("--set=image.tag=0.9.0").stderr
    assert template("--set=image.repository=example/my-juneau,image.tag=0.9.0").returncode == 0


def container_of(kind, *options):
    rendered = objects("--set=renderHooks=true", *options)
    [hook] = [
        each for each in rendered if (each["kind"], each["metadata"]["name"]) == (kind, "juneau-preflight")
    ]
    return hook["spec"]["template"]["spec"]["containers"][0]


def test_the_preflight_refuses_an_image_that_is_older_than_the_chart(tmp_path):
    container = container_of("Job")
    juneau = f'[ $1 = wait-for-nodes ] && echo "runs $*" || {JUNEAU} "$@"'

    done = run_container(container, tmp_path, f"[ $1 = --version ] && echo juneau 0.12.0 && exit; {juneau}")
    assert done.returncode == 1
    assert "the image is older than this chart" in done.stdout
    assert "runs" not in done.stdout

    done = run_container(container, tmp_path, juneau)
    assert done.returncode == 0, done.stderr
    assert "runs wait-for-nodes juneau-preflight --hook=pre-upgrade" in done.stdout


def test_this_release_runs_the_command_of_the_preflight(tmp_path):
    container = container_of("DaemonSet")
    container["command"][2] = container["command"][2].partition("touch /tmp/done")[0]
    done = run_container(container, tmp_path, f'echo "$@"; {JUNEAU} "$@"')
    assert done.returncode == 0, done.stderr
    assert f"juneau {__version__}" in done.stdout
