"""The tables of NATGateways track each change of the cluster, and fail closed."""

from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network

import pytest

from juneau.control.api import resources as res
from juneau.control.api.graph.object_index import Objects
from juneau.model.cluster import (
    ClusterView,
    EndpointSlice,
    Machine,
    Route,
    RouteTable,
    Service,
    SliceAddress,
    Vpc,
)
from juneau.model.policy import API_SERVER
from juneau.model.tenant_trust import Tenancy
from juneau.node.features.causes.explain_route_lookup import longest
from juneau.node.features.nat_gateway_allowlists import Gateway, Gateways
from juneau.node.node import Node
from juneau.packetplane import RouteType
from juneau.packetplane.bpf import abi
from tests.node.node_fakes import view_of
from tests.node.recording_plane import RecordingPlane

A, N = IPv4Address, IPv4Network
API = Service(*API_SERVER, cluster_ip=A("10.96.0.1"))
OUT = Gateway("out", "b", 70, (N("10.0.0.0/9"), N("192.168.0.0/15")))


@pytest.fixture
async def node():
    view, made = view_of(3), Node(RecordingPlane())
    pods = replace(view.remove(view.subnets["s0"]), name="default")
    for item in (pods, API, OUT, RouteTable("b", "b", 2, (Route(N("0.0.0.0/0"), "natGateway", "out"),))):
        view.put(item)
    await made.sync(view, [])
    yield made
    await made.close()


def is_open(node, address):
    tables = node.plane.held.routes(abi.GATEWAY_MAP)
    found = [longest(tables.get(each, ()), A(address)) for each in (abi.GATEWAY_NEVER, OUT.table_id)]
    return all(route and route.type == RouteType.GATEWAY for route in found)


async def test_listed_cidrs_may_be_wider_or_narrower_than_private_ones(node):
    opened = ["11.0.0.1", "10.127.0.1", "192.168.1.1", "192.169.0.1"]
    closed = ["10.128.0.1", "172.16.0.1", "100.64.0.1", "10.96.0.1"]
    assert [each for each in opened + closed if is_open(node, each)] == opened


@pytest.mark.parametrize(
    "item",
    [
        Machine("new", A("11.0.0.1")),
        Machine("new", A("10.200.0.1"), (A("11.0.0.1"),)),
        EndpointSlice(*API_SERVER, "kubernetes", addresses=(SliceAddress(A("11.0.0.1")),)),
        Vpc("default", 9, endpoint_pool=(N("11.0.0.0/28"),)),
        RouteTable("default", "default", 9, (Route(N("11.0.0.0/24"), "service"),)),
    ],
    ids=lambda item: type(item).__name__,
)
async def test_an_address_is_blocked_while_the_cluster_has_it(node, item):
    await node.put(item)
    assert (is_open(node, "11.0.0.1"), is_open(node, "11.0.1.1")) == (False, True)
    await node.remove(item)
    assert is_open(node, "11.0.0.1")


async def test_no_egress_without_the_list_or_for_another_vpc_and_no_entry_stays(node):
    await node.remove(API)
    assert not is_open(node, "11.0.0.1")
    await node.put(API)
    assert is_open(node, "11.0.0.1")
    await node.put(replace(OUT, vpc="c"))
    assert longest(node.plane.held.routes()[2], A("11.0.0.1")).type == RouteType.BLACKHOLE
    await node.remove(OUT)
    held = node.plane.held.everything()
    assert (held[abi.GATEWAY_MAP.name], held[abi.GATEWAY_STATS_MAP.name]) == ({}, {})


def test_a_node_enforces_the_operators_list_without_a_controller():
    spec = {"vpc": "b", "allowedPrivateCIDRs": ["10.1.0.0/16", "10.2.0.0/16"]}
    found = res.NATGateway.model_validate(
        {"metadata": {"name": "out"}, "spec": spec, "status": {"tableID": 7}}
    )
    view = ClusterView(tenancy=Tenancy(strict=True, servers=("10.1.0.0/16",)))
    assert Gateways.kinds[0].make(found, Objects(), view).private == (N("10.1.0.0/16"),)
