"""The chart stays safe with --reuse-values, with --no-hooks, and in a switch of tenancy. No node runs."""

import json

import pytest
import yaml

from juneau.control.api.resources import API_VERSION
from tests.cli.simulated_cluster import ours
from tests.control.bare_plane import INSTALL, helm
from tests.control.bare_plane import plane as plane
from tests.e2e.earlier_release import check_out
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.api, pytest.mark.slow]


def test_the_defaults_of_the_previous_release_are_not_reused(plane, tmp_path):
    check_out(tmp_path / "previous")
    helm(plane, "install", "juneau", tmp_path / "previous/deploy/chart", "--set=logLevel=debug")
    upgrade = *INSTALL, "--no-hooks"

    assert "use --reset-then-reuse-values" in helm(plane, *upgrade, "--reuse-values", status=1)
    assert len(json.loads(helm(plane, "history", "juneau", "-o=json"))) == 1

    helm(plane, *upgrade, "--reset-then-reuse-values")
    helm(plane, *upgrade, "--reuse-values")  # the defaults are this chart's now
    assert json.loads(helm(plane, "get", "values", "juneau", "-o=json")) == {"logLevel": "debug"}


def test_a_switch_of_tenancy_keeps_the_webhook_configuration_and_the_notes_warn(plane):
    configuration = "validatingwebhookconfiguration/juneau-tenancy"

    def webhooks():
        return json.loads(plane.kubectl("get", configuration, "-o=json").stdout).get("webhooks", [])

    assert "not strict" not in helm(plane, *INSTALL)
    # The webhook writes this field, so Helm does not own the whole entry.
    trust = [{"op": "add", "path": "/webhooks/0/clientConfig/caBundle", "value": "Y2E="}]
    plane.kubectl("patch", configuration, "--type=json", f"-p={json.dumps(trust)}")

    notes = helm(plane, *INSTALL, "--no-hooks", "--set=tenancy.strict=false")
    assert "WARNING: tenancy is not strict" in notes
    assert webhooks() == []

    helm(plane, "rollback", "juneau")
    assert len(webhooks()) == 3


def add_claim_of_a_pod(plane):
    plane.kubectl("wait", "--for=condition=Established", "crd/allocationclaims.juneau.loutres.me")
    interface = {"apiVersion": API_VERSION, "kind": "NetworkInterface", "name": "web", "namespace": "shop"}
    spec = {"poolRefs": [{"name": "pool"}], "resourceRef": interface, "attribute": "a"}
    plane.kubectl("create", "-f=-", text=json.dumps(ours("AllocationClaim", "web", **spec)))


def assert_uninstall_is_refused(plane):
    trial = "delete", "--dry-run=server", "-n=juneau-system", "configmap/juneau-uninstall-guard"
    wait_until(lambda: "nothing was removed" in plane.kubectl(*trial, check=False).stdout)

    assert "nothing was removed" in helm(plane, "uninstall", "juneau", status=1)
    assert json.loads(helm(plane, "history", "juneau", "-o=json"))[-1]["status"] == "deployed"


@pytest.mark.parametrize("options", [(), ("--no-hooks",)], ids=["with hooks", "without hooks"])
def test_an_upgrade_of_the_previous_release_and_its_rollback_guard_the_uninstall(plane, tmp_path, options):
    check_out(tmp_path / "previous")
    helm(plane, "install", "juneau", tmp_path / "previous/deploy/chart", *options)
    add_claim_of_a_pod(plane)

    for command in (INSTALL, ("rollback", "juneau", "1"), INSTALL):
        helm(plane, *command, "--no-hooks")
        assert_uninstall_is_refused(plane)

    helm(plane, "uninstall", "juneau", "--no-hooks")  # the operator's way out if the cleanup cannot run


def test_an_installation_without_hooks_guards_the_uninstall(plane):
    helm(plane, *INSTALL, "--no-hooks")
    add_claim_of_a_pod(plane)
    assert_uninstall_is_refused(plane)


def test_kustomize_takes_the_guards_hook_and_its_ordinary_object_for_two_objects(plane, tmp_path):
    """Helm 4 passes both to a post-renderer, such as that of Flux."""
    helm(plane, *INSTALL)
    for part in ("hooks", "manifest"):
        (tmp_path / f"{part}.yaml").write_text(helm(plane, "get", part, "juneau"))
    (tmp_path / "kustomization.yaml").write_text("resources: [hooks.yaml, manifest.yaml]")

    rendered = yaml.safe_load_all(plane.kubectl("kustomize", str(tmp_path)).stdout)
    names = [each["metadata"]["name"] for each in rendered if each["kind"] == "ConfigMap"]
    assert names.count("juneau-uninstall-guard") == 2
