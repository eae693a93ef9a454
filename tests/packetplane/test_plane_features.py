"""These tests check what nodes write: a wrong entry of a feature changes what the program does."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Address

import pytest

from juneau.model.cluster import Machine, Pod
from juneau.model.ids import Mac, TenantId
from juneau.node.features import (
    network_policies,
    nodes_and_neighbours,
    routes,
    services,
    subnets,
    vpc_endpoints,
)
from tests.packetplane.plane_harness import PlaneHarness, world
from tests.packetplane.plane_policies import TCP, Policies, frame_to, new_port, send, transport
from tests.stand_ins import plane_objects as objects

pytestmark = pytest.mark.root

OWN, PEER = TenantId(7, 70), TenantId(8, 80)
SERVER, ISOLATED, FAR, OF_PEER = "10.80.0.11", "10.80.0.12", "10.80.0.13", "10.81.0.10"
ENDPOINT, CLUSTER_IP = "10.80.255.2", "10.96.0.1"


@pytest.fixture(scope="module")
def made() -> Iterator[PlaneHarness]:
    with world() as found:
        found.plane.vxlan_ifindex = 1  # any will do: no frame is sent
        own, peer = found.subnet(OWN, "10.80.0.1/24"), found.subnet(PEER, "10.81.0.1/24")
        pods = [found.pod(own, ip) for ip in ("10.80.0.10", SERVER, ISOLATED)] + [found.pod(peer, OF_PEER)]
        found.put(
            objects.route_table(
                OWN, objects.peering(peer.cidr, PEER), objects.route(ENDPOINT, "vpcEndpoint")
            ),
            objects.route_table(PEER, objects.peering(own.cidr, OWN)),
            *objects.service(OWN, CLUSTER_IP, (80, 80), [SERVER]),
            objects.endpoint(OWN, ENDPOINT, CLUSTER_IP),
            Machine("far", IPv4Address("192.0.2.2")),
            Pod("shop", "far", own.vpc, own.name, IPv4Address(FAR), Mac("02:00:00:00:00:13"), node="far"),
        )
        written = Policies(found)
        for pod in pods:
            written.pod(pod, {}, "closed" if pod.ip == ISOLATED else "shop")
        written.put("{podSelector: {}}", namespace="closed")
        yield found


@pytest.mark.parametrize(
    ("feature", "target", "right", "wrong"),
    [
        (subnets.Subnets, SERVER, "routed", "unknown_mac"),
        (routes.ConnectedRoutes, SERVER, "routed", "no_route"),
        (routes.RouteTables, OF_PEER, "to_peer", "no_route"),
        (services.Services, ENDPOINT, "to_backend", "to_service"),
        (vpc_endpoints.Endpoints, ENDPOINT, "to_backend", "to_service"),
        (nodes_and_neighbours.Neighbours, FAR, "routed", "foreign_vip"),
        (network_policies.Policies, ISOLATED, "policy_ingress", "routed"),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_a_wrong_entry_of_a_feature_changes_the_verdict(
    made: PlaneHarness, monkeypatch: pytest.MonkeyPatch, feature: type, target: str, right: str, wrong: str
) -> None:
    def verdict() -> str:
        made.apply()
        return send(made, made.pods[0], frame_to(made.pods[0], target, TCP, transport(TCP, new_port(), 80)))

    def zeroed(*arguments: object) -> list[object]:
        return [each._replace(value=bytes(len(each.value))) for each in entries(*arguments) if each]

    assert verdict() == right
    entries = feature.entries
    monkeypatch.setattr(feature, "entries", zeroed)
    assert verdict() == wrong
