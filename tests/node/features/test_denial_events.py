"""Events about denied traffic: what they name, and their rate limits."""

from ipaddress import IPv4Address

from juneau.model.cluster import NatSource
from juneau.model.netpol.semantics import Direction
from juneau.node.object_warnings import REPEAT_S
from juneau.node.process.denial_events import (
    NAMESPACE_BURST,
    NAMESPACE_INTERVAL_S,
    POD_INTERVAL_S,
    RECENT_S,
    DenialEvents,
)
from juneau.packetplane.flows.denials import Denial
from tests.node.features.policy_node import VNI, node_with, peer, policy
from tests.node.node_fakes import entry, nic

CIDR = entry(VNI).cidr
OUTSIDE = IPv4Address("203.0.113.7")


def interface(host):
    return nic(VNI, host)._replace(ifindex=host, ifname=f"jv{host}")


def denial(host, port=80, source=OUTSIDE, packets=1, idle_s=0):
    return Denial(host, Direction.INGRESS, source, port, 6, packets, 0, idle_s)


def reporter(node):
    written = []
    events = DenialEvents(node, lambda key, _, message: written.append((key.name, message)))

    async def report(now, *records):
        written.clear()
        await events.report(records, now)
        return dict(written)

    return report


async def test_the_snat_addresses_of_all_nodes_are_one_cidr():
    sources = NatSource("here", "b", CIDR[200]), NatSource("there", "b", CIDR[201], "other-node")
    async with node_with(policy(), peer("web", 10), *sources, nics=[interface(10)]) as node:
        found = await reporter(node)(0, *(denial(10, source=each.address) for each in sources))
    assert found == {
        "web": f"ingress denied: 80/tcp from {CIDR} (SNAT of node ports, ingress controllers and other Vpcs:"
        " needs this ipBlock): no rule of NetworkPolicy p allows it"
    }


async def test_a_cluster_network_policy_is_reported_without_its_name():
    async with node_with(peer("web", 10), nics=[interface(10)]) as node:
        found = await reporter(node)(0, denial(10)._replace(cluster_rule=7))
    assert found["web"].endswith(f"{OUTSIDE}: a ClusterNetworkPolicy denies it (ask the cluster's operator)")


async def test_a_flow_is_repeated_rarely_and_a_new_one_follows_soon():
    async with node_with(policy(), peer("web", 10), nics=[interface(10)]) as node:
        report, old, new = reporter(node), denial(10, packets=9), denial(10, 81)
        assert await report(0, denial(10, idle_s=RECENT_S), denial(99)) == {}
        assert "80/tcp" in (await report(0, old))["web"]
        assert await report(POD_INTERVAL_S - 1, old, new) == {}
        assert f"denied: 81/tcp from {OUTSIDE}: no" in (await report(POD_INTERVAL_S, old, new))["web"]
        assert await report(REPEAT_S - 1, old, new) == {}
        assert f"denied: 80/tcp from {OUTSIDE}: no" in (await report(REPEAT_S, old, new))["web"]


async def test_a_scan_uses_only_the_quota_of_its_namespace():
    hosts = range(20, 22 + NAMESPACE_BURST)
    pods = peer("quiet", 10, "bank"), *(peer(f"p{host}", host) for host in hosts)
    scan = [denial(host, port, packets=port) for host in hosts for port in range(1, 101)]
    nics = [interface(host) for host in (10, *hosts)]
    async with node_with(policy(), policy(namespace="bank"), *pods, nics=nics) as node:
        report = reporter(node)
        first = await report(0, *scan, denial(10))
        assert (len(first), "quiet" in first) == (NAMESPACE_BURST + 1, True)
        assert first["p20"].startswith("ingress denied: 100/tcp from")
        assert f"98/tcp from {OUTSIDE} and 97 more: no rule" in first["p20"]
        later = [list(await report(n * NAMESPACE_INTERVAL_S, *scan)) for n in (1, 2)]
        assert later == [[f"p{hosts[-2]}"], [f"p{hosts[-1]}"]]
