"""When responses and their ACKs are sent: docs/decisions/0006-when-acks-leave.md."""

from __future__ import annotations

import asyncio

from juneau.netstack.aio.transport import SMALL_PIECE
from tests.netstack.aio.aio_backends import SERVER, Pair
from tests.netstack.aio.virtual_loop import VirtualLoop, run

ROUNDS = 6


async def sent_inside_write(pair: Pair, *, writes: int = 1, clients: int = 1) -> list[int]:
    """Return for each response how many packets were sent while the handler wrote it."""
    found = []

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while await reader.read(100):
            before = pair.packets
            for _ in range(writes):
                writer.write(b"a")
            found.append(pair.packets - before)
        writer.close()

    await pair.server.start_server(handle, SERVER, 80)
    opened = [await pair.client.open_connection(SERVER, 80) for _ in range(clients)]
    for _ in range(ROUNDS):
        for _, writer in opened:
            writer.write(b"q")
        for reader, _ in opened:
            await reader.readexactly(writes)
    for _, writer in opened:
        writer.close()
    for _ in range(10):
        await asyncio.sleep(0)
    return found


async def test_a_response_of_one_write_is_sent_at_once_after_the_first(pair: Pair) -> None:
    first, *later = await sent_inside_write(pair)
    assert first == 0
    assert 1 in later  # not those for which the timer must be set too


async def test_several_writes_of_a_response_are_sent_together(pair: Pair) -> None:
    assert await sent_inside_write(pair, writes=2) == [0] * ROUNDS


async def test_responses_of_several_connections_are_sent_together(pair: Pair) -> None:
    assert await sent_inside_write(pair, clients=2) == [0] * 2 * ROUNDS


def test_a_request_is_acknowledged_if_the_expected_response_does_not_come() -> None:
    class RespondsOnce(asyncio.Protocol):
        def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
            self.transport = transport

        def data_received(self, data: bytes) -> None:
            if data == b"first":
                self.transport.write(b"a")

    async def main(loop: VirtualLoop) -> None:
        pair = Pair(clock=loop.micros)
        await pair.server.create_server(RespondsOnce, SERVER, 80)
        _, writer = await pair.client.open_connection(SERVER, 80)
        for request in (b"first", b"second"):
            writer.write(request)
            await asyncio.sleep(5)  # no timer is left after that
        assert pair.client.stack.tcp.send_queue_bytes == 0
        assert pair.client.stack.counters["tcp.retransmitted_segments"] == 0
        pair.close()
        await asyncio.sleep(0)

    run(main)


async def test_large_pieces_of_writelines_arrive_without_a_pause(pair: Pair) -> None:
    pieces = [bytes([number % 256]) * SMALL_PIECE for number in range(384)]
    paused = []

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.transport.set_write_buffer_limits(high=1 << 30)
        writer.writelines(pieces)
        paused.append(writer.transport._protocol_paused)
        writer.close()

    await pair.server.start_server(handle, SERVER, 80)
    reader, writer = await pair.client.open_connection(SERVER, 80)
    assert await reader.read() == b"".join(pieces)
    assert paused == [False]
    writer.close()
    await writer.wait_closed()
