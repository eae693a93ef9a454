"""An upgrade from the latest release and its rollback, under strict tenancy."""

from __future__ import annotations

import json
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.docs.doc_blocks import ROOT
from tests.e2e import greeting_service, images, node_state
from tests.e2e.doc_commands import follow
from tests.e2e.earlier_release import (
    check_out,
    list_objects,
    wait_for_new_controllers,
    wait_for_rollouts,
)
from tests.e2e.objects import ours, pod
from tests.e2e.phases import Phase
from tests.timing.waiting import wait_until, wait_until_gone

pytestmark = pytest.mark.cluster
PHASE = Phase.EARLIER_RELEASE

PAGE = "docs/operate/tenants.md"
TAINT = "startup-taint.cluster-autoscaler.kubernetes.io/juneau"
# Both images contain the tests' service packages, so none is mounted.
VALUES = {
    "tenancy": {"strict": True},
    "services": {},
    "serviceState": {},
    "serviceSecrets": {},
    "serviceAddresses": {},
}
CHECKING = {"tenancy": {"strict": True, "addressCheck": True}}


@pytest.fixture
def earlier(cluster, earlier_image, image, untouched, tmp_path, tmp_path_factory, was_checking):
    """Install the earlier release with the two tenants of the manual. Afterwards, remove juneau."""
    source = tmp_path / "source"
    check_out(source)
    for tag, below in (("earlier-greeting", earlier_image), ("greeting", image)):
        cluster.load(greeting_service.on_top_of(below, tmp_path_factory.mktemp(tag), f"juneau:{tag}"))
    images.tag_tools(cluster, images.PYTHON)
    subprocess.run([ROOT / "scripts" / "helm", "version"], check=True)  # the cluster cannot download it
    values = VALUES | CHECKING if was_checking else VALUES
    follow(
        cluster, "install", folder=source, image={"repository": "juneau", "tag": "earlier-greeting"}, **values
    )
    follow(cluster, "tenants", PAGE)
    follow(cluster, "work", PAGE)
    yield cluster
    for name in ("ada", "bob"):
        cluster.kubectl("delete", "pods", "--all", f"-n={name}", "--now")
    cluster.kubectl("delete", "namespaces", "ada", "bob", "juneau-tenants")
    follow(cluster, "remove")
    follow(cluster, "purge")
    wait_until_gone(lambda: node_state.read(cluster) ^ untouched)


def _tenant_state(cluster):
    """Return what the upgrade must not change of the tenant's Pods, Services and EndpointSlices."""
    state = {}
    for item in list_objects(cluster, "pods,services,endpointslices", "-n=ada"):
        status = item.get("status", {})
        state[item["kind"], item["metadata"]["name"]] = {
            "uid": item["metadata"]["uid"],
            "content": item.get("spec") or item.get("endpoints"),
            "phase": status.get("phase"),
            "restarts": [each["restartCount"] for each in status.get("containerStatuses", [])],
        }
    return state


def _call(cluster, caller, called):
    curl = "curl", "-sS", "--max-time", "3", f"http://web.{called}.svc.cluster.local/"
    return cluster.kubectl("exec", f"-n={caller}", "web", "--", *curl, check=False)


def _expose(cluster):
    """Give the tenant's Service an ingress with an address for each Pod, as the earlier release writes it."""
    pool = {"spec": {"endpointPool": {"cidrs": ["10.79.0.0/24"]}}}
    provider = {"spec": {"service": {"provider": {"natSourceSubnet": "ada"}}}}
    cluster.kubectl("patch", "vpc/default", "--type=merge", f"-p={json.dumps(pool)}")
    cluster.kubectl("patch", "vpc/ada", "--type=merge", f"-p={json.dumps(provider)}")
    web = {"namespace": "ada", "name": "web"}
    cluster.apply(ours("VpcEndpoint", "web", vpc="default", service=web, ingress=True, maxPodAddresses=4))
    cluster.kubectl("wait", "--for=condition=Ready", "vpcendpoint/web")
    slices = "endpointslices", "-n=ada"
    wait_until(lambda: any(each["endpoints"] for each in list_objects(cluster, *slices) if _is_ours(each)))


def _is_ours(endpoint_slice):
    return "juneau" in endpoint_slice["metadata"]["labels"]["endpointslice.kubernetes.io/managed-by"]


@contextmanager
def _admitting_all_pods(cluster, say):
    """Submit Pods all the time, with and without a node. None may be refused or get a warning."""
    nodes = ["", *(node.name for node in cluster.nodes)]
    text = json.dumps(
        {"apiVersion": "v1", "kind": "List", "items": [pod("trial", node, "ada") for node in nodes] * 3}
    )
    done = threading.Event()

    def submit():
        lines = []
        while not done.wait(0.1):
            lines += cluster.kubectl(
                "create", "--dry-run=server", "-f=-", text=text, check=False
            ).splitlines()
        return lines

    with ThreadPoolExecutor(1) as pool:
        answers = pool.submit(submit)
        try:
            yield
        finally:
            done.set()

    lines = answers.result()
    failures = [line for line in lines if line != "pod/trial created (server dry run)"]
    say(f"{len(lines)} Pods were submitted, and {len(failures)} failed")
    assert lines
    assert failures == []


def _start(cluster, name):
    """Start a Pod of the tenant, and return its manifest."""
    manifest = pod(name, "", "ada")
    del manifest["spec"]["nodeName"]
    cluster.apply(manifest)
    cluster.kubectl("wait", "--for=condition=Ready", f"pod/{name}", "-n=ada")
    return manifest


def _wait_for_one_release(cluster):
    wait_for_rollouts(cluster)
    deleted = "-o=jsonpath={.items[*].metadata.deletionTimestamp}"
    wait_until_gone(lambda: cluster.kubectl("get", "pods", "-n=juneau-system", deleted))


@pytest.mark.timeout(1500)  # it also builds the earlier image, and purges juneau
@pytest.mark.parametrize("was_checking", [False, True], ids=["adds the address check", "keeps it"])
def test_an_upgrade_and_its_rollback_keep_the_tenants_pods_and_refuse_no_new_one(earlier, was_checking, say):
    settings = {"spec": {"virtualServices": {"broker": {"enabled": True}}}}
    earlier.kubectl("patch", "vpc/ada", "--type=merge", f"-p={json.dumps(settings)}")
    old = _start(earlier, "old")
    _expose(earlier)
    before = _tenant_state(earlier)
    assert before["Pod", "old"]["content"]["affinity"].keys() == {"nodeAffinity"}

    with _admitting_all_pods(earlier, say):
        current = {"repository": "juneau", "tag": "greeting"}
        follow(earlier, "upgrade", image=current, node={"startupTaint": TAINT}, **(VALUES | CHECKING))
        _wait_for_one_release(earlier)
    wait_for_new_controllers(earlier)

    assert _tenant_state(earlier) == before
    assert "I am ada" in _call(earlier, "ada", "ada")
    assert "Could not resolve host" in _call(earlier, "ada", "bob")
    said = earlier.kubectl("label", "namespace", "ada", "juneau.loutres.me/subnet-", check=False)
    assert "to revoke access, set it to Revoked" in said

    # The manifest of a Pod still applies, whichever release has admitted the Pod.
    new = _start(earlier, "new")
    for manifest in (old, new):
        earlier.kubectl("apply", "-f=-", text=json.dumps(manifest))
    before = _tenant_state(earlier)
    assert before["Pod", "new"]["content"]["initContainers"][0]["name"] == "juneau-address-check"
    assert "BROKER_URL" in str(before["Pod", "new"]["content"]["containers"])
    of_old = [each["name"] for each in before["Pod", "old"]["content"].get("initContainers", [])]
    assert of_old == (["juneau-address-check"] if was_checking else [])

    # Node pools can change to the operator's key one by one.
    earlier.kubectl(
        "taint", "nodes", "--all", f"{TAINT}:NoSchedule", "juneau.loutres.me/not-ready:NoSchedule"
    )
    wait_until(lambda: "juneau" not in earlier.kubectl("get", "nodes", "-o=jsonpath={.items[*].spec.taints}"))

    with _admitting_all_pods(earlier, say):
        follow(earlier, "rollback")
        _wait_for_one_release(earlier)

    assert _tenant_state(earlier) == before
    assert "I am ada" in _call(earlier, "ada", "ada")
    assert "Could not resolve host" in _call(earlier, "ada", "bob")
    earlier.kubectl("apply", "-f=-", text=json.dumps(new))
    _start(earlier, "last")
