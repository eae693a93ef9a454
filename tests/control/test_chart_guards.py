"""The check before an upgrade and the refusal of an uninstall, on an API server without nodes."""

import json
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.cli.simulated_cluster import core, network, ours
from tests.control.bare_plane import INSTALL, helm
from tests.control.bare_plane import plane as plane
from tests.e2e.earlier_release import check_out
from tests.manifests.helm_template import objects
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.api, pytest.mark.slow]


def create(plane, folder, *items):
    (folder / "items.json").write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))
    plane.kubectl("create", "-f", str(folder / "items.json"))


def without_webhooks(plane):
    plane.kubectl("delete", "mutatingwebhookconfigurations,validatingwebhookconfigurations", "--all")
    plane.kubectl("wait", "--for=condition=Established", "crds", "--all")


def test_the_job_stops_an_upgrade_to_strict_tenancy_until_its_commands_have_run(plane, tmp_path):
    check_out(tmp_path / "previous")
    rendered = objects("--set=renderHooks=true")
    *rights, job = sorted(
        (
            each
            for each in rendered
            if each["metadata"]["name"] == "juneau-preflight" and each["kind"] != "DaemonSet"
        ),
        key=lambda each: each["kind"] == "Job",
    )
    create(plane, tmp_path, *rights)
    config = yaml.safe_load(plane.admin.read_text())
    token = plane.kubectl("create", "token", "-n=juneau-system", "juneau-preflight").stdout.strip()
    config["users"][0]["user"] = {"token": token}
    kubeconfig = plane.admin.with_name("job.kubeconfig")
    kubeconfig.write_text(yaml.safe_dump(config))
    [container] = (
        each for each in job["spec"]["template"]["spec"]["containers"] if each["name"] == "objects"
    )

    def check(*more):
        command = [
            Path(sys.executable).with_name("juneau"),
            *container["args"],
            f"--kubeconfig={kubeconfig}",
            *more,
        ]
        return subprocess.run(command, capture_output=True, text=True, timeout=300)

    done = check()  # nothing is installed, as at Argo CD's first sync
    assert done.returncode == 0, done.stderr

    helm(plane, "install", "juneau", tmp_path / "previous/deploy/chart", "--set=tenancy.strict=false")
    without_webhooks(plane)
    create(
        plane,
        tmp_path,
        *network("blue", "10.80.0.0/24", virtualServices={"dns": {"upstreams": ["192.0.2.53"]}}),
        core("Namespace", "shop"),
        core("ServiceAccount", "shop/web"),
        core(
            "Pod",
            "shop/web",
            {"subnet": "blue"},
            spec={"serviceAccountName": "web", "containers": [{"name": "main", "image": "none"}]},
        ),
    )
    done = check()
    assert done.returncode == 1
    assert "Namespace shop may not use Vpc blue: Pod web" in done.stdout, done.stderr
    assert """--set-json 'tenancy.allowedServers=["192.0.2.53:53"]'""" in done.stdout

    [command] = (line for line in done.stdout.splitlines() if line.startswith("  kubectl"))
    plane.kubectl(*shlex.split(command)[1:])
    done = check("--allowed-server=192.0.2.53:53")
    assert done.returncode == 0, done.stdout + done.stderr

    # Once tenancy is strict, a server that is missing from the list is the operator's decision.
    helm(plane, *INSTALL, "--no-hooks", "--force-conflicts", "--reset-values")
    done = check()
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_refused_uninstall_leaves_a_release_that_can_be_upgraded_and_uninstalled(plane, tmp_path):
    def claim(name, kind):
        reference = {
            "apiVersion": "juneau.loutres.me/v1alpha1",
            "kind": kind,
            "name": name,
            "namespace": "shop",
        }
        return ours(
            "AllocationClaim", name, poolRefs=[{"name": "pool"}], resourceRef=reference, attribute="a"
        )

    def is_guarded():
        guard = "-n=juneau-system", "configmap/juneau-uninstall-guard"
        return plane.kubectl("delete", "--dry-run=server", *guard, check=False).returncode != 0

    helm(plane, *INSTALL)
    without_webhooks(plane)
    create(plane, tmp_path, claim("web", "NetworkInterface"), claim("other", "VpcEndpoint"))
    wait_until(is_guarded)

    for _ in range(2):
        refusal = helm(plane, "uninstall", "juneau", status=1)
        assert "nothing was removed, because Pods of Subnets exist, for example in namespace shop" in refusal
        assert json.loads(helm(plane, "history", "juneau", "-o=json"))[-1]["status"] == "deployed"
        plane.kubectl("get", "-n=juneau-system", "daemonset/juneau-node")
        helm(plane, *INSTALL, "--no-hooks")

    without_webhooks(plane)
    plane.kubectl("delete", "allocationclaim/web")
    wait_until(lambda: not is_guarded())
    # No node runs the cleanup, so Helm reports that it has failed, and removes the release anyway.
    assert "juneau-uninstall" in helm(plane, "uninstall", "juneau", "--timeout=5s", status=1)
    assert "juneau-node" not in plane.kubectl("get", "-n=juneau-system", "daemonsets", "-o=name").stdout
