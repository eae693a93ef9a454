"""Which virtual addresses a worker gets, and when it loses them."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network
from typing import Any

import pytest

from bench.scale.fake_kernel import new_plane
from juneau.model.cluster import ClusterView, Pod, Subnet, Vpc
from juneau.model.ids import Mac, Protocol, ServiceSpec, TenantId, Vip, VirtualAddr
from juneau.node.address_table import AddressTable, AddressTaken, AssignmentError
from juneau.node.node import Node
from juneau.node.workers.address_assignments import AddressAssignments
from juneau.packetplane import PlaneError
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps.map_entries import vip_key
from juneau.services import VirtualService
from juneau.services.packages import foreign_service_id
from juneau.worker.host.desired_bindings import desired_bindings

TAP = 7
MAC = Mac("0a:00:00:00:00:01")
CIDR = IPv4Network("10.80.0.0/24")
BLUE = Subnet("blue", "a", 5, CIDR, CIDR[1], MAC, CIDR[2], services=(("dns", CIDR[2]), ("echo", CIDR[20])))
ECHO = Vip(TenantId(2, 5), CIDR[20], MAC)


class Maps:
    """The BPF maps: the TAP of each address and port."""

    def __init__(self) -> None:
        self.taps: dict[Any, int] = {}
        self.is_full = False

    def _write(self, key: Any, tap: int) -> None:
        if self.is_full:
            raise PlaneError("full")
        self.taps[key] = tap

    def add_vip(self, vip: Vip) -> None:
        self._write(vip.ip, vip.tap)

    def remove_vip(self, vip: Vip) -> None:
        self.taps.pop(vip.ip, None)

    def bind_service(self, spec: ServiceSpec) -> None:
        self._write(spec.addr, spec.tap)

    def unbind_service(self, spec: ServiceSpec) -> None:
        self.taps.pop(spec.addr, None)


class AssignmentHarness:
    def __init__(self) -> None:
        self.maps = Maps()
        self.table = AddressTable(self.maps, lambda: self.view)  # type: ignore[arg-type]
        self.view = ClusterView({"a": Vpc("a", 2)}, {"blue": BLUE})
        self.assignments = self.worker_with("package", TAP, "echo")

    def worker_with(self, name: str, tap: int, *services: str) -> AddressAssignments:
        assignments = AddressAssignments(self.table, lambda: self.view, name, tap)
        assignments.services = frozenset(services)
        return assignments


def port(number: int, ip: IPv4Address = ECHO.ip, service: str = "echo") -> ServiceSpec:
    return ServiceSpec(foreign_service_id(service), ECHO.tenant, VirtualAddr(ip, number, Protocol.TCP), MAC)


@pytest.fixture
def world() -> AssignmentHarness:
    return AssignmentHarness()


def test_a_worker_gets_the_address_of_its_service_and_ports_there(world: AssignmentHarness) -> None:
    world.assignments.assign(ECHO)
    world.assignments.assign(port(80))
    assert world.maps.taps == {ECHO.ip: TAP, port(80).addr: TAP}
    assert [vip.tap for vip in world.table.bound().vips] == [TAP]
    world.assignments.unassign(ECHO)
    assert world.maps.taps == {}
    assert world.table.bound() == ((), ())


@pytest.mark.parametrize(
    "requested",
    [
        ECHO._replace(ip=CIDR[2]),
        ECHO._replace(ip=CIDR[10]),
        ECHO._replace(tenant=TenantId(3, 5)),
        ECHO._replace(tenant=TenantId(2, 6)),
        port(53, CIDR[2]),
        port(80)._replace(service_id=1),
        port(80, service="of-another-package"),
    ],
)
def test_a_worker_does_not_get(world: AssignmentHarness, requested: Vip | ServiceSpec) -> None:
    world.assignments.assign(ECHO)
    with pytest.raises(AssignmentError):
        world.assignments.assign(requested)
    assert world.maps.taps == {ECHO.ip: TAP}


def test_a_port_of_an_address_that_was_refused_is_refused_too(world: AssignmentHarness) -> None:
    """Otherwise the second worker would get the packets, and BPF would drop its answers."""
    world.assignments.assign(ECHO)
    other = world.worker_with("other", 8, "echo")
    with pytest.raises(AddressTaken, match="the worker package"):
        other.assign(ECHO)
    with pytest.raises(AssignmentError):
        other.assign(port(80))
    assert world.maps.taps == {ECHO.ip: TAP}


def test_a_new_process_keeps_only_what_it_requests(world: AssignmentHarness) -> None:
    for requested in (ECHO, port(80), port(81)):
        world.assignments.assign(requested)
    world.assignments.begin()
    for requested in (ECHO, port(81)):
        world.assignments.assign(requested)
    world.assignments.finish()
    assert world.maps.taps == {ECHO.ip: TAP, port(81).addr: TAP}


def test_the_default_tap_answers_during_a_workers_outage(world: AssignmentHarness) -> None:
    world.assignments.assign(ECHO)
    world.assignments.assign(port(80))
    world.assignments.pause()
    assert set(world.maps.taps.values()) == {0}
    world.assignments.finish()
    assert set(world.maps.taps.values()) == {TAP}


def test_an_address_is_revoked_when_the_subnet_has_another_for_the_service(world: AssignmentHarness) -> None:
    world.assignments.assign(ECHO)
    world.view.put(replace(BLUE, services=(("echo", CIDR[21]),)))
    world.assignments.subnet_changed(BLUE)
    assert world.maps.taps == {}


def test_a_subnet_with_the_vni_of_an_old_one_keeps_its_assignment(world: AssignmentHarness) -> None:
    """The worker was down when the old one was deleted."""
    world.assignments.assign(ECHO)
    world.assignments.begin()
    world.view.remove(BLUE)
    world.assignments.subnet_changed(BLUE)
    world.view.put(replace(BLUE, name="new"))
    new = ECHO._replace(mac=Mac("0a:00:00:00:00:02"))
    world.assignments.assign(new)
    world.assignments.finish()
    assert world.maps.taps == {ECHO.ip: TAP}


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_of_two_workers_the_first_by_name_gets_an_address(world: AssignmentHarness, order: str) -> None:
    shared = replace(BLUE, services=(("one", ECHO.ip), ("two", ECHO.ip)))
    world.view = ClusterView({"a": Vpc("a", 2)}, {"blue": shared})
    peers: list[AddressAssignments] = []
    assignments = {
        name: AddressAssignments(world.table, lambda: world.view, name, ord(name), peers) for name in "ab"
    }
    peers += assignments.values()
    assignments["a"].services, assignments["b"].services = frozenset({"one"}), frozenset({"two"})
    for name in order:
        for requested in (ECHO, port(ord(name), service=min(assignments[name].services))):
            with suppress(AssignmentError):
                assignments[name].assign(requested)
    assert world.maps.taps == dict.fromkeys((ECHO.ip, port(ord("a")).addr), ord("a"))
    cause = "services one and two ask for 10.80.0.20, which belongs to the worker a (choose another offset)"
    assert (assignments["a"].refused, assignments["b"].refused) == ({}, {("blue", "10.80.0.20"): cause})
    assignments["a"].unassign(ECHO)
    assert world.maps.taps == dict.fromkeys((ECHO.ip, port(ord("b")).addr), ord("b"))
    assert not assignments["b"].refused


def test_a_worker_releases_only_its_own_address_and_ports(world: AssignmentHarness) -> None:
    for requested in (ECHO, port(7)):
        world.assignments.assign(requested)
    other = world.worker_with("other", TAP + 1, "echo")
    for requested in (port(7), ECHO):
        other.unassign(requested)
    world.assignments.unassign(port(8))
    assert world.maps.taps == dict.fromkeys((ECHO.ip, port(7).addr), TAP)
    world.assignments.clear()
    assert world.maps.taps == {}


def test_what_a_worker_releases_while_it_waits_is_not_assigned_later(world: AssignmentHarness) -> None:
    peers: list[AddressAssignments] = []
    peers += (AddressAssignments(world.table, lambda: world.view, name, ord(name), peers) for name in "abc")
    for assignments in peers:
        assignments.services = frozenset({"echo"})
        for requested in (ECHO, port(7), port(8)):
            with suppress(AssignmentError):
                assignments.assign(requested)
    first, second, third = peers
    second.unassign(ECHO)
    third.unassign(port(7))
    first.unassign(ECHO)
    assert world.maps.taps == dict.fromkeys((ECHO.ip, port(8).addr), ord("c"))


def _change(world: AssignmentHarness, subnet: Subnet) -> None:
    before = world.view.subnets["blue"]
    world.view = ClusterView({"a": Vpc("a", 2)}, {"blue": subnet})
    world.assignments.subnet_changed(before)


@pytest.mark.parametrize("vni", [BLUE.vni, None], ids=["change", "resync"])
@pytest.mark.parametrize("is_revoked", [False, True])
def test_an_address_is_assigned_once_it_is_reserved(world: AssignmentHarness, is_revoked, vni) -> None:
    """A worker requests a fixed offset only once, perhaps before the controller has written the status."""
    unreserved = replace(BLUE, services=())
    if not is_revoked:
        _change(world, unreserved)
    for requested in (ECHO, port(80)):
        with suppress(AssignmentError):
            world.assignments.assign(requested)
    _change(world, unreserved)
    world.assignments.retry(vni)
    assert world.maps.taps == {}
    assert world.assignments.is_waiting(ECHO)
    assert world.assignments.is_waiting(port(80))
    assert "is not reserved for echo" in world.assignments.refused["blue", "10.80.0.20"]
    _change(world, BLUE)
    world.assignments.retry(vni)
    assert world.maps.taps == {ECHO.ip: TAP, port(80).addr: TAP}
    assert world.assignments.refused == {}


@pytest.mark.parametrize(("services", "is_kept"), [((), True), ((("other", ECHO.ip),), False)])
def test_a_disabled_service_keeps_its_address_for_open_requests_unless_another_needs_it(
    world: AssignmentHarness, services, is_kept
) -> None:
    world.assignments.assign(ECHO)
    world.view.put(replace(BLUE, services=services))
    world.assignments.subnet_changed(BLUE, keeps_disabled=True)
    assert bool(world.maps.taps) == is_kept
    world.assignments.subnet_changed(BLUE)
    assert world.maps.taps == {}


def test_an_address_that_the_maps_refuse_is_not_assigned(world: AssignmentHarness) -> None:
    world.maps.is_full = True
    with pytest.raises(AssignmentError, match="full"):
        world.assignments.assign(ECHO)
    assert world.table.bound() == ((), ())


def test_a_port_that_the_maps_refuse_is_not_assigned(world: AssignmentHarness) -> None:
    world.assignments.assign(ECHO)
    world.maps.is_full = True
    with pytest.raises(AssignmentError, match="full"):
        world.assignments.assign(port(80))
    assert world.table.bound().services == ()


# A service without a worker

LINK_LOCAL = IPv4Address("169.254.169.254")


def test_before_a_pause_nothing_is_written(world: AssignmentHarness) -> None:
    """The maps may have the entries of a worker that has outlived the previous daemon."""
    world.table.update_refused()
    assert world.maps.taps == {}


def test_a_pause_refuses_at_the_addresses_that_a_process_would_request(world: AssignmentHarness) -> None:
    class Echo(VirtualService):
        udp_ports = (7,)

        def handle_udp(self, request: Any, responder: Any) -> None: ...

    world.assignments.link_local = {"echo": LINK_LOCAL, "dns": LINK_LOCAL + 1}
    world.assignments.pause()

    assert world.maps.taps == {ECHO.ip: 0, LINK_LOCAL: 0}
    requested = desired_bindings(Echo(), world.view, link_local=LINK_LOCAL).addresses["blue"]
    assert set(world.table.bound().vips) == set(requested)


def test_the_first_process_ends_a_pause(world: AssignmentHarness) -> None:
    world.assignments.link_local = {"echo": LINK_LOCAL}
    world.assignments.pause()

    world.assignments.move_to(TAP)
    world.assignments.begin()
    world.assignments.assign(ECHO)
    world.assignments.finish()
    world.table.update_refused()

    assert world.maps.taps == {ECHO.ip: TAP}


def test_a_paused_worker_takes_no_address_from_one_that_serves(world: AssignmentHarness) -> None:
    paused = world.worker_with("absent", 8, "echo")
    world.assignments.assign(ECHO)
    paused.pause()
    assert world.maps.taps == {ECHO.ip: TAP}

    world.assignments.unassign(ECHO)
    assert world.maps.taps == {ECHO.ip: 0}

    paused.clear()
    assert world.maps.taps == {}


def test_a_refused_address_that_found_the_map_full_is_written_later(world: AssignmentHarness, caplog) -> None:
    world.maps.is_full = True
    world.assignments.pause()
    assert "refuse the clients of 1 addresses without a worker: full" in caplog.text
    assert world.table.bound() == ((), ())

    world.maps.is_full = False
    world.table.update_refused()
    assert world.maps.taps == {ECHO.ip: 0}


async def test_a_pause_follows_the_subnets_and_the_vpcs_that_the_node_uses(maps) -> None:
    def tap_of(subnet: Subnet) -> int | None:
        entry = maps["virtual_service_map"].held.get(vip_key(subnet.vni, ECHO.ip.packed))
        return abi.VirtualServiceValue.unpack(entry).tap_ifindex if entry else None

    node = Node(new_plane(maps))
    assignments = AddressAssignments(node.addresses, lambda: node.view, "package", 0)
    assignments.services = frozenset({"echo"})
    assignments.pause()
    pod = Pod("shop", "web", "a", "blue", CIDR[10], MAC, node="here")
    green = replace(BLUE, name="green", vpc="b", vni=6)
    try:
        await node.sync(ClusterView({"a": Vpc("a", 2)}, {"blue": BLUE}, node="here", only_used=True), [])
        assert tap_of(BLUE) is None, "the node does not use the VPC"

        await node.put(pod)
        assert tap_of(BLUE) == 0

        # A Subnet may come before its VPC.
        for item in (green, replace(pod, name="other", vpc="b", subnet="green"), Vpc("b", 3)):
            await node.put(item)
        assert tap_of(green) == 0
        await node.sync(node.view, [])
        assert (tap_of(BLUE), tap_of(green)) == (0, 0)

        await node.put(replace(green, services=()))
        await node.remove(pod)
        assert (tap_of(BLUE), tap_of(green)) == (None, None)

        await node.put(green)
        assert tap_of(green) == 0
        await node.remove(green)
        assert tap_of(green) is None
    finally:
        await node.close()
