"""The copy of the program that `juneau trace` runs does with a packet what the node's own program does."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Address, IPv4Network
from itertools import product

import pytest

from juneau.model.ids import Protocol, ServiceSpec, TenantId, VirtualAddr
from juneau.packetplane.bpf.abi import PlaneCounter
from juneau.packetplane.maps.packet_dry_run import TracePacket
from tests.packetplane.plane_harness import GATEWAY_MAC, PlaneHarness, Pod, world
from tests.packetplane.plane_prog_run import Counting, opening, silenced
from tests.stand_ins import plane_objects as objects

pytestmark = pytest.mark.root

TENANTS = (TenantId(2, 20), TenantId(3, 30), TenantId(4, 40))
POOL, SERVICES = IPv4Network("10.9.0.0/28"), IPv4Network("10.96.0.0/28")
NAT_SOURCE = "10.3.0.200"
HOSTS = (1, 3, 10, 11, 200)
"""The gateway, a service, two Pods, and in VPC 3 the SNAT address of the node."""
PLACES = [f"10.{vpc}.0.{host}" for vpc in (2, 3, 4) for host in HOSTS] + [
    "10.9.0.2",
    "10.96.0.2",
    "192.0.2.1",
]
PORT = 80


@pytest.fixture(scope="module")
def made() -> Iterator[PlaneHarness]:
    with world() as found:
        for tenant in TENANTS:
            source = NAT_SOURCE if tenant.vpc_id == 3 else ""
            subnet = found.subnet(tenant, f"10.{tenant.vpc_id}.0.1/24", nat_source=source)
            found.vip(subnet, f"10.{tenant.vpc_id}.0.3")
            found.pod(subnet, f"10.{tenant.vpc_id}.0.10")
        found.pod(found.subnets[0], "10.2.0.11")
        found.apply()
        found.bind(
            ServiceSpec(
                1000, TENANTS[0], VirtualAddr(IPv4Address("10.2.0.3"), PORT, Protocol.UDP), GATEWAY_MAC
            )
        )
        with silenced(found.pods):
            yield found


PACKETS = ((PORT, Protocol.TCP), (81, Protocol.UDP), (0, Protocol.ICMP))


def seen(found: PlaneHarness) -> set[str]:
    """Compare prediction and program for packets to each place. Return the counters."""
    right: set[str] = set()
    counting = Counting(found)
    for pod, place, (port, proto) in product(found.pods, PLACES, PACKETS):
        is_local = IPv4Address(place) in IPv4Network(f"{pod.ip}/24", strict=False)
        mac = mac_of(found, pod, place) if is_local else GATEWAY_MAC
        probe = TracePacket(pod.nic.ifindex, pod.nic.ip, IPv4Address(place), port, proto, is_local)
        predicted = found.plane.predict(probe).counter
        if mac is None:
            assert predicted in (PlaneCounter.DROP_ARP_UNKNOWN, PlaneCounter.DROP_ARP_OWN_ADDRESS)
        else:
            assert predicted is counting.of(pod, opening(pod, place, port, proto, mac=mac)), probe
            right.add(predicted.label)
    return right


def mac_of(found: PlaneHarness, pod: Pod, place: str) -> bytes | None:
    """Return the reply to an ARP request for `place`; None: there is none."""
    macs = {str(vip.ip): vip.mac for vip in found.vips if vip.tenant == pod.nic.tenant}
    macs |= {other.ip: other.nic.mac for other in found.pods if other is not pod}
    return macs.get(place) or (GATEWAY_MAC if place.endswith(".1") or place == NAT_SOURCE else None)


def offer(found: PlaneHarness, tenant: TenantId, backend: str, *, shared: bool = False) -> None:
    """Make the Service, and an endpoint to it in VPC 2."""
    service = objects.service(
        tenant, SERVICES[2], (PORT, 8080), [backend], protocols=(Protocol.TCP,), shared=shared
    )
    found.put(*service, objects.endpoint(TENANTS[0], POOL[2], SERVICES[2]))


def test_every_outcome_is_predicted(made: PlaneHarness) -> None:
    two, three, four = TENANTS
    cidrs = {tenant: f"10.{tenant.vpc_id}.0.0/24" for tenant in TENANTS}
    made.put(objects.transit_table(1, *((cidr, tenant) for tenant, cidr in cidrs.items())))
    made.put(objects.attachment(two, 1), objects.attachment(three, 1))
    to_others = objects.peering(cidrs[three], three), objects.transit(cidrs[four])
    made.put(
        objects.route_table(two, *to_others, objects.route(POOL, "vpcEndpoint")),
        objects.route_table(three, objects.transit(cidrs[two])),
        objects.route_table(four, objects.route(cidrs[two], "blackhole"), objects.route(SERVICES, "service")),
    )
    offer(made, three, "10.3.0.10", shared=True)
    between = {"to_peer", "no_way_back", "no_route", "blackhole"}
    addresses = {"to_gateway", "foreign_vip", "no_neighbour", "no_flow", "switched"}
    assert seen(made) == between | addresses | {"to_service", "to_backend", "no_endpoint"}
    for problem, at in {"no_source": (four, "10.4.0.10"), "no_backend_link": (three, "10.3.0.99")}.items():
        offer(made, *at)
        assert problem in seen(made)
