"""Which TAP gets a packet while the earlier processes of a service drain."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from juneau.netstack.wire.tcp import ACK, SYN
from juneau.node.workers.kernel_object_names import unused
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps.tap_handover import INHERITED, TapHandover
from tests.packetplane.frames import udp
from tests.packetplane.plane_raw_sockets import wires
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

VIP = "10.80.0.3"


class Generations:
    def __init__(self, plane, stack):
        self.plane, self._stack, self.taps = plane, stack, []

    def add(self):
        self.taps.append(tap := self.plane.open_worker_tap(unused(self.plane.settings.tap_name)))
        self._stack.callback(tap.close)
        self.plane.handover.set_default_tap(tap.ifindex)

    def end(self, number):
        self.taps[number].close()
        self.sweep()

    def sweep(self):
        for _ in range(2):  # the TAPs, then the flows
            list(self.plane.handover.begin_sweep() or ())

    def receiver(self, wire, port, flags=None):
        """Send a segment, or without flags a datagram. Return the number of the TAP that gets it."""
        wire.send(wire.tcp(VIP, port, 80, flags) if flags else wire.ip(VIP, udp()))
        [number] = wait_until(
            lambda: [n for n, tap in enumerate(self.taps) for _, read in tap.reads() if read()]
        )
        return number


@pytest.fixture
def generations(vpcs):
    plane = vpcs.world.plane
    plane.maps.configure(tap_ifindex=0)
    with ExitStack() as stack:
        made = Generations(plane, stack)
        made.add()
        yield made
    made.sweep()
    assert not plane.maps.opened[abi.DRAINING_TAP_MAP].items()
    assert not plane.maps.opened[abi.HANDOVER_FLOW_MAP].items()


def test_each_of_three_generations_keeps_its_connections(vpcs, generations):
    with wires(vpcs.a1) as [wire]:
        assert generations.receiver(wire, 1000, SYN) == 0
        assert not generations.plane.maps.opened[abi.HANDOVER_FLOW_MAP].items()
        for number in (1, 2):
            generations.add()
            assert generations.receiver(wire, 1000 + number, SYN) == number
            assert generations.receiver(wire, 1000) == number
        assert [generations.receiver(wire, port, ACK) for port in (1000, 1001, 1002)] == [0, 1, 2]
        generations.end(0)
        assert [generations.receiver(wire, port, ACK) for port in (1000, 1001, 1002)] == [1, 1, 2]
        assert [generations.receiver(wire, 1001, flags) for flags in (SYN, ACK)] == [2, 2]


def test_beyond_its_quota_only_that_vpc_stays_with_the_old_built_in_process(vpcs, generations):
    generations.add()
    account = abi.u32(vpcs.a1.nic.tenant.vpc_id).ljust(abi.HANDOVER_FLOW_MAP.key_size, b"\0")
    generations.plane.maps.opened[abi.HANDOVER_FLOW_MAP].set(account, abi.u32(abi.HANDOVER_FLOWS_PER_VPC - 1))
    with wires(vpcs.a1, vpcs.c1) as [busy, other]:
        for flags in (SYN, ACK):
            assert [generations.receiver(busy, port, flags) for port in (1000, 1001)] == [1, 0]
            assert generations.receiver(other, 1001, flags) == 1


def test_inherited_bindings_are_dropped_with_their_subnet(vpcs):
    maps = vpcs.world.plane.maps
    handover = TapHandover(maps)
    handover.inherit()

    def subnets(entries):
        bindings = (each for each in entries if each.spec is abi.VIRTUAL_SERVICE_MAP)
        return {abi.VirtualServiceKey.unpack(each.key).subnet_id for each in bindings}

    _deleted, kept, *_ = subnets(handover.inherited)
    handover.drop_inherited(keep={kept})
    assert subnets(maps.entries_of(INHERITED)) == {kept}
    handover.drop_inherited()
    assert not maps.entries_of(INHERITED)
