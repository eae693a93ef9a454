"""Which backends get new connections: those that kube-proxy would choose."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from juneau.control.api import resources as res
from juneau.control.api.graph.object_index import Objects
from juneau.model.cluster import ServicePort
from juneau.model.ids import Protocol
from juneau.node.features.registry import KINDS
from juneau.node.features.services import service_entry
from juneau.node.features.tracked_lookup import Lookup
from tests.node.endpoint_objects import NODE, endpoint, ip, service, view_of

WEB = service("web", "10.96.0.10")
READY = {"ready": True, "serving": True, "terminating": False}
STARTING = {"ready": False, "serving": False, "terminating": False}
DRAINING = {"ready": False, "serving": True, "terminating": True}
ENDING = {"ready": False, "serving": False, "terminating": True}


def at(host: int, conditions: dict = READY, node: str = "there", zone: str = "", for_node: str = "") -> dict:
    hints = {key: [{"name": name}] for key, name in (("forZones", zone), ("forNodes", for_node)) if name}
    found = {"addresses": [f"10.244.0.{host}"], "conditions": conditions, "nodeName": node}
    return found | ({"hints": hints} if hints else {})


def slice_of(*endpoints: dict, name: str = "web", port: str = "") -> res.EndpointSlice:
    metadata = {"name": name, "namespace": "default", "labels": {"kubernetes.io/service-name": "web"}}
    ports = [{"name": port, "port": 8080}]
    return res.EndpointSlice.model_validate({"metadata": metadata, "ports": ports, "endpoints": endpoints})


def ports_of(*slices: res.EndpointSlice, zone: str = "east", **fields: Any) -> list[tuple]:
    """Return the backends of each port, on a node in this zone."""
    node = res.Node.model_validate(
        {
            "metadata": {"name": NODE, "labels": {"topology.kubernetes.io/zone": zone} if zone else {}},
            "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]},
        }
    )
    of = replace(WEB, **fields)
    view = view_of(of, endpoint("to-web", "guest", "10.80.255.2", "web"))
    for resource in (node, *slices):
        for kind in (kind for kind in KINDS if kind.resource is type(resource)):
            view.put(kind.make(resource, Objects(), view))
    return [port.backends for port in service_entry(Lookup(view), of).ports]


def chosen(*endpoints: dict, **options: Any) -> list[int]:
    [backends] = ports_of(slice_of(*endpoints), **options)
    return [each.ip.packed[3] for each in backends if each.ready]


CLUSTER = {
    "a ready one comes before one that drains": ([at(1, DRAINING), at(2)], [2]),
    "without a ready one, all that drain": ([at(1, DRAINING), at(2, STARTING), at(3, DRAINING)], [1, 3]),
    "none that no longer serves": ([at(1, ENDING), at(2, STARTING)], []),
    "serving is true if it is not said": ([at(1, {"ready": False, "terminating": True})], [1]),
    "terminating is false if it is not said": ([at(1, {"ready": False, "serving": True})], []),
    "a new Pod has the address of one that drains": ([at(1, DRAINING), at(1, STARTING)], []),
    "the same in the other order": ([at(1, STARTING), at(1, DRAINING)], []),
    "hints for the zone": ([at(1, zone="east"), at(2, zone="west")], [1]),
    "none for this zone": ([at(1, zone="north"), at(2, zone="west")], [1, 2]),
    "one has no hint": ([at(1, zone="east"), at(2, zone="west"), at(3)], [1, 2, 3]),
    "one that is not ready needs no hint": ([at(1, zone="east"), at(2, zone="west"), at(3, STARTING)], [1]),
    "another zone comes before draining": ([at(1, DRAINING, zone="east"), at(2, zone="west")], [2]),
    "draining ignores hints": ([at(1, DRAINING, zone="east"), at(2, DRAINING, zone="west")], [1, 2]),
    "the node comes before its zone": (
        [at(1, zone="east", for_node=NODE), at(2, zone="east", for_node="there")],
        [1],
    ),
    "one has no hint for a node": ([at(1, for_node=NODE), at(2)], [1, 2]),
    "none for this node: its zone": (
        [at(1, zone="east", for_node="a"), at(2, zone="west", for_node="b")],
        [1],
    ),
}
LOCAL = {
    "draining here comes before ready elsewhere": ([at(1, DRAINING, NODE), at(2)], [1]),
    "ready here comes before draining here": ([at(1, DRAINING, NODE), at(2, READY, NODE)], [2]),
    "none that drains elsewhere": ([at(1, DRAINING)], []),
    "hints do not count": ([at(1, node=NODE, zone="east"), at(2, node=NODE, zone="west")], [1, 2]),
}


@pytest.mark.parametrize(("endpoints", "expected"), CLUSTER.values(), ids=CLUSTER)
def test_with_the_traffic_policy_cluster(endpoints: list[dict], expected: list[int]):
    assert chosen(*endpoints) == expected


@pytest.mark.parametrize(("endpoints", "expected"), LOCAL.values(), ids=LOCAL)
def test_with_the_traffic_policy_local(endpoints: list[dict], expected: list[int]):
    assert chosen(*endpoints, only_local=True) == expected


def test_a_node_without_a_zone_uses_all():
    assert chosen(at(1, zone="east"), at(2, zone="west"), zone="") == [1, 2]


def test_each_port_falls_back_on_its_own():
    """The new Pods of a rollout no longer have the port `old`."""
    ports = (ServicePort("old", 80, Protocol.TCP), ServicePort("new", 81, Protocol.TCP))
    slices = slice_of(at(1, DRAINING), name="a", port="old"), slice_of(at(2), name="b", port="new")
    found = [[(each.ip, each.ready) for each in backends] for backends in ports_of(*slices, ports=ports)]
    assert found == [[(ip("10.244.0.1"), True)], [(ip("10.244.0.2"), True)]]


def test_all_that_serve_keep_their_udp_flows():
    listed = at(1, zone="east"), at(2, zone="west"), at(3, DRAINING), at(4, ENDING), at(5, STARTING)
    [backends] = ports_of(slice_of(*listed))
    assert [each.ip.packed[3] for each in backends if each.draining] == [2, 3]
