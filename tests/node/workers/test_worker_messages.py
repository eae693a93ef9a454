"""The node daemon validates each field of a worker's messages, and bounds what a worker can make it keep."""

from __future__ import annotations

import asyncio
import json
import socket
from ipaddress import IPv4Address
from typing import Any
from unittest.mock import Mock

import pytest

from juneau.model.ids import Mac, Protocol, ServiceSpec, TenantId, Vip, VirtualAddr
from juneau.node.workers import channel_to_worker as channel_module
from juneau.node.workers.channel_to_worker import CaptureSink, NoAnswer
from juneau.node.workers.service_process_handle import ProcessHandle
from juneau.supervision import control
from juneau.worker_protocol import messages
from tests.node.workers.worker_channels import channels
from tests.timing.waiting import WAIT_TIMEOUT_S

VIP = Vip(TenantId(7, 9), IPv4Address("10.80.0.20"), Mac("02:00:0a:50:00:14"))
SPEC = ServiceSpec(1000, VIP.tenant, VirtualAddr(VIP.ip, 7100, Protocol.TCP), VIP.mac)


def requested(raw):
    """Return what the daemon takes a report in JSON to request."""
    process = Mock()
    ProcessHandle._handle(process, messages.REPORTS.from_json(json.loads(json.dumps(raw))))
    return process._request.call_args.args[0]


def test_addresses_survive_json_but_a_worker_cannot_choose_their_tap():
    assert requested(messages.REPORTS.to_json(("vip", VIP._replace(tap=5), True))) == VIP
    assert requested(messages.REPORTS.to_json(("port", SPEC._replace(tap=5), True))) == SPEC


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("service_id", -1),
        ("service_id", 1 << 32),
        ("tenant.vpc_id", "blue"),
        ("tenant.subnet_id", None),
        ("addr.ip", "10.80.0.256"),
        ("addr.ip", "::1"),
        ("addr.ip", 5),
        ("addr.port", 0),
        ("addr.port", 0.5),
        ("addr.port", 1 << 16),
        ("addr.port", "80"),
        ("addr.port", True),
        ("addr.proto", 47),
        ("service_mac", "02:00:0a:50:00"),
    ],
)
def test_an_invalid_field_of_a_port_is_refused(field: str, value: object):
    raw = messages.REPORTS.to_json(("port", SPEC, True))
    outer, _, name = field.rpartition(".")
    (raw["port"][outer] if outer else raw["port"])[name] = value
    with pytest.raises((ValueError, TypeError)):
        requested(raw)


async def watched(*sent: bytes, is_capturing: bool = True) -> list[tuple[Any, ...]]:
    """Return the calls that a capture gets for these messages."""
    calls: list[tuple[Any, ...]] = []
    async with channels() as (channel, _, writer):
        channel.observe(CaptureSink(lambda *args: calls.append(args), lambda *args: calls.append(args)))
        if not is_capturing:
            channel.observe(None)
        writer.writelines(sent)
        writer.write_eof()
        await asyncio.wait_for(channel.listen(), WAIT_TIMEOUT_S)
    return calls


def missed(count: int) -> bytes:
    return messages.packed_report(("missed", 3, count))


async def test_a_captured_packet_keeps_its_zero_bytes_and_may_be_a_gso_packet():
    superframe = bytes(65_535)
    assert await watched(
        messages.packed_packet(b"\0a\0", 3, 11, "tcp.no_listener", is_outgoing=False),
        messages.packed_packet(superframe, 3, 12, "", is_outgoing=True),
    ) == [("in", (b"\0a\0",), None, 11, "tcp.no_listener"), ("out", (superframe,), None, 12, None)]


async def test_the_count_of_missed_packets_is_clamped():
    assert await watched(missed(-5), missed(5), missed(10**30)) == [(None, 0), (None, 5), (None, 1 << 32)]


async def test_nothing_is_shown_after_a_capture_has_ended(caplog: pytest.LogCaptureFixture):
    packet = messages.packed_packet(b"a", 3, 11, "", is_outgoing=False)
    assert await watched(packet, missed(5), is_capturing=False) == []
    assert not caplog.records


async def test_rows_above_the_quota_of_an_answer_are_dropped(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(channel_module, "_MOST_ROWS", 4)
    async with channels() as (channel, reader, writer):
        asking = asyncio.create_task(channel.ask("connections"))
        await reader.readexactly(1)
        for rows in ([1, 2], [3, 4], [5, 6], None):
            writer.write(messages.packed_report(("answer", 1, rows)))
        writer.write_eof()
        await channel.listen()
        assert await asking == [1, 2, 3, 4]


async def test_a_request_fails_when_the_worker_exits():
    async with channels() as (channel, reader, _):
        asking = asyncio.create_task(channel.ask("connections"))
        await reader.readexactly(1)
        channel.hang_up()
        await channel.listen()
        with pytest.raises(NoAnswer, match="it has just exited"):
            await asking


async def test_a_worker_that_does_not_read_is_disconnected(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    monkeypatch.setattr(channel_module, "_MOST_UNSENT", 1 << 20)
    async with channels() as (channel, _, _):
        for _ in range(32):
            channel._write(bytes(1 << 20))
        await asyncio.wait_for(channel.listen(), WAIT_TIMEOUT_S)
    assert caplog.messages == ["worker test is disconnected: it does not read what the daemon sends"]


def test_a_process_gives_up_if_its_parent_exits_before_it_has_sent_the_config():
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    ours.close()
    with theirs, pytest.raises(EOFError):
        control.receive_order(theirs)
