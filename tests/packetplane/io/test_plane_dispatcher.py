"""The dispatcher without a kernel: which stack gets which frame, and which frames are dropped."""

from __future__ import annotations

import asyncio
import time
from ipaddress import IPv4Address
from struct import pack

import pytest
from hypothesis import given
from hypothesis import strategies as st

from juneau.model.ids import TenantId
from juneau.netstack.types import Buffer, Link, Micros, Path
from juneau.netstack.wire import vnet
from juneau.netstack.wire.checksum import checksum
from juneau.packetplane.bpf.abi import REJECT_TAG, STAMP_TAG, Stamp
from juneau.worker.process.stacks import Stacks
from tests.packetplane.io.dispatcher_rig import ONE, OTHER, PACKET, FakeStack, Rig, feed, frame


class BrokenStack(FakeStack):
    def receive(self, packet: Buffer, path: Path, now: Micros, csum_ok: bool = False) -> None:
        raise RuntimeError("a bug")


@pytest.fixture
def rig() -> Rig:
    return Rig()


def test_the_stamp_selects_stack_and_return_path(rig: Rig) -> None:
    feed(rig.dispatcher, frame(ONE, 5), frame(OTHER, 6))
    assert rig.stacks[1].got == [(PACKET, rig.paths[5], False)]
    assert rig.stacks[2].got == [(PACKET, rig.paths[6], False)]
    assert not rig.counters


def test_each_stack_that_got_packets_settles_once_per_batch(rig: Rig) -> None:
    assert feed(rig.dispatcher, *[frame(ONE, 5)] * 5) == 5
    assert (rig.stacks[1].settled, rig.stacks[2].settled) == (1, 0)


def test_a_single_frame_is_checked_delivered_and_settled(rig: Rig) -> None:
    frames = iter([frame(ONE, 5), frame(ONE, 6), None])
    assert [rig.dispatcher.read_one(frames.__next__) for _ in range(3)] == [1, 1, 0]
    assert (rig.stacks[1].got, rig.stacks[1].settled) == ([(PACKET, rig.paths[5], False)], 1)
    assert rig.counters == {"rx.wrong_subnet": 1}


async def test_denied_packets_get_errors_at_a_limited_rate_and_reach_no_service(rig: Rig) -> None:
    def denied(dst: IPv4Address) -> bytes:
        """Return a frame with an empty UDP datagram to `dst`, which BPF has marked as denied."""
        # The sender is the Pod on interface 5. An IP header has its checksum at byte 10, addresses from 12.
        unsummed = PACKET[:12] + rig.paths[5].nic.ip.packed + dst.packed
        ip_header = unsummed[:10] + checksum(unsummed).to_bytes(2) + unsummed[12:]
        udp_header = pack("!HHH2x", 4000, 53, 8)  # ports and length
        ethernet = Stamp(STAMP_TAG, ONE.subnet_id, REJECT_TAG, 5).pack() + b"\x08\x00"
        return vnet.PLAIN + ethernet + ip_header + udp_header

    # VPC 1 gets a real stack, whose replies are collected.
    sent = []
    stacks = Stacks(asyncio.get_running_loop(), Link, sent.extend, lambda *_: None, answers_everywhere=True)
    rig.stacks[1] = stack = stacks.get(1)

    # The stack would serve a packet to its own address, so it must not get one.
    own = IPv4Address("10.80.1.2")
    stack.stack.add_address(int(own))
    feed(rig.dispatcher, denied(own))
    assert not stack.stack.counters.values["ip.received"]

    # Denied packets to other addresses get ICMP errors: a burst of 50, and then 100 a second.
    began = time.monotonic()
    feed(rig.dispatcher, *[denied(IPv4Address("192.0.2.1"))] * 200, budget=200)
    assert 50 <= len(sent) <= 51 + 100 * (time.monotonic() - began)
    stacks.close()


def test_a_batch_ends_at_its_budget(rig: Rig) -> None:
    assert feed(rig.dispatcher, *[frame(ONE, 5)] * 5, budget=3) == 3
    assert len(rig.stacks[1].got) == 3


@pytest.mark.parametrize(
    ("head", "csum_ok"),
    [
        (vnet.PLAIN, False),
        (bytes([vnet.F_NEEDS_CSUM]) + bytes(9), True),
        (bytes([vnet.F_DATA_VALID]) + bytes(9), True),
        (vnet.HEADER.pack(1, vnet.GSO_TCPV4, 54, 1400, 34, 16), True),
        (bytes([1, vnet.GSO_TCPV4 | vnet.GSO_ECN]) + bytes(8), True),
    ],
)
def test_the_vnet_header_tells_whether_checksums_need_verification(
    rig: Rig, head: bytes, csum_ok: bool
) -> None:
    feed(rig.dispatcher, frame(ONE, 5, head=head))
    assert [ok for _, _, ok in rig.stacks[1].got] == [csum_ok]


def test_without_vnet_header_the_stack_verifies_checksums() -> None:
    rig = Rig(vnet_header=False)
    feed(rig.dispatcher, frame(ONE, 5, head=b""))
    assert rig.stacks[1].got == [(PACKET, rig.paths[5], False)]


@pytest.mark.parametrize(
    ("raw", "reason"),
    [
        (b"", "rx.short"),
        (frame(ONE, 5)[: 10 + 14 + 19], "rx.short"),
        (frame(ONE, 5, tag=0x3333), "rx.no_stamp"),
        (frame(ONE, 5, ethertype=0x86DD), "rx.not_ip"),
        (frame(ONE, 7), "rx.unknown_nic"),
        (frame(OTHER, 5), "rx.wrong_subnet"),
        (frame(TenantId(1, 0x10001), 5), "rx.wrong_subnet"),
        (frame(TenantId(2, 1), 6), "rx.wrong_subnet"),
        (frame(ONE, 5, head=bytes([1, 4]) + bytes(8)), "rx.gso_kind"),
        (frame(ONE, 5, head=bytes([1, vnet.GSO_UDP_L4]) + bytes(8)), "rx.gso_kind"),
    ],
)
def test_every_drop_is_counted_under_its_reason(rig: Rig, raw: bytes, reason: str) -> None:
    feed(rig.dispatcher, raw)
    assert rig.counters == {reason: 1}
    assert rig.stacks[1].got == rig.stacks[2].got == []


def test_the_observer_sees_only_dropped_frames(rig: Rig) -> None:
    seen: list[tuple[str, bytes, str | None]] = []
    rig.dispatcher.observer = lambda way, pieces, path, now, why: seen.append((way, b"".join(pieces), why))
    lost = frame(ONE, 7)
    feed(rig.dispatcher, frame(ONE, 5), lost, b"")
    assert seen == [("in", lost[vnet.HEADER_BYTES :], "rx.unknown_nic"), ("in", b"", "rx.short")]


def test_frames_of_a_vpc_without_a_stack_are_dropped_and_counted(rig: Rig) -> None:
    del rig.stacks[1]
    feed(rig.dispatcher, frame(ONE, 5))
    assert rig.counters == {"rx.no_stack": 1}


def test_an_exception_in_one_stack_does_not_affect_others(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    rig.stacks[1] = BrokenStack()
    feed(rig.dispatcher, frame(ONE, 5), frame(OTHER, 6))
    assert rig.counters == {"rx.stack_error": 1}
    assert len(rig.stacks[2].got) == rig.stacks[2].settled == 1
    assert "vpc 1" in caplog.text


def test_frames_read_before_an_error_are_delivered(rig: Rig) -> None:
    frames = [frame(ONE, 5)]  # from VPC 1; the read after it fails as on a removed TAP (EBADFD)

    def read() -> bytes:
        if frames:
            return frames.pop()
        raise OSError(77, "File descriptor in bad state")

    with pytest.raises(OSError, match="bad state"):
        rig.dispatcher.read_batch(read, 64)
    assert len(rig.stacks[1].got) == rig.stacks[1].settled == 1


@pytest.mark.parametrize(("us_a_frame", "taken"), [(0, 12), (34, 6), (67, 3)])
@pytest.mark.interpreted
def test_a_quick_batch_continues_with_a_new_budget(
    monkeypatch: pytest.MonkeyPatch, us_a_frame: int, taken: int
) -> None:
    """A batch that uses up its budget of 3 frames within its first 200 µs gets another, up to four in all.

    At 34 µs a frame, the second budget ends at 204 µs. At 67 µs, the first ends at 201 µs.
    """
    rig = Rig(quick_us=200)
    now = 0

    def read() -> bytes:
        nonlocal now
        now += us_a_frame
        return frame(ONE, 5)

    monkeypatch.setattr("juneau.packetplane.io.dispatcher.monotonic_us", lambda: now)
    assert rig.dispatcher.read_batch(read, 3) == taken
    assert rig.stacks[1].settled == 1  # the stack saw it as one batch


def test_a_gso_packet_counts_as_four_frames(rig: Rig) -> None:
    large = frame(ONE, 5, packet=PACKET + bytes(60_000))
    assert feed(rig.dispatcher, *[large] * 20, budget=16) == 4
    assert feed(rig.dispatcher, *[frame(ONE, 5)] * 20, budget=16) == 16


def test_a_udp_gso_packet_counts_as_its_datagrams(rig: Rig) -> None:
    # An IP header, a UDP header and 100 bytes, which a GSO size of 1 makes into 100 datagrams.
    packet = bytes.fromhex("45000000000040004011") + bytes(10) + bytes(8) + bytes(100)
    packet = packet[:2] + len(packet).to_bytes(2, "big") + packet[4:]
    head = vnet.HEADER.pack(vnet.F_NEEDS_CSUM, vnet.GSO_UDP_L4, 0, 1, 0, 0)

    # The second packet uses up the budget.
    assert feed(rig.dispatcher, *[frame(ONE, 5, head=head, packet=packet)] * 5, budget=150) == 2
    assert len(rig.stacks[1].got) == 200


@pytest.mark.interpreted
def test_a_batch_ends_after_its_time(monkeypatch: pytest.MonkeyPatch) -> None:
    rig = Rig(turn_us=1_000)  # the time limit of a batch; each read below takes 50 µs
    now = 0

    def read() -> bytes:
        nonlocal now
        now += 50
        return frame(ONE, 5)

    monkeypatch.setattr("juneau.packetplane.io.dispatcher.monotonic_us", lambda: now)
    # The time is over after 20 frames, but the clock is read only after every 16.
    assert rig.dispatcher.read_batch(read, 1_000) == 32


@given(st.lists(st.binary(max_size=80)), st.booleans())
def test_any_bytes_are_delivered_or_counted(frames: list[bytes], with_header: bool) -> None:
    rig = Rig(vnet_header=with_header)
    assert feed(rig.dispatcher, *frames) == min(len(frames), 64)
    delivered = len(rig.stacks[1].got) + len(rig.stacks[2].got)
    assert delivered + rig.counters.total() == min(len(frames), 64)


@given(st.binary(min_size=20, max_size=200), st.integers(0, 255), st.integers(0, 255), st.integers(0, 0xFFFF))
def test_any_packet_with_a_valid_stamp_is_delivered_or_counted(
    packet: bytes, flags: int, kind: int, size: int
) -> None:
    rig = Rig()
    head = pack("=BBHHHH", flags, kind, 0, size, 0, 0)  # a vnet header with any flags, GSO type and GSO size
    feed(rig.dispatcher, frame(ONE, 5, head=head, packet=packet))
    assert bool(rig.stacks[1].got) != bool(rig.counters)
    assert not rig.counters.keys() - {"rx.gso_kind"}
