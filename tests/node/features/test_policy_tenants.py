"""The NetworkPolicies and Pods of one Vpc never cost another its rules, or fail its Pods."""

from contextlib import asynccontextmanager
from dataclasses import replace
from ipaddress import IPv4Address

import pytest

from juneau.control.api.conversion.network_policies import policy_of
from juneau.model.cluster import (
    Attachment,
    EndpointSlice,
    Route,
    RouteTable,
    Service,
    SliceAddress,
    TransitRoute,
    TransitTable,
    Vpc,
    VpcEndpoint,
)
from juneau.model.ids import TenantId
from juneau.model.netpol import peer_class_allow_rules
from juneau.model.netpol.semantics import PolicyPod
from juneau.node.features.network_policies import Peer
from juneau.node.node import Node
from juneau.packetplane import PlaneError
from juneau.packetplane.bpf import abi, abi_policy
from tests.manifests.large_policies import ports, resource
from tests.node.node_fakes import entry, nic, view_of
from tests.node.recording_plane import RecordingPlane
from tests.timing.waiting import until

PLACES = {"ada": ("s0", TenantId(1, 2)), "bob": ("s1", TenantId(2, 3))}
"""By namespace. They are in the Vpcs a and b."""
HOSTS = range(10, 74)
BOBS = entry(3).cidr
BACKENDS = HOSTS[:32]

SERVICE = Service("bob", "api", "b", IPv4Address("10.96.0.9"), shared=True)
SLICE = EndpointSlice("bob", "api-1", "api", addresses=tuple(SliceAddress(BOBS[host]) for host in BACKENDS))
PROVIDER = Vpc("b", 2, nat_source_subnet="s1")
LINKS = {
    "peering": [RouteTable("a", "a", 1, (Route(BOBS, "vpcPeering", "s1"),))],
    "transit": [
        RouteTable("a", "a", 1, (Route(BOBS, "transitGateway", "hub"),)),
        Attachment("a-hub", "a", "hub", "main"),
        TransitTable("main", 9, (TransitRoute(BOBS, "b"),)),
    ],
    "shared": [Vpc("a", 1, consume=True), PROVIDER, SERVICE, SLICE],
    "endpoint": [
        replace(SERVICE, shared=False),
        SLICE,
        VpcEndpoint("api", "a", IPv4Address("10.9.0.1"), ("bob", "api"), accepted=True),
    ],
}
"""The objects that together let Vpc a reach Pods of b."""


def pod(namespace, host):
    subnet, tenant = PLACES[namespace]
    labels = {f"bit{bit}": "x" for bit in range(6) if host >> bit & 1}
    member = PolicyPod(namespace, entry(tenant.subnet_id).cidr[host], labels, name=f"p{host}")
    return Peer(namespace, member.name, subnet, member)


def interface(namespace, host=10):
    tenant = PLACES[namespace][1]
    made = nic(tenant.subnet_id, host)
    return made._replace(ifindex=100 * tenant.vpc_id + host, ifname=f"{namespace}{host}", tenant=tenant)


def to_everybody(namespace, port_count=8):
    rule = {"to": [{"namespaceSelector": {}}], "ports": ports(port_count)}
    return policy_of(resource({"policyTypes": ["Egress"], "egress": [rule]}, "all", namespace))


def by_each_bit(namespace, port_count=1, **more):
    peers = [{"podSelector": {"matchLabels": {f"bit{bit}": "x"}}, **more} for bit in range(6)]
    return policy_of(resource({"ingress": [{"from": peers, "ports": ports(port_count)}]}, "bits", namespace))


@asynccontextmanager
async def node_with(*items):
    view, node = view_of(3), Node(RecordingPlane())
    for item in (*items, pod("ada", 10), pod("ada", 11), *(pod("bob", host) for host in HOSTS)):
        view.put(item)
    node.seen = []
    node.events.sink = lambda *event: node.seen.append(event)
    try:
        await node.sync(view, [interface("ada"), interface("bob")])
        yield node
    finally:
        await node.close()


def rules_of_ada(node):
    held = node.plane.held.everything()
    sets = abi_policy.NIC.unpack(held[abi.POLICY_NIC_MAP.name][abi.u32(interface("ada").ifindex)])[:2]
    return {key for key in held[abi.POLICY_RULE_MAP.name] if abi_policy.RULE_KEY.unpack(key)[1] in sets}


def remote_hosts(node):
    """The Pods of bob that have a class for ada."""
    keys = map(abi_policy.REMOTE_KEY.unpack, node.plane.held.everything()[abi.POLICY_REMOTE_MAP.name])
    return sorted(ip[3] for vpc_id, subnet_id, ip in keys if (vpc_id, subnet_id) == (1, 3))


@pytest.fixture(autouse=True)
def small_quota(monkeypatch):
    monkeypatch.setattr(peer_class_allow_rules, "NAMESPACE_ENTRIES", 256)


@pytest.mark.parametrize("link", [None, *LINKS])
async def test_the_selectors_of_one_vpc_add_no_entries_for_another(link):
    """With classes for the whole node, ada would need 8 entries for each of bob's 64 classes."""
    async with node_with(to_everybody("ada"), *LINKS.get(link, ())) as node:
        before = rules_of_ada(node)
        await node.put(by_each_bit("bob"))
        await node.attach(interface("bob", 11))
        await node.attach(interface("ada", 11))
        assert (rules_of_ada(node), len(before), node.seen) == (before, 8, [])


@pytest.mark.parametrize("link", LINKS)
async def test_pods_of_another_vpc_have_a_class_while_they_can_be_reached(link):
    items = LINKS[link]
    reached = list(BACKENDS if SLICE in items else HOSTS)
    for missing in items:
        async with node_with(to_everybody("ada"), *(each for each in items if each is not missing)) as node:
            assert remote_hosts(node) == []
            await node.put(missing)
            await settled(node)
            assert remote_hosts(node) == reached
            await node.remove(pod("bob", 10))
            await settled(node)
            assert remote_hosts(node) == reached[1:]
            await node.remove(missing)
            await settled(node)
            assert remote_hosts(node) == []


@pytest.mark.parametrize("link", LINKS)
async def test_too_many_pods_of_another_vpc_deny_only_traffic_with_that_vpc(link):
    greedy = by_each_bit("ada", 8, namespaceSelector={})
    async with node_with(greedy) as alone, node_with(*LINKS[link]) as node:
        await node.put(greedy)
        await node.attach(interface("bob", 11))
        await node.attach(interface("ada", 11))
        assert rules_of_ada(node) == rules_of_ada(alone) != set()
        [(key, _, message)] = node.seen
        assert (key.namespace, "for Pods of other Vpcs" in message, "bob" in message) == ("ada", True, False)


async def test_a_vpc_over_its_quota_fails_only_its_own_pods():
    async with node_with(to_everybody("ada"), *LINKS["peering"]) as node:
        before = rules_of_ada(node)
        await node.put(by_each_bit("bob", 8))
        with pytest.raises(PlaneError, match="namespace bob") as refused:
            await node.attach(interface("bob", 11))
        await node.attach(interface("ada", 11))
        await node.put(pod("ada", 12))
        assert (rules_of_ada(node), "ada" in str(refused.value)) == (before, False)


async def settled(node):
    await until(lambda: node.is_idle)
