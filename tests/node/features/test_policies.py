"""From NetworkPolicies to a node's maps: enforcement always fails closed."""

import asyncio
from dataclasses import replace
from ipaddress import IPv4Network

import pytest

from juneau.base import time_slices
from juneau.control.api import resources as res
from juneau.control.api.conversion.network_policies import policy_of
from juneau.control.api.graph.object_index import Objects
from juneau.model.netpol import peer_class_allow_rules
from juneau.model.netpol.semantics import PolicyPod
from juneau.node.features import network_policies
from juneau.node.features.network_policies import Peer
from juneau.packetplane import PlaneError
from juneau.packetplane.bpf import abi
from tests.manifests.large_policies import exceptions, resource
from tests.node.features.policy_node import FROM_DB, VNI, node_with, peer, policy
from tests.node.node_fakes import calls_of_changes, nic
from tests.stand_ins import node_view

WEB = nic(VNI, 10)


def held(node):
    return {name: found for name, found in node.plane.held.everything().items() if name.startswith("policy_")}


def counts(node):
    """Isolated Pods, rules and peers with a class."""
    return [
        len(held(node)[spec.name]) for spec in (abi.POLICY_NIC_MAP, abi.POLICY_RULE_MAP, abi.POLICY_CLASS_MAP)
    ]


async def test_a_pod_is_isolated_before_it_is_connected_and_leaves_nothing():
    async with node_with(policy(), peer("web", 10), peer("db", 11)) as node:
        assert counts(node) == [0, 0, 0]
        seen = []
        node.plane.put_nic = lambda _: seen.append(counts(node))
        node.plane.remove_nic = lambda _: seen.append(counts(node))
        await node.attach(WEB)
        await node.detach(WEB.ifindex)
        assert seen == [[1, 1, 1], [1, 1, 1]]
        await node.sync(node.view, [])
        assert counts(node) == [0, 0, 0]


async def test_a_new_daemon_computes_the_entries_that_the_changes_have_written():
    items = peer("web", 10), policy(), peer("db", 11), policy("{egress: [{ports: [{port: 53}]}]}", "q")
    async with node_with(nics=[WEB]) as old, node_with(*reversed(items), nics=[WEB]) as new:
        for item in items:
            await old.put(item)
        assert held(old) == held(new)
        assert counts(new) == [1, 2, 1]


async def test_a_pod_whose_rules_do_not_fit_is_not_connected():
    async with node_with(policy(), peer("web", 10), peer("db", 11)) as node:
        node.plane.is_full = True
        with pytest.raises(PlaneError, match=r"write policy_rule_map: all \d+ entries are taken"):
            await node.attach(WEB)
        assert WEB not in node.plane.nics
        node.plane.is_full = False
        await node.attach(WEB)
        assert counts(node)[:2] == [1, 1]


async def test_a_namespace_cannot_use_up_the_map(monkeypatch):
    monkeypatch.setattr(peer_class_allow_rules, "NAMESPACE_ENTRIES", 3)
    other, events = nic(VNI, 20)._replace(ifindex=7, ifname="other"), []
    pods = peer("web", 10), peer("db", 11), peer("db", 20, "bank")
    async with node_with(policy(), policy(namespace="bank"), *pods, nics=[WEB]) as node:
        node.events.sink = lambda *event: events.append(event)
        await node.put(policy(FROM_DB.replace("port: 80", "port: 1, endPort: 1000")))
        assert [event[:2] for event in events] == [
            (res.Key("NetworkPolicy", "p", "shop"), "PolicyQuotaExceeded")
        ]
        assert counts(node)[:2] == [1, 0]
        await node.attach(other)
        with pytest.raises(
            PlaneError, match=r"NetworkPolicies of namespace shop need, on this node, more than"
        ):
            await node.attach(WEB)
        await node.put(policy())
        assert counts(node)[:2] == [2, 2]
        await node.attach(WEB)


async def test_the_loop_runs_while_a_large_policy_is_compiled(monkeypatch):
    monkeypatch.setattr(time_slices, "_CHECK_EVERY_S", 0)
    monkeypatch.setattr(time_slices, "BUDGET_S", 0)
    async with node_with(peer("web", 10), nics=[WEB]) as node:
        node.view.put(large := policy_of(resource(exceptions(10, 200))))
        change, passed = (
            asyncio.create_task(node.feature(network_policies.Policies).apply_change(node.view, [large])),
            0,
        )
        while not change.done():
            await asyncio.sleep(0)
            passed += 1
        assert passed > 200
        assert await change


async def test_a_resync_notices_what_has_left_the_view():
    items = policy(), peer("db", 11)
    for gone, left in zip(items, ([0, 0, 0], [1, 0, 0]), strict=True):
        async with node_with(*items, peer("web", 10), nics=[WEB]) as node:
            node.view.remove(gone)
            await node.sync(node.view, [WEB])
            assert counts(node) == left


async def test_an_unknown_pod_is_denied_by_default_while_a_policy_might_select_it():
    elsewhere = policy(namespace="bank")
    async with node_with(nics=[WEB]) as node:
        assert counts(node) == [0, 0, 0]
        await node.put(elsewhere)
        assert counts(node) == [1, 0, 0]
        await node.put(peer("web", 10))
        assert counts(node) == [0, 0, 0]


async def test_a_pod_stays_isolated_when_its_objects_are_deleted_first():
    async with node_with(policy(), peer("web", 10), peer("db", 11), nics=[WEB]) as node:
        before = held(node)
        await node.remove(peer("web", 10))
        assert held(node) == before
        await node.sync(node.view, [WEB])
        assert held(node) == before


async def test_peers_are_added_and_removed_with_their_subnet():
    async with node_with(policy(), peer("web", 10), nics=[WEB]) as node:
        late = replace(node.view.subnets["s1"], name="late", vni=99, cidr=IPv4Network("10.9.0.0/24"))
        await node.put(Peer("shop", "db", "late", PolicyPod("shop", late.cidr[5], {"app": "db"})))
        await node.put(late)
        assert counts(node) == [1, 1, 1]
        await node.remove(late)
        assert counts(node) == [1, 0, 0]


async def test_a_change_costs_the_same_beside_other_tenants():
    changes, costs = [policy(name="q"), peer("db", 11)], []
    for tenants in (1, 40):
        names = [f"t{number}" for number in range(tenants)]
        items = [
            each for n, name in enumerate(names, 20) for each in (policy(namespace=name), peer("db", n, name))
        ]
        nics = [nic(VNI, 20 + n)._replace(ifindex=n + 1, ifname=name) for n, name in enumerate(names)]
        async with node_with(policy(), peer("web", 10), *items, nics=[WEB, *nics]) as node:
            costs.append(await calls_of_changes(node, changes))
    assert costs[0] == costs[1]


@pytest.mark.parametrize(
    ("pod", "copy", "labels"),
    [
        ({"app": "new"}, {"app": "old"}, {"app": "new"}),
        (None, {"app": "old"}, {"app": "old"}),
        (None, None, None),
    ],
    ids=["here", "elsewhere", "controller of 3e94a7b"],
)
def test_labels_come_from_the_pod_or_else_from_its_interface(pod, copy, labels):
    objects, status = (
        Objects(),
        {"address": "10.0.3.10", "macAddress": "02:00:00:00:00:01", "podLabels": copy},
    )
    spec = {"podRef": {"name": "web"}, "subnet": "s1"}
    objects.put(res.NetworkInterface(metadata={"name": "web.eth0"}, spec=spec, status=status))
    if pod:
        objects.put(res.Pod(metadata={"name": "web", "labels": pod}))
    assert node_view.view(objects).all(Peer)["default", "web"].member.labels == labels
