"""The queue between the stacks and one reader of a capture."""

from __future__ import annotations

import asyncio
import time

from juneau.netstack.observer import Direction
from juneau.netstack.types import Path
from juneau.netstack.wire import pcapng
from juneau.node.observe.capture import CapturePoint, CaptureReader
from juneau.testing.packets import echo

PING = echo(b"ping")


def place(path: Path) -> CapturePoint:
    return CapturePoint(f"blue/{path}", "blue", str(path))


async def read(reader: CaptureReader) -> bytes:
    return b"".join([blocks async for blocks in reader.blocks()])


def see(reader: CaptureReader, path: Path, direction: Direction = "in", reason: str | None = None) -> None:
    reader.see(direction, (PING[:20], PING[20:]), path, time.monotonic_ns() // 1_000, reason)


async def test_a_capture_has_interfaces_directions_comments_and_times():
    reader = CaptureReader(place=place)
    see(reader, "a")
    see(reader, "b", "out", "ip.reason")
    reader.end()
    data = await read(reader)
    first, second = pcapng.read_packets(data)
    assert (first.interface, first.data, first.direction, first.comment) == ("blue/a", PING, 1, None)
    assert (second.interface, second.direction, second.comment) == ("blue/b", 2, "dropped: ip.reason")
    assert abs(first.timestamp / 1e6 - time.time()) < 60
    assert list(pcapng.read_statistics(data)) == [("blue/a", 1, 0), ("blue/b", 1, 0)]


async def test_only_packets_at_wanted_places_are_captured():
    reader = CaptureReader(place=place, wanted=lambda place: place.pod == "b")
    for path in "aba":
        see(reader, path)
    reader.end()
    assert [packet.interface for packet in pcapng.read_packets(await read(reader))] == ["blue/b"]


async def test_the_capture_ends_after_count_packets():
    reader = CaptureReader(place=place, count=2)
    for _ in range(5):
        see(reader, "a")
    data = await asyncio.wait_for(read(reader), 60)
    assert list(pcapng.read_statistics(data)) == [("blue/a", 2, 0)]
    assert reader.lost == {}


async def test_the_capture_says_how_many_packets_a_slow_reader_lost():
    reader = CaptureReader(place=place, queue_bytes=1_000)
    for _ in range(100):
        see(reader, "a")
    reader.end()
    data = await read(reader)
    packets = len(list(pcapng.read_packets(data)))
    assert 5 < packets < 20
    assert list(pcapng.read_statistics(data)) == [("blue/a", 100, 100 - packets)]


async def test_blocks_that_were_read_do_not_count_against_the_limit():
    reader = CaptureReader(place=place, queue_bytes=1_000)
    cutter = pcapng.BlockCutter()
    blocks = reader.blocks()
    for _ in range(100):
        see(reader, "a")
        cutter.feed(await asyncio.wait_for(anext(blocks), 60))
    assert (cutter.packets, reader.lost) == (100, {})


async def test_a_capture_without_packets_ends_too():
    reader = CaptureReader(place=place)
    waiting = asyncio.create_task(read(reader))
    await asyncio.sleep(0)
    reader.end()
    assert list(pcapng.read_packets(await asyncio.wait_for(waiting, 60))) == []
