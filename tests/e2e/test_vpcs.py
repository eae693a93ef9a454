"""Two VPCs with the same addresses over two nodes, with Pods that kubelet starts."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from functools import partial
from typing import Final

import pytest

from e2e.cluster.client import Client, Host
from tests.e2e.objects import ours, pod, service
from tests.e2e.tenants import (
    BLUE,
    CIDR,
    GREEN,
    NAMESPACE,
    ONLY_GREEN,
    TENANTS,
    address,
    call,
    run,
    try_calls,
    wait_ready,
)
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster

NUMBERS: Final = (1, 2)
_FLOW: Final = "ip saddr . ip daddr . ip protocol . th sport . th dport"
_COUNT_PACKETS: Final = f"""
table netdev e2e {{
  counter leaving {{ }}
  set flows {{ typeof {_FLOW}; flags dynamic; counter; }}
  chain leaving {{
    type filter hook egress device eth0 priority 0
    ip daddr {CIDR} counter name leaving add @flows {{ {_FLOW} }}
  }}
}}
"""
"""For nft on a node: count packets that leave for addresses of the VPCs. Those in VXLAN do not count."""


@pytest.fixture(scope="module", autouse=True)
def _packets_are_counted(juneau: Client) -> Iterator[None]:
    for node in juneau.nodes:
        node.run("nft", _COUNT_PACKETS)
    yield
    for node in juneau.nodes:
        node.run("nft", "delete table netdev e2e")


@pytest.mark.parametrize("vpc", TENANTS)
def test_the_only_interface_of_a_pod_has_its_address_in_the_vpc(vpcs: Client, vpc: str) -> None:
    for number in NUMBERS:
        pod, wanted = f"{vpc}{number}", str(address(number))
        links = json.loads(run(vpcs, pod, "ip", "-json", "-4", "address"))
        found = {link["ifname"]: [each["local"] for each in link["addr_info"]] for link in links}
        assert found == {"lo": ["127.0.0.1"], "eth0": [wanted]}
        shown = vpcs.kubectl("get", "pod", pod, f"-n={NAMESPACE}", "-o=jsonpath={.status.podIP}")
        assert (shown, run(vpcs, pod, "hostname", "-i")) == (wanted, wanted)


@pytest.mark.parametrize("vpc", TENANTS)
def test_pods_reach_those_of_their_own_vpc_on_every_node(vpcs: Client, vpc: str) -> None:
    for client in NUMBERS:
        assert [call(vpcs, f"{vpc}{client}", address(n)) for n in NUMBERS] == [f"{vpc}{n}" for n in NUMBERS]


def test_pods_do_not_reach_those_of_another_vpc(vpcs: Client) -> None:
    assert call(vpcs, "green1", ONLY_GREEN) == call(vpcs, "green2", ONLY_GREEN) == "green-only"
    for answer in try_calls(vpcs, [(f"blue{number}", ONLY_GREEN, 8080) for number in NUMBERS]):
        assert "curl: (" in answer


def test_each_vpc_resolves_its_own_names(vpcs: Client) -> None:
    """They are answered with the addresses that the Pods themselves see, on both nodes."""
    zone = f"{NAMESPACE}.svc.cluster.local"
    everywhere = {str(address(number)) for number in NUMBERS}
    for number in NUMBERS:
        found = {
            (vpc, name): set(
                run(vpcs, f"{vpc}{number}", "dig", "+short", "+time=60", f"web-{name}.{zone}").split()
            )
            for vpc in TENANTS
            for name in TENANTS
        }
        assert found == {
            (BLUE, BLUE): everywhere,
            (BLUE, GREEN): set(),
            (GREEN, BLUE): set(),
            (GREEN, GREEN): everywhere | {str(ONLY_GREEN)},
        }
        assert call(vpcs, f"blue{number}", "web-blue") in {
            "blue1",
            "blue2",
        }  # by the search list of resolv.conf


def test_logs_exec_and_port_forward(vpcs: Client) -> None:
    for vpc in TENANTS:
        for number in NUMBERS:
            pod = f"{vpc}{number}"
            assert run(vpcs, pod, "hostname") == pod
            run(vpcs, pod, "sh", "-c", f"echo I am {pod} >/proc/1/fd/1")
            wait_until(lambda: f"I am {pod}\n" in vpcs.kubectl("logs", f"-n={NAMESPACE}", pod))  # noqa: B023
            assert _forwarded(vpcs, pod) == pod


def test_ordinary_pods_reach_a_pod_in_each_vpc_through_endpoints(vpcs: Client) -> None:
    """So one Prometheus can scrape Pods with equal addresses."""
    targets = []
    vpcs.apply(ours("Vpc", "default", endpointPool={"cidrs": ["10.90.0.0/28"]}))
    for vpc in TENANTS:
        provider = {"natSourceSubnet": vpc}
        vpcs.apply(ours("Vpc", vpc, service={"consume": True, "provider": provider}))
        vpcs.apply(service(f"metrics-{vpc}", NAMESPACE, vpc=vpc))
        target = {"namespace": NAMESPACE, "name": f"metrics-{vpc}"}
        vpcs.apply(ours("VpcEndpoint", f"metrics-{vpc}", vpc="default", service=target))
    for number, node in enumerate(vpcs.nodes, 1):
        vpcs.apply(pod(f"ordinary{number}", node.name, NAMESPACE))
    wait_ready(vpcs, *(f"ordinary{number}" for number in NUMBERS))
    for vpc in TENANTS:
        name = f"vpcendpoint/metrics-{vpc}"
        vpcs.kubectl("wait", "--for=condition=Ready", name)
        endpoint = vpcs.kubectl("get", name, "-o=jsonpath={.status.address}")
        backends = {f"{vpc}{number}" for number in NUMBERS} | ({"green-only"} if vpc == GREEN else set())
        for number in NUMBERS:
            wait_until(lambda: _answers(vpcs, f"ordinary{number}", endpoint) == backends)  # noqa: B023
        targets.append(f"{endpoint}:80")
    assert _scrape(vpcs, "ordinary1", targets) == dict.fromkeys(targets, "42")


def test_no_packet_for_a_vpc_leaves_by_the_default_route_of_a_node(vpcs: Client) -> None:
    """The tests above have sent packets to all kinds of addresses."""
    cluster_ip = "-o=jsonpath={.spec.clusterIP}"
    calls = []
    for vpc in TENANTS:  # kube-proxy would DNAT these connections
        service_ip = vpcs.kubectl("get", "service", f"metrics-{vpc}", f"-n={NAMESPACE}", cluster_ip)
        calls.append(("ordinary1", service_ip, 80))
    for answer in try_calls(vpcs, calls):
        assert "curl: (" in answer

    flows = [node.run("nft", "list set netdev e2e flows").stdout for node in vpcs.nodes]
    assert [_leaving(node) for node in vpcs.nodes] == [0, 0], "".join(flows)
    for node in vpcs.nodes:  # the counters do count
        node.run("ping", "-c1", "-W1", str(CIDR[200]), check=False)
        assert _leaving(node) == 1


def _answers(cluster: Client, pod: str, endpoint: str) -> set[str]:
    """Return the answers to many calls, and the first error of curl."""
    calls = f"for n in $(seq 30); do curl -sS --max-time 5 {endpoint}/hostname; echo; done"
    return set(run(cluster, pod, "sh", "-ec", calls, check=False).splitlines())


def _leaving(node: Host) -> int:
    counter = json.loads(node.run("nft", "--json", "list counter netdev e2e leaving").stdout)
    packets: int = counter["nftables"][1]["counter"]["packets"]
    return packets


def _forwarded(cluster: Client, pod: str) -> str:
    """Ask a Pod for its name through `kubectl port-forward`."""
    command = [*cluster.enter, cluster.programs / "kubectl", f"--kubeconfig={cluster.kubeconfig}"]
    command += ["port-forward", f"-n={NAMESPACE}", f"pod/{pod}", ":8080"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            listening = process.stdout.readline()  # Forwarding from 127.0.0.1:38421 -> 8080
            port = listening.split()[2].rpartition(":")[2]
            call = [*cluster.enter, "curl", "-sS", "--max-time", "60", f"http://127.0.0.1:{port}/hostname"]
            return subprocess.run(call, stdout=subprocess.PIPE, text=True, check=True).stdout
        finally:
            process.kill()


def _scrape(cluster: Client, name: str, targets: list[str]) -> dict[str, str]:
    """Run this machine's Prometheus in a Pod. Return the value of a metric that it gets from each target."""
    job = {"job_name": "vpcs", "scrape_interval": "1s", "static_configs": [{"targets": targets}]}
    job |= {"metrics_path": "/echo", "params": {"msg": ["answer 42\n"]}}  # the Pods send this text back
    cluster.kubectl("cp", "/usr/bin/prometheus", f"{NAMESPACE}/{name}:/tmp/prometheus")
    start = 'cd /tmp; printf %s "$0" >config; setsid ./prometheus --config.file=config >log 2>&1 &'
    run(cluster, name, "sh", "-c", start, json.dumps({"scrape_configs": [job]}))
    query = partial(run, cluster, name, "curl", "-s", "127.0.0.1:9090/api/v1/query?query=answer", check=False)
    text = wait_until(lambda: (found := query()).count('"instance"') == len(targets) and found)
    return {row["metric"]["instance"]: row["value"][1] for row in json.loads(text)["data"]["result"]}
