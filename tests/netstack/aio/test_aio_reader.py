"""Our StreamReader behaves as asyncio's: the same bytes, errors and pauses for any sequence of calls."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from itertools import product
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from juneau.netstack.aio.streams import PIECE_BYTES, StreamReader

LIMIT = 6_000
FRAME = bytes(range(11, 256)) * 100  # without a newline


class Transport:
    """Records the calls that pause and resume it."""

    def __init__(self) -> None:
        self.calls: list[str] = []

    def pause_reading(self) -> None:
        self.calls.append("pause")

    def resume_reading(self) -> None:
        self.calls.append("resume")


def piece(size: int, *, kind: type = memoryview, newline: bool = False) -> Any:
    data = FRAME[:size] + (b"\n" if newline else b"")
    return memoryview(b"header" + data)[6:] if kind is memoryview else kind(data)


SIZES = st.sampled_from([1, 100, PIECE_BYTES - 1, PIECE_BYTES, PIECE_BYTES + 1, LIMIT, 9_000, 20_000])
FEEDS = st.builds(
    lambda size, kind, newline: ("feed", piece(size, kind=kind, newline=newline)),
    SIZES, st.sampled_from([memoryview, bytes, bytearray]), st.booleans(),
)  # fmt: skip
READS = st.one_of(
    st.tuples(st.just("read"), st.sampled_from([0, 1, 100, PIECE_BYTES, 9_000, 65_536])),
    st.tuples(st.just("readexactly"), st.sampled_from([-1, 0, 1, PIECE_BYTES, 5_000, 30_000])),
    st.tuples(st.just("readline")),
    st.tuples(st.just("readuntil"), st.sampled_from([b"\n", b"\r\n"])),
)
CALL = st.one_of(FEEDS, READS, st.tuples(st.just("at_eof")), st.tuples(st.just("cancel")))
CALLS = st.lists(st.one_of(CALL, st.tuples(st.just("together"), FEEDS, CALL)))


async def play(make: Callable[[], asyncio.StreamReader], calls: list[tuple[Any, ...]]) -> list[object]:
    """Return the results of all calls, and the transport's pauses. Later calls may end a blocked read."""
    reader, transport, seen = make(), Transport(), []
    reader.set_transport(transport)  # type: ignore[arg-type]
    reading: asyncio.Task[Any] | None = None

    async def turn() -> None:
        nonlocal reading
        for _ in range(3):
            await asyncio.sleep(0)
        if reading is not None and reading.done():
            error = None if reading.cancelled() else reading.exception()
            gone = reading.cancelled() or error is not None
            seen.append(repr(error) if gone else reading.result())
            seen.append(getattr(error, "partial", None))
            seen.append(repr(getattr(error, "__context__", None)))
            reading = None

    def call(name: str, *arguments: Any) -> None:
        nonlocal reading
        if name == "together":  # a blocked read does not run between these calls
            for each in arguments:
                call(*each)
        elif name == "feed":
            reader.feed_data(*arguments)
        elif name == "eof":
            reader.feed_eof()
        elif name == "reset":
            reader.set_exception(ConnectionResetError())
        elif name == "at_eof":
            seen.append(reader.at_eof())
        elif name == "cancel" and reading is not None:
            reading.cancel()
        elif name.startswith("read") and reading is None:
            reading = asyncio.create_task(getattr(reader, name)(*arguments))

    for each in [*calls, ("eof",), ("at_eof",), ("read", -1), ("at_eof",)]:
        call(*each)
        await turn()
        seen.append(tuple(transport.calls))
    assert reading is None
    return seen


async def assert_as_asyncio(calls: list[tuple[Any, ...]]) -> None:
    theirs = await play(lambda: asyncio.StreamReader(LIMIT), calls)
    assert await play(lambda: StreamReader(LIMIT), calls) == theirs


@given(CALLS)
def test_behaves_as_asyncios_reader(calls: list[tuple[Any, ...]]) -> None:
    asyncio.run(assert_as_asyncio(calls))


@pytest.mark.parametrize("read", [("readline",), ("readexactly", 5_001), ("read", 5_001)])
@pytest.mark.parametrize("ends", ["cancel", "eof", "reset", "eof reset"])
@pytest.mark.parametrize("data", [b"", piece(5_000), piece(5_000, newline=True)], ids=["none", "part", "all"])
async def test_a_blocked_read_ends_as_asyncios(read: tuple[Any, ...], ends: str, data: bytes) -> None:
    events = [("feed", data), *((name,) for name in ends.split())]
    await assert_as_asyncio([read, *events, read])
    await assert_as_asyncio([read, ("together", *events), read])


@pytest.mark.parametrize("size", [0, LIMIT - 1, LIMIT, LIMIT + 1, 3 * LIMIT])
async def test_a_line_has_asyncios_limit(size: int) -> None:
    await assert_as_asyncio([("readline",), ("feed", piece(size, newline=True))])
    await assert_as_asyncio([("readline",), ("feed", piece(size)), ("feed", b"\nnext")])


@pytest.mark.parametrize("method", ["read", "readexactly"])
@pytest.mark.parametrize("size", [-1, 0, 1, 100, 200, LIMIT, LIMIT + 100])
async def test_reads_split_pieces_and_resume_as_asyncios(method: str, size: int) -> None:
    read = method, size
    await assert_as_asyncio([("at_eof",), read])
    for sizes in product([100, LIMIT], repeat=3):
        feeds = [("feed", piece(each)) for each in sizes]
        await assert_as_asyncio([*feeds, read, *feeds, read, read])
        await assert_as_asyncio([*feeds, (method, sum(sizes)), read])


@pytest.mark.parametrize("read", [("readline",), ("read", 3_000), ("readexactly", 3_000)])
async def test_reads_of_copied_data_resume_as_asyncios(read: tuple[Any, ...]) -> None:
    await assert_as_asyncio([("feed", piece(2_999, newline=True))] * 6 + [read] * 6)


@pytest.mark.parametrize("before", [b"", bytes(PIECE_BYTES)], ids=["first", "behind a piece"])
async def test_a_bytearray_may_change_after_it_was_fed(before: bytes) -> None:
    reader, data = StreamReader(), bytearray(FRAME)
    reader.feed_data(before)
    reader.feed_data(data)
    data.reverse()
    assert await reader.read(65_536) == before + FRAME


async def test_a_limit_of_0_and_a_second_waiting_read_are_refused() -> None:
    with pytest.raises(ValueError, match="Limit"):
        StreamReader(0, asyncio.get_running_loop())

    reader = StreamReader()
    reads = asyncio.gather(reader.read(1), reader.read(1), return_exceptions=True)
    await asyncio.sleep(0)
    reader.feed_data(b"ab")
    first, second = await reads
    assert (first, type(second)) == (b"a", RuntimeError)


@pytest.mark.parametrize("size", [1, PIECE_BYTES])
async def test_a_reader_with_unread_data_is_not_at_eof(size: int) -> None:
    reader = StreamReader()
    reader.feed_data(piece(size))
    reader.feed_eof()
    assert not reader.at_eof()
    assert await reader.read(size) == FRAME[:size]
    assert reader.at_eof()


@pytest.mark.parametrize("sizes", [[10], [PIECE_BYTES, 1], [PIECE_BYTES, 1, 1]])
async def test_a_message_in_tiny_segments_needs_little_more_than_its_size(sizes: list[int]) -> None:
    segments = [piece(size) for size in sizes] * 200
    message = b"".join(segments)
    reader = StreamReader()
    reading = asyncio.create_task(reader.readexactly(len(message) + 1))
    for segment in segments:
        reader.feed_data(segment)
        await asyncio.sleep(0)

    frames = [each.obj for each in reader._pieces if isinstance(each, memoryview)]
    held_bytes = sum(map(sys.getsizeof, [reader._gathered, reader._pieces, *reader._pieces, *frames]))
    assert held_bytes < 1.2 * len(message)  # a bytearray grows by an eighth

    reader.feed_data(b"!next")
    assert await reading == message + b"!"


async def test_readexactly_does_not_copy_while_it_waits() -> None:
    reader, data = StreamReader(), bytes(PIECE_BYTES)
    reader.feed_data(data)
    reading = asyncio.create_task(reader.readexactly(PIECE_BYTES + 1))
    await asyncio.sleep(0)
    assert reader._pieces[0] is data
    reader.feed_data(b"!")
    assert await reading == data + b"!"


async def test_a_large_piece_is_not_copied() -> None:
    reader, data = StreamReader(), bytes(PIECE_BYTES)
    reader.feed_data(data)
    assert await reader.read(65_536) is data


async def test_a_small_piece_does_not_cause_a_copy_of_the_large_one_before() -> None:
    reader, data = StreamReader(), bytes(PIECE_BYTES)
    reader.feed_data(data)
    reader.feed_data(b"tail")
    assert reader._pieces[0] is data

    view = piece(PIECE_BYTES)
    reader.feed_data(view)
    assert reader._pieces[2] is view
    assert await reader.read(65_536) == data + b"tail" + view


async def test_small_pieces_do_not_keep_their_buffer() -> None:
    reader, data = StreamReader(), bytearray(b"12345678")
    view = memoryview(data)
    reader.feed_data(view[:2])
    view.release()
    data.clear()  # raises BufferError if a view still exists
    assert await reader.read(10) == b"12"


async def test_data_for_a_cancelled_read_is_read_next() -> None:
    reader = StreamReader()
    reading = asyncio.create_task(reader.read(65_536))
    await asyncio.sleep(0)
    reader.feed_data(piece(9_000))
    reading.cancel()
    with pytest.raises(asyncio.CancelledError):
        await reading
    assert await reader.read(65_536) == FRAME[:9_000]


async def test_a_transport_that_cannot_pause_is_asked_once() -> None:
    class NeverPauses(Transport):
        def pause_reading(self) -> None:
            super().pause_reading()
            raise NotImplementedError

    reader, transport = StreamReader(LIMIT), NeverPauses()
    reader.set_transport(transport)  # type: ignore[arg-type]
    for _ in range(3):
        reader.feed_data(piece(20_000))
    assert transport.calls == ["pause"]
    assert len(await reader.read(100_000)) == 60_000
