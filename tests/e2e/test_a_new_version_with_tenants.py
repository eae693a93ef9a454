"""An upgrade from the latest release and its rollback, which keeps strict tenancy or turns it on."""

from __future__ import annotations

import json
import shlex
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import pytest

from tests.e2e import earlier_release, faults, traffic
from tests.e2e.doc_commands import follow, helm_command
from tests.e2e.earlier_release import (
    list_objects,
    wait_for_new_controllers,
    wait_for_one_release,
)
from tests.e2e.objects import ours, pod, service
from tests.e2e.phases import Phase
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster
PHASE = Phase.EARLIER_RELEASE

PAGE = "docs/operate/tenants.md"
TAINT = "startup-taint.cluster-autoscaler.kubernetes.io/juneau"
_CALLER = """
import json, select, sys, time, urllib.request
answered, failures = 0, []
print("started", flush=True)
while not select.select([sys.stdin], [], [], 0.05)[0]:
    try:
        assert urllib.request.urlopen(sys.argv[1], timeout=30).read() == b"server"
        answered += 1
    except Exception as error:
        failures.append(f"{time.time():.3f} {error!r}")
print(json.dumps([answered, failures]))
"""


install_earlier = earlier_release.install_earlier


@pytest.fixture
def earlier(cluster, install_earlier, was_checking):
    """The earlier release with the two tenants of the manual."""
    install_earlier(tenancy={"addressCheck": was_checking})
    follow(cluster, "tenants", PAGE)
    follow(cluster, "work", PAGE)
    return cluster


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


@pytest.mark.timeout(1500)  # it also builds the earlier image, and purges juneau
@pytest.mark.parametrize("was_checking", [False, True], ids=["adds the address check", "keeps it"])
def test_an_upgrade_and_its_rollback_keep_the_tenants_pods_and_refuse_no_new_one(earlier, was_checking, say):
    old = _start(earlier, "old")
    _expose(earlier)
    before = _tenant_state(earlier)
    assert before["Pod", "old"]["content"]["affinity"].keys() == {"nodeAffinity"}

    with _admitting_all_pods(earlier, say):
        follow(earlier, "upgrade", node={"startupTaint": TAINT})
        wait_for_one_release(earlier)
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
    of_old = [each["name"] for each in before["Pod", "old"]["content"].get("initContainers", [])]
    assert of_old == (["juneau-address-check"] if was_checking else [])

    # Node pools can change to the operator's key one by one.
    earlier.kubectl(
        "taint", "nodes", "--all", f"{TAINT}:NoSchedule", "juneau.loutres.me/not-ready:NoSchedule"
    )
    wait_until(lambda: "juneau" not in earlier.kubectl("get", "nodes", "-o=jsonpath={.items[*].spec.taints}"))

    with _admitting_all_pods(earlier, say):
        follow(earlier, "rollback")
        wait_for_one_release(earlier)

    assert _tenant_state(earlier) == before
    assert "I am ada" in _call(earlier, "ada", "ada")
    assert "Could not resolve host" in _call(earlier, "ada", "bob")
    earlier.kubectl("apply", "-f=-", text=json.dumps(new))
    _start(earlier, "last")


@contextmanager
def _losing_no_request(cluster, say, during):
    """Call a Service by its name all the time, with a new connection for each request."""
    command = "python3", "-c", _CALLER, "http://web.ada.svc.cluster.local/hostname"
    with traffic.running(cluster, "client", *command, namespace="ada") as client:
        yield
        answered, failures = json.loads(client.communicate("\n", timeout=180)[0])
    say(f"{during}: {answered} requests were answered, and {len(failures)} failed")
    assert answered
    assert failures == [], cluster.kubectl("events", "-n=ada")


def _installation(cluster):
    """Return the generations and uids that an upgrade would change."""
    kinds = "crds,validatingadmissionpolicies,validatingwebhookconfigurations,deployments,daemonsets,vpcs"
    return {
        (each["kind"], each["metadata"]["uid"], each["metadata"]["generation"])
        for each in list_objects(cluster, kinds)
        if each["metadata"]["name"] != "juneau-preflight"
    }


@pytest.mark.timeout(1500)
def test_an_upgrade_stops_for_annotated_pods_and_loses_no_request_after_its_commands(
    cluster, install_earlier, say
):
    install_earlier(tenancy={"strict": False})
    for name in ("ada", "bob"):
        cluster.kubectl("create", "namespace", name)
        cluster.kubectl("wait", "--for=create", f"-n={name}", "serviceaccount/default")
    ntp = {"ntp": {"enabled": True, "upstreams": ["192.0.2.123"]}}
    cluster.apply(
        ours("Vpc", "blue", service={"internal": True}, virtualServices=ntp),
        ours("Subnet", "blue", vpc="blue", cidr="10.80.0.0/24"),
    )
    cluster.kubectl("wait", "--for=condition=Ready", "subnet/blue")
    one, other = (node.name for node in cluster.nodes)
    client = pod("client", one, "ada", subnet="blue")
    client["metadata"]["labels"] = {}
    server = pod("server", other, "ada", subnet="blue")
    # Otherwise juneau's starting Pods may take all CPU time, and the server would miss its probes.
    server["spec"]["containers"][0]["resources"] = {"requests": {"cpu": "100m"}}
    cluster.apply(client, server, service("web", "ada", vpc="blue"))
    cluster.kubectl("wait", "--for=condition=Ready", "pods", "--all", "-n=ada")
    curl = "curl", "-sS", "--max-time", "3", "http://web.ada.svc.cluster.local/hostname"
    wait_until(
        lambda: (
            "server"
            in cluster.kubectl("exec", "-n=ada", "client", "-c=main", "--", *curl, check=False).split()
        )
    )
    before = _tenant_state(cluster)

    upgrade = partial(follow, cluster, "upgrade")
    installed = _installation(cluster)
    with _losing_no_request(cluster, say, "refused upgrade"), pytest.raises(RuntimeError) as refusal:
        upgrade()
    say(str(refusal.value))
    assert "Namespace ada may not use Vpc blue: Pod client, Pod server, Service web" in str(refusal.value)
    assert _installation(cluster) == installed

    printed = follow(cluster, "losses").splitlines()
    [command] = (shlex.split(line) for line in printed if line.startswith("  kubectl"))
    [[_, option]] = (shlex.split(line) for line in printed if line.startswith("  --set-json"))
    servers = json.loads(option.removeprefix("tenancy.allowedServers="))
    assert servers == ["192.0.2.123:123"]
    with _losing_no_request(cluster, say, "printed command"):
        cluster.kubectl(*command[1:])
        cluster.kubectl("wait", "--for=jsonpath={.status.restricted}=true", "vpc/blue")
        faults.plugin(cluster, "audit", None)  # it waits until the nodes have the change
    with _losing_no_request(cluster, say, "upgrade"):
        upgrade(tenancy={"allowedServers": servers})
        wait_for_one_release(cluster)
        wait_for_new_controllers(cluster)
    assert _tenant_state(cluster) == before
    intruder = json.dumps(pod("intruder", one, "bob", subnet="blue"))
    assert "may not use Vpc blue" in cluster.kubectl("create", "-f=-", text=intruder, check=False)

    with _losing_no_request(cluster, say, "rollback"):
        rollback = "rollback", "juneau", "1", "-n=juneau-system", "--wait", "--timeout=5m"
        subprocess.run([*helm_command(cluster), *rollback], check=True)
        wait_for_one_release(cluster)
    assert _tenant_state(cluster) == before
