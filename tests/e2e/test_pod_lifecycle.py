"""What clusters do to Pods: new sandboxes, drained nodes, waves, and everything deleted at once."""

from __future__ import annotations

import json
import re
import shlex
import time
from collections.abc import Callable
from typing import Any, Final

import pytest

from e2e.cluster.client import Client, Host
from tests.e2e.objects import Object, ours, pod, service
from tests.e2e.phases import Phase
from tests.e2e.tenants import BLUE, NAMESPACE, address, call, run, wait_reached, wait_ready
from tests.timing.waiting import wait_until, wait_until_gone

pytestmark = pytest.mark.cluster
PHASE = Phase.SHARED_VPCS

_WAVES: Final = 5
_WAVE: Final = 40
_BROKEN: Final = 8
"""Pods of a wave whose image does not exist."""


def test_a_new_sandbox_has_the_address_of_the_old_one(vpcs: Client) -> None:
    """Even if the runtime repeats the end of the old one late."""
    node, name = vpcs.nodes[0], f"{BLUE}1"
    (old,) = _sandboxes(node, name)
    node.run("ctr", "-n=k8s.io", "tasks", "kill", "--signal=SIGKILL", old)
    wait_until(lambda: [each for each in _sandboxes(node, name) if each != old])
    wait_reached(vpcs, f"{BLUE}2", address(1), name)
    _end(node, old, name)
    for client in (f"{BLUE}2", name):
        assert call(vpcs, client, address(1)) == name


def test_a_pod_of_a_stateful_set_comes_back_with_its_address_from_a_drained_node(vpcs: Client) -> None:
    node = vpcs.nodes[0].name
    template = pod("db", "", NAMESPACE, subnet=BLUE)
    for key in ("apiVersion", "kind"):
        del template[key]
    del template["spec"]["nodeName"], template["metadata"]["name"], template["metadata"]["namespace"]
    template["metadata"]["labels"] = labels = {"app": "db"}
    spec = {"serviceName": "db", "replicas": 2, "selector": {"matchLabels": labels}, "template": template}
    metadata = {"name": "db", "namespace": NAMESPACE}
    stateful = {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": metadata, "spec": spec}
    vpcs.apply(service("db", NAMESPACE, vpc=BLUE, clusterIP="None", selector=labels), stateful)
    rollout = ("rollout", "status", f"-n={NAMESPACE}", "statefulset/db")
    vpcs.kubectl(*rollout)
    before = _addresses(vpcs, "db-0", "db-1")
    try:
        vpcs.kubectl("drain", node, "--pod-selector=app=db", "--force")
        vpcs.kubectl("delete", "pod", f"-n={NAMESPACE}", "-l=app=db")  # the other one, too
        vpcs.apply(*(pod(f"thief{n}", vpcs.nodes[1].name, NAMESPACE, subnet=BLUE) for n in range(3)))
        vpcs.kubectl(*rollout)
        assert _addresses(vpcs, "db-0", "db-1") == before
        for name in ("db-0", "db-1"):
            wait_reached(vpcs, f"{BLUE}1", f"{name}.db", name)
    finally:
        vpcs.kubectl("uncordon", node)
        vpcs.kubectl("delete", f"-n={NAMESPACE}", "statefulset/db")


def test_a_pod_has_its_network_until_it_has_ended(vpcs: Client) -> None:
    """Foreground deletion deletes what belongs to a Pod before the Pod: Argo CD prunes in this way."""
    leaving = pod("leaving", vpcs.nodes[1].name, NAMESPACE, subnet=BLUE, terminationGracePeriodSeconds=300)
    wait = ["sh", "-c", "until [ -e /tmp/end ]; do sleep 0.2; done"]
    leaving["spec"]["containers"][0]["lifecycle"] = {"preStop": {"exec": {"command": wait}}}
    vpcs.apply(leaving)
    wait_ready(vpcs, "leaving")
    [at] = _addresses(vpcs, "leaving")
    wait_reached(vpcs, f"{BLUE}1", at, "leaving")
    delete = ("delete", "pod", "leaving", f"-n={NAMESPACE}", "--cascade=foreground")
    vpcs.kubectl(*delete, "--wait=false")
    end = time.monotonic() + 6
    while time.monotonic() < end:
        assert call(vpcs, f"{BLUE}1", at) == "leaving"
    run(vpcs, "leaving", "touch", "/tmp/end", check=False)  # the container may end before the command has
    vpcs.kubectl(*delete, "--ignore-not-found")
    wait_until(
        lambda: "leaving" not in vpcs.kubectl("get", "networkinterfaces", f"-n={NAMESPACE}", "-o=name")
    )


@pytest.mark.timeout(900)
def test_waves_of_pods_leave_nothing_behind(vpcs: Client, say: Callable[[str], None]) -> None:
    """A fifth of them cannot start."""
    vpcs.apply(ours("Vpc", "waves"), ours("Subnet", "waves", vpc="waves", cidr="10.80.0.0/24"))
    vpcs.kubectl("wait", "--for=condition=Ready", "subnet/waves")
    before = _remains(vpcs)
    for wave in range(_WAVES):
        pods = [_small(f"wave{wave}-{n}", vpcs.nodes[n % 2].name, broken=n < _BROKEN) for n in range(_WAVE)]
        vpcs.apply(*pods)
        good = [f"pod/{found['metadata']['name']}" for found in pods[_BROKEN:]]
        vpcs.kubectl("wait", "--for=condition=Ready", *good, f"-n={NAMESPACE}")
        vpcs.kubectl("delete", "pod", "-l=app=wave", f"-n={NAMESPACE}")
    by_node = _durations(vpcs)
    took = sorted(ms for node in by_node for ms in node)
    assert len(took) >= _WAVES * _WAVE
    p50, p99, first = took[len(took) // 2], took[len(took) * 99 // 100], max(node[0] for node in by_node)
    say(f"juneau adds {p50} ms to a Pod's start (p99: {p99}), and {first} ms to a VPC's first one on a node")
    wait_until_gone(lambda: _remains(vpcs) - before)  # of what was there before, some was being deleted
    for kind in ("subnet", "vpc"):
        vpcs.kubectl("delete", kind, "waves")


def test_everything_can_be_deleted_at_once_and_applied_again(vpcs: Client) -> None:
    """A refusal says what is still in use."""
    objects: list[Object] = [
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "all"}},
        ours("Vpc", "all"),
        ours("Subnet", "all", vpc="all", cidr="10.80.0.0/24"),
    ]
    manifest = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
    for _ in range(2):
        vpcs.kubectl("apply", "--server-side", "-f", "-", text=manifest)
        vpcs.kubectl("wait", "--for=create", "-n=all", "serviceaccount/default")
        vpcs.apply(*(pod(f"p{n}", vpcs.nodes[n % 2].name, "all", subnet="all") for n in range(4)))
        vpcs.kubectl("wait", "--for=condition=Ready", "pod", "--all", "-n=all")
        end = time.monotonic() + 180
        delete = ("delete", "-f", "-", "--ignore-not-found")
        while "Error" in (said := vpcs.kubectl(*delete, text=manifest, check=False)):
            assert "used by" in said
            assert time.monotonic() < end, said


# Helpers


def _small(name: str, node: str, *, broken: bool) -> Object:
    """Return a Pod that starts quickly, or never."""
    made = pod(name, node, NAMESPACE, subnet="waves")
    made["metadata"]["labels"] = {"app": "wave"}
    image = "localhost/missing:1" if broken else "localhost/tools:1"
    made["spec"]["containers"] = [
        {"name": "main", "image": image, "imagePullPolicy": "Never", "command": ["sleep", "infinity"]}
    ]
    return made


def _durations(cluster: Client) -> list[list[int]]:
    """Return how long each node daemon took to connect the Pods of the waves, in ms."""
    daemons = cluster.kubectl("get", "pod", "-n=juneau-system", "-l=app=juneau-node", "-o=name").split()
    logs = [cluster.kubectl("logs", "-n=juneau-system", daemon) for daemon in daemons]
    return [[int(ms) for ms in re.findall(r"/wave\S* is connected after (\d+) ms", log)] for log in logs]


def _remains(cluster: Client) -> set[str]:
    """Return what juneau has made for Pods, on the nodes and in the API."""
    kinds = "networkinterfaces,networkendpoints,allocationclaims,allocationleases"
    found = set(cluster.kubectl("get", kinds, "--all-namespaces", "-o=name").split())
    for node in cluster.nodes:
        links = node.run("ip", "-o", "link", "show", "type", "veth").stdout
        found |= {f"{node.name}: {alias}" for alias in re.findall(r"alias (juneau .*)", links)}
    return found


def _addresses(cluster: Client, *pods: str) -> list[str]:
    path = "-o=jsonpath={.status.podIP}"
    return [cluster.kubectl("get", "pod", name, f"-n={NAMESPACE}", path) for name in pods]


def _sandboxes(node: Host, name: str) -> list[str]:
    """Return the ids of a Pod's sandboxes that run on a node."""
    wanted = f'labels."io.kubernetes.pod.name"=={name},labels."io.cri-containerd.kind"==sandbox'
    listed = node.run("ctr", "-n=k8s.io", "containers", "list", "--quiet", wanted).stdout
    known = re.findall(r"^[0-9a-f]{64}$", listed, re.MULTILINE)  # there may be warnings, too
    running = node.run("ctr", "-n=k8s.io", "tasks", "list").stdout
    return [each for each in known if re.search(rf"{each}.*RUNNING", running)]


def _end(node: Host, container: str, name: str) -> None:
    """Call the CNI plugin as the runtime does when a sandbox ends."""
    found: dict[str, Any] = json.loads(node.run("cat", "/etc/cni/net.d/00-juneau.conflist").stdout)
    config = found["plugins"][0] | {key: found[key] for key in ("name", "cniVersion")}
    variables = {
        "CNI_COMMAND": "DEL",
        "CNI_CONTAINERID": container,
        "CNI_IFNAME": "eth0",
        "CNI_PATH": "/opt/cni/bin",
        "CNI_ARGS": f"IgnoreUnknown=1;K8S_POD_NAMESPACE={NAMESPACE};K8S_POD_NAME={name}",
    }
    given = " ".join(f"{key}={shlex.quote(value)}" for key, value in variables.items())
    text = shlex.quote(json.dumps(config))
    node.run("sh", "-c", f"printf %s {text} | env {given} /opt/cni/bin/juneau-cni")
