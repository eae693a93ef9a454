"""Two VPCs with the same addresses. Each has a Pod on every node; all are in one namespace."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from itertools import product
from typing import Final

from e2e.cluster.client import Client
from tests.e2e.objects import ours, pod, service
from tests.timing.waiting import wait_until

NAMESPACE: Final = "tenants"
BLUE, GREEN = TENANTS = ("blue", "green")
"""Names of the VPCs and of their Subnets."""
CIDR: Final = IPv4Network("10.80.0.0/24")
ONLY_GREEN: Final = CIDR[99]
"""Of the Pod `green-only`, on the first node. BLUE has no Pod with this address."""


def address(number: int) -> IPv4Address:
    """Return the address of the Pods `blue1` and `green1`, or `blue2` and `green2`."""
    return CIDR[10 + number]


def create(cluster: Client) -> None:
    """Create them, and a headless Service in each: `web-blue` and `web-green`."""
    cluster.make_namespace(NAMESPACE)
    for vpc in TENANTS:
        cluster.apply(ours("Vpc", vpc, service={"consume": True}))
        cluster.apply(ours("Subnet", vpc, vpc=vpc, cidr=str(CIDR)))
        headless = {"clusterIP": "None", "publishNotReadyAddresses": True}
        cluster.apply(service(f"web-{vpc}", NAMESPACE, vpc=vpc, **headless))
        for number, node in enumerate(cluster.nodes, 1):
            wanted = str(address(number))
            cluster.apply(pod(f"{vpc}{number}", node.name, NAMESPACE, subnet=vpc, address=wanted))
    only = pod("green-only", cluster.nodes[0].name, NAMESPACE, subnet=GREEN, address=str(ONLY_GREEN))
    cluster.apply(only)
    _wait_until_connected(cluster)


def exist(cluster: Client) -> bool:
    phase = cluster.kubectl(
        "get", "namespace", NAMESPACE, "--ignore-not-found", "-o=jsonpath={.status.phase}"
    )
    return phase == "Active"


def reset(cluster: Client) -> None:
    """Remove the Pods, Services and NetworkPolicies that tests have added to the namespace."""
    kept = ["green-only"]
    for vpc in TENANTS:
        kept += [f"{vpc}1", f"{vpc}2", f"web-{vpc}"]
    others = ",".join(f"metadata.name!={name}" for name in kept)

    cluster.kubectl(
        "delete", "pods,services,networkpolicies", f"-n={NAMESPACE}", f"--field-selector={others}"
    )
    _wait_until_connected(cluster)


def _wait_until_connected(cluster: Client) -> None:
    wait_ready(cluster)
    for vpc, number in product(TENANTS, (1, 2)):
        wait_until(partial(_knows_all_pods, cluster, vpc, number))


def _knows_all_pods(cluster: Client, vpc: str, number: int) -> bool:
    """The Pods of another node and their DNS names are eventually consistent."""
    addresses = {str(each) for each in (address(1), address(2), *([ONLY_GREEN] if vpc == GREEN else []))}
    calls = (f"curl -sf --max-time 5 -o /dev/null {each}:8080" for each in addresses)
    script = " && ".join([*calls, f"dig +short +search web-{vpc}"])
    return set(run(cluster, f"{vpc}{number}", "sh", "-c", script, check=False).split()) == addresses


def delete(cluster: Client) -> None:
    cluster.kubectl("delete", "vpcendpoints", "--all")
    cluster.delete_namespace(NAMESPACE)
    for kind in ("subnet", "vpc"):
        cluster.kubectl("delete", kind, *TENANTS)


def wait_ready(cluster: Client, *names: str) -> None:
    """Wait until these Pods are ready; none: all Pods."""
    pods = [f"pod/{name}" for name in names] or ["pod", "--all"]
    cluster.kubectl("wait", "--for=condition=Ready", *pods, f"-n={NAMESPACE}")


def run(cluster: Client, pod: str, *command: str, check: bool = True) -> str:
    """Run a command in a Pod, and return its output, errors too."""
    return cluster.kubectl("exec", f"-n={NAMESPACE}", pod, "--", *command, check=check).strip()


def juneau(cluster: Client, node: int, *command: str) -> str:
    """Run a command of juneau in the Pod of the daemon on the first (0) or second (1) node."""
    of_node = f"--field-selector=spec.nodeName={cluster.nodes[node].name}"
    daemon = cluster.kubectl("get", "pod", "-n=juneau-system", "-l=app=juneau-node", of_node, "-o=name")
    return cluster.kubectl("exec", "-n=juneau-system", daemon.strip(), "--", "juneau", *command, check=False)


def call(cluster: Client, pod: str, host: object, *, port: int = 8080, seconds: int = 60) -> str:
    """Ask the web server of a Pod for the Pod's name. If it does not answer, return what curl says."""
    url = f"http://{host}:{port}/hostname"
    return run(cluster, pod, "curl", "-sS", "--max-time", str(seconds), url, check=False)


def try_call(cluster: Client, pod: str, host: object, *, port: int = 8080) -> str:
    """The same, for a call that shall fail or is repeated."""
    return call(cluster, pod, host, port=port, seconds=5)


def try_calls(cluster: Client, calls: Sequence[tuple[str, object, int]]) -> list[str]:
    """Try each (Pod, host, port) at the same time, because a call that fails waits for its timeout."""
    with ThreadPoolExecutor(len(calls)) as pool:
        answers = [pool.submit(try_call, cluster, pod, host, port=port) for pod, host, port in calls]
    return [answer.result() for answer in answers]


def wait_reached(cluster: Client, pod: str, host: object, name: str, *, port: int = 8080) -> None:
    """Wait until the Pod `name` answers there: nodes apply a change asynchronously."""
    wait_until(lambda: try_call(cluster, pod, host, port=port) == name)
