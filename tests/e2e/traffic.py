"""Steady traffic in two VPCs with the same addresses, from the first node to the second.

ping, curl and a DNS client ask ten times a second, beside a download through a VpcEndpoint.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from e2e.cluster.client import Client
from tests.e2e.objects import Object, ours, pod, service
from tests.harness.measurements import measure
from tests.timing.waiting import wait_until

NAMESPACE: Final = "traffic"
_BACKENDS: Final = {"red": "red-server", "gold": "ordinary-server"}
"""The VPCs, and the Pods behind their endpoints."""
_CLIENT, _SERVER, _ENDPOINT = "10.80.0.11", "10.80.0.12", "10.80.255.2"
_PROGRAM: Final = ("python3", "-c", Path(__file__).with_name("traffic_pod.py").read_text())


def create(cluster: Client, **vpc_spec: Any) -> None:
    """Start the Pods. `vpc_spec` has more fields for both Vpcs."""
    first, second = (node.name for node in cluster.nodes)
    cluster.make_namespace(NAMESPACE)
    cluster.apply(_pod("ordinary-server", second), _service("ordinary-server", "ordinary-server"))
    for vpc, backend in _BACKENDS.items():
        server = f"{vpc}-server"
        cluster.apply(
            ours(
                "Vpc", vpc, service={"consume": True}, endpointPool={"cidrs": ["10.80.255.0/28"]}, **vpc_spec
            ),
            ours("Subnet", vpc, vpc=vpc, cidr="10.80.0.0/24"),
            ours("VpcEndpoint", vpc, vpc=vpc, service={"namespace": NAMESPACE, "name": backend}),
            _service(server, server, vpc=vpc),
            _service(vpc, server, vpc=vpc, clusterIP="None"),
        )
        cluster.kubectl("wait", "--for=condition=Ready", f"subnet/{vpc}")
        cluster.apply(
            _pod(vpc, first, subnet=vpc, address=_CLIENT), _pod(server, second, subnet=vpc, address=_SERVER)
        )
    for what in (["pod", "--all"], ["vpcendpoint", *_BACKENDS]):
        cluster.kubectl("wait", "--for=condition=Ready", *what, f"-n={NAMESPACE}")
    for vpc in _BACKENDS:
        answers = f"until curl -s --max-time 2 {_ENDPOINT}; do sleep 0.2; done"  # the nodes follow the API
        cluster.kubectl("exec", f"-n={NAMESPACE}", vpc, "--", "timeout", "180", "sh", "-c", answers)


def isolate(cluster: Client) -> None:
    """Apply NetworkPolicies that allow the steady traffic, and no call from a server to its client."""
    servers = [f"{vpc}-server" for vpc in _BACKENDS]
    from_client = {"from": [{"ipBlock": {"cidr": f"{_CLIENT}/32"}}]}
    for name, apps, rules in (("clients", list(_BACKENDS), []), ("servers", servers, [from_client])):
        selector = {"matchExpressions": [{"key": "app", "operator": "In", "values": apps}]}
        kind = {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy"}
        metadata = {"name": name, "namespace": NAMESPACE}
        cluster.apply(kind | {"metadata": metadata, "spec": {"podSelector": selector, "ingress": rules}})


def call_back(cluster: Client) -> str:
    """Call a client from its server. Return the client's name, or what curl says."""
    curl = "curl", "-sS", "--max-time", "10", f"http://{_CLIENT}:8080/"
    return cluster.kubectl("exec", "-q", f"-n={NAMESPACE}", "red-server", "--", *curl, check=False).strip()


def delete(cluster: Client) -> None:
    cluster.delete_namespace(NAMESPACE)
    for kind in ("vpcendpoint", "subnet", "vpc"):
        cluster.kubectl("delete", kind, *_BACKENDS)


@contextmanager
def undisturbed(cluster: Client, say: Callable[[str], None], *, new_pods: bool) -> Iterator[None]:
    """Check that no answer is wrong, that no request of curl fails, and that all clients go on afterwards.

    The bench judges the pauses. `new_pods`: Kubernetes replaces the Pods of the node daemons.
    """
    gaps: dict[str, float] = {}
    with ExitStack() as stack:
        clients = {}
        for vpc in _BACKENDS:
            call = (*_PROGRAM, "call", _SERVER, _ENDPOINT, " ".join(map(_name, _BACKENDS)))
            clients[vpc] = stack.enter_context(running(cluster, vpc, *call))
        yield
        for vpc, client in clients.items():
            for kind, gap in _check(vpc, json.loads(client.communicate("\n", timeout=180)[0])):
                gaps[kind] = max(gap, gaps.get(kind, 0))
    say("longest time without an answer: " + ", ".join(f"{kind} {s:.1f} s" for kind, s in gaps.items()))
    measure("cluster.dns_new_pod" if new_pods else "cluster.dns_killed", gaps.pop("DNS"))
    measure("cluster.pause", max(gaps.values()))


@contextmanager
def no_query_lost(cluster: Client, say: Callable[[str], None]) -> Iterator[None]:
    """Pods on both nodes send uncached DNS queries, over UDP and TCP: together 1,000 a second."""
    program = (Path(__file__).parents[1] / "programs/steady_queries.py").read_text()
    command = "python3", "-c", program, "500", f"{NAMESPACE}.svc.cluster.local", "10.80.0.2:53"
    with running(cluster, "red", *command) as one, running(cluster, "gold-server", *command) as other:
        yield
        for client in (one, other):
            found = json.loads(client.communicate("\n", timeout=180)[0])
            say(f"DNS queries: {found}")
            assert found["errors"] == [], found
            measure("cluster.handover", found["slowest_ms"])


def wait_for_daemons(cluster: Client) -> None:
    """Wait until the rollout is complete, the old daemons are gone, and the new ones answer."""
    cluster.kubectl("rollout", "status", "-n=juneau-system", "daemonset/juneau-node")
    daemons = "get", "pod", "-n=juneau-system", "-l=app=juneau-node", "-o=name"
    wait_until(lambda: len(cluster.kubectl(*daemons).split()) == len(cluster.nodes))
    for name in ("red", "red-server"):
        answers = "until dig +time=1 cluster.local; do sleep 0.2; done"
        cluster.kubectl("exec", f"-n={NAMESPACE}", name, "--", "timeout", "180", "sh", "-c", answers)


@contextmanager
def running(
    cluster: Client, name: str, *command: str, namespace: str = NAMESPACE
) -> Iterator[subprocess.Popen[str]]:
    """Run a command in a Pod, and wait until it prints `started`."""
    kubectl = [*cluster.enter, cluster.programs / "kubectl", f"--kubeconfig={cluster.kubeconfig}"]
    arguments = [*kubectl, "exec", "-i", f"-n={namespace}", name, "--", *command]
    with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "started\n"
            yield process
        finally:
            process.kill()


def _check(vpc: str, found: Object) -> Iterator[tuple[str, float]]:
    """Check the answers of a VPC's clients, and yield the longest pause of each."""
    assert found["received"] == found["sent"]
    right = {"ping": _SERVER, "curl to a Pod": f"{vpc}-server", "curl to an endpoint": _BACKENDS[vpc]}
    for kind, answer in (right | {"DNS": _SERVER}).items():
        lines = {line for _, line in found["seen"][kind]}
        assert lines == {answer}, f"{kind} in {vpc}: {lines}"
        times = [at for at, _ in found["seen"][kind]] + [found["end"]]
        yield kind, max(later - earlier for earlier, later in pairwise(times))


def _name(vpc: str) -> str:
    """Return a name that only this VPC can resolve. Clients ask for both, and must get one address."""
    return f"{vpc}.{NAMESPACE}.svc.cluster.local"


def _pod(name: str, node: str, **network: str) -> Object:
    """It requests CPU time, because it would get none while juneau's Pods start."""
    made = pod(name, node, NAMESPACE, **network)
    made["metadata"]["labels"] = {"app": name}
    [container] = made["spec"]["containers"]
    # kind's first node runs the control plane. With 2 cores, 200m would leave no room for juneau's surge Pod.
    cpu = "100m" if node.endswith("control-plane") else "200m"
    container |= {"command": _PROGRAM, "args": ["serve"], "resources": {"requests": {"cpu": cpu}}}
    return made


def _service(name: str, backend: str, **more: str) -> Object:
    return service(name, NAMESPACE, selector={"app": backend}, **more)
