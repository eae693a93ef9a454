"""On a loop that VPCs share, a protocol gets as much data at once as it has lately processed in 2 ms.

The budget has a clock that only the tests' servers move: by 3 µs for each byte of a burst, which is 48 µs for
a message of 16 bytes.
"""

import asyncio
import random
import socket
import struct
from contextlib import suppress
from itertools import pairwise

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from juneau.netstack.aio import read_budget
from tests.harness.example_counts import scaled
from tests.netstack.aio.aio_backends import JuneauBackend, addr_of

KIB = 1024
BURST = b"m" * 100_000
BULK = bytes(4_000_000)


class Worker(JuneauBackend):
    def __init__(self, *, is_shared=True):
        super().__init__(offload=True)
        self.now_us = 0
        self.budget = self.pair.server.read_budget = read_budget.ReadBudget(
            self.pair.loop, lambda: self.now_us
        )
        if is_shared:
            self.pair.server.scheduler.rationing = self.budget
        self.pieces = []
        self.received_bytes = 0
        self.writers = []

    def process(self, data):
        self.pieces.append(bytes(data))
        self.received_bytes += len(data)
        self.now_us += 3 * self.pieces[-1].count(b"m")

    async def connect(self, server, **options):
        _, writer = await self.open_connection(addr_of(server), **options)
        self.writers.append(writer)
        return writer

    async def pauses_until(self, total_bytes):
        """Wait until the servers have processed this much. Return the µs of each iteration of the loop."""
        seen = [self.now_us]
        async with asyncio.timeout(60):
            while self.received_bytes < total_bytes:
                await asyncio.sleep(0)
                seen.append(self.now_us)
        return [later - earlier for earlier, later in pairwise(seen)]

    async def close(self):
        for writer in self.writers:
            writer.transport.abort()
        await super().close()
        for _ in range(20):  # the servers' tasks end
            await asyncio.sleep(0)


@pytest.fixture
async def worker():
    made = Worker()
    yield made
    await made.close()


async def with_protocol(worker, **options):
    class Server(asyncio.Protocol):
        data_received = staticmethod(worker.process)

    return await worker.create_server(Server, **options)


async def with_buffered_protocol(worker):
    class Server(asyncio.BufferedProtocol):
        def get_buffer(self, sizehint):
            self.buffer = bytearray(256 * KIB)
            return self.buffer

        def buffer_updated(self, nbytes):
            worker.process(self.buffer[:nbytes])

    return await worker.create_server(Server)


async def with_reads(worker, read=lambda reader: reader.read(2**20), **options):
    async def handle(reader, writer):
        try:
            while data := await read(reader):
                worker.process(data)
        except ConnectionError:
            pass
        finally:
            writer.close()

    return await worker.start_server(handle, **options)


async def with_wait_for(worker):
    return await with_reads(worker, lambda reader: asyncio.wait_for(reader.read(2**20), 60))


async def with_chain_of_callbacks(worker):
    class Server(asyncio.Protocol):
        def data_received(self, data):
            soon = worker.pair.loop.call_soon
            soon(soon, soon, worker.process, data)

    return await worker.create_server(Server)


SERVERS = [with_protocol, with_buffered_protocol, with_reads, with_wait_for, with_chain_of_callbacks]


@pytest.mark.parametrize("start", SERVERS)
async def test_a_burst_comes_in_portions_of_2_ms_however_it_is_read(worker, start):
    (await worker.connect(await start(worker))).write(BURST)
    pauses = [pause for pause in await worker.pauses_until(len(BURST)) if pause]

    # Nothing is known of the connection yet, and its task may not be reading at the first delivery.
    assert max(pauses[:2]) == 3 * 4 * KIB
    assert max(pauses[2:]) <= 2_000
    assert len(pauses) < 160  # 300 ms of work, so the portions are no smaller than necessary
    assert b"".join(worker.pieces) == BURST


async def test_a_reader_with_a_small_limit_cannot_fetch_more_than_its_portion(worker):
    data = b"m" * 600_000  # so much that a quick reader may read ahead
    (await worker.connect(await with_reads(worker, limit=256))).write(data)
    assert max(await worker.pauses_until(len(data))) == 3 * 4 * KIB


async def test_a_stack_that_is_alone_delivers_all_that_has_arrived():
    worker = Worker(is_shared=False)
    (await worker.connect(await with_protocol(worker))).write(BURST)
    await worker.pauses_until(len(BURST))
    await worker.close()
    assert len(worker.pieces[0]) == 13_980  # the first ten segments
    assert len(worker.pieces) <= 4  # slow start doubles them


async def test_with_tls_a_burst_comes_one_record_at_a_time(worker, tls):
    server = await with_protocol(worker, ssl=tls.server)
    records = b"m" * 6 * 16 * KIB
    (await worker.connect(server, ssl=tls.client, server_hostname="service.test")).write(records)
    assert max(await worker.pauses_until(len(records))) == 3 * 16 * KIB


@pytest.mark.parametrize("start", SERVERS)
async def test_more_connections_get_no_more_time(worker, start):
    server = await start(worker)
    for writer in [await worker.connect(server) for _ in range(30)]:
        writer.write(b"m" * 6_000)
    pauses = await worker.pauses_until(30 * 6_000)

    # Each of these could be one message, so it is not split. Other VPCs get several iterations after each.
    assert max(pauses) == 3 * 6_000
    busy = [number for number, pause in enumerate(pauses) if pause]
    assert min(later - earlier for earlier, later in pairwise(busy)) >= 8


@pytest.mark.parametrize("start", SERVERS)
async def test_a_short_message_is_never_split_however_long_it_takes(worker, start):
    writer = await worker.connect(await start(worker))
    writer.write(BURST)  # this makes the connection's portion small
    await worker.pauses_until(len(BURST))

    sizes = [100, 13 * KIB, 3_000, 13 * KIB, 1, 12_000]
    worker.pieces.clear()
    for size in sizes:
        writer.write(b"m" * size)
        await worker.pauses_until(worker.received_bytes + size)
    assert list(map(len, worker.pieces)) == sizes


async def test_a_short_request_does_not_wait_for_a_burst_of_its_own_vpc(worker):
    server = await with_protocol(worker)
    busy, modest = await worker.connect(server), await worker.connect(server)
    busy.write(BURST)
    await worker.pauses_until(20_000)
    modest.write(b"?")
    await worker.pauses_until(25_000)
    assert b"?" in worker.pieces


@pytest.mark.parametrize("start", SERVERS)
async def test_bulk_data_soon_comes_in_large_portions(worker, start):
    (await worker.connect(await start(worker))).write(BULK)
    await worker.pauses_until(len(BULK))
    assert max(map(len, worker.pieces)) >= 256 * KIB
    assert len(worker.pieces) < 60


@pytest.mark.slow
async def test_a_change_from_bulk_data_to_tiny_messages_stalls_once(worker):
    server = await with_protocol(worker)
    first, second = await worker.connect(server), await worker.connect(server)
    for writer in first, second:
        writer.write(BULK)
    await worker.pauses_until(2 * len(BULK))

    first.write(bytes(500_000) + b"m" * 600_000)
    pauses = await worker.pauses_until(2 * len(BULK) + 1_100_000)
    stalls = [pause for pause in pauses if pause > 3 * 16 * KIB]
    assert len(stalls) == 1
    assert stalls[0] <= 3 * 256 * KIB


async def test_a_stack_that_has_stalled_the_loop_gets_no_large_portions_for_ten_times_as_long(worker):
    async def largest_portion_of_bulk():
        worker.pieces.clear()
        writer.write(BULK)
        await worker.pauses_until(worker.received_bytes + len(BULK))
        return max(map(len, worker.pieces))

    worker.budget.time_all_for(10**9, 0)  # as after a first stall
    writer = await worker.connect(await with_protocol(worker))
    writer.write(BULK + (bytes(1_000) + b"m" * 1_000) * 500)
    stall_us = max(await worker.pauses_until(len(BULK) + 1_000_000))
    assert stall_us > 200_000
    assert await largest_portion_of_bulk() == 16 * KIB

    worker.now_us += 10 * stall_us
    assert await largest_portion_of_bulk() == 256 * KIB


@pytest.mark.interpreted
@pytest.mark.parametrize(("cpu_us", "is_timed"), [(200_000, True), (1_000, False)], ids=["blocked", "idle"])
async def test_after_an_untimed_stall_all_is_timed_for_ten_times_as_long(
    worker, monkeypatch, cpu_us, is_timed
):
    async def allows_untimed_after_a_turn():
        await budget.renewed()
        await asyncio.sleep(0)
        return budget.would_allow_untimed(1)

    budget = worker.budget
    monkeypatch.setattr(read_budget, "_cpu_us", lambda: 0)
    assert await allows_untimed_after_a_turn()

    monkeypatch.setattr(read_budget, "_cpu_us", lambda: cpu_us)
    budget.time_all_for(5_000, pause_us=200_000)
    worker.now_us += 1_999_000
    assert await allows_untimed_after_a_turn() is not is_timed
    worker.now_us += 1_000
    assert await allows_untimed_after_a_turn()


async def test_a_reset_while_the_server_cannot_write_delivers_the_rest_in_portions_too(worker):
    lost = asyncio.get_running_loop().create_future()

    class Server(asyncio.Protocol):
        data_received = staticmethod(worker.process)
        connection_lost = staticmethod(lost.set_result)

        def connection_made(self, transport):
            transport.write(bytes(8_000_000))

    writer = await worker.connect(await worker.create_server(Server))
    writer.write(BURST)
    await worker.pauses_until(10_000)  # by now, the stack has received all
    writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()

    assert max(await worker.pauses_until(len(BURST))) <= 2_000
    assert isinstance(await lost, ConnectionResetError)


@pytest.mark.parametrize("start", SERVERS)
async def test_the_time_of_a_slow_handler_is_counted_even_for_tiny_requests(worker, start):
    def process(data):
        worker.received_bytes += len(data)
        worker.now_us += 50_000

    worker.process = process
    writer = await worker.connect(await start(worker))
    for number in range(5):
        await asyncio.sleep(0.01)  # the stack is idle, as it would be while a real handler computes
        writer.write(b"?")
        await worker.pauses_until(number + 1)
    await worker.close()
    assert worker.budget.busy_us == 5 * 50_000


async def with_answers(worker):
    """Answer `?` at once. For any other request, compute for 50 ms in a later iteration, and then answer."""

    async def handle(reader, writer):
        with suppress(ConnectionError):
            while request := await reader.read(100):
                if request != b"?":
                    await asyncio.sleep(0)
                    worker.now_us += 50_000
                writer.write(request)
        writer.close()

    reader, writer = await worker.open_connection(addr_of(await worker.start_server(handle)))
    worker.writers.append(writer)

    async def ask(request):
        await asyncio.sleep(0.01)  # after this pause, the stack times every delivery
        writer.write(request)
        assert await reader.read(100) == request

    return ask


@pytest.mark.interpreted
async def test_timing_a_request_that_is_answered_at_once_takes_no_further_iterations(worker, monkeypatch):
    """Each iteration is a system call, and on a busy machine a stack often pauses and then times all."""
    ask = await with_answers(worker)
    await ask(b"?")
    await asyncio.sleep(0.01)

    iterations = []
    after_tasks = worker.budget._after_tasks
    monkeypatch.setattr(worker.budget, "_after_tasks", lambda timing: iterations.append(after_tasks(timing)))
    for _ in range(3):
        await ask(b"?")
    await asyncio.sleep(0.01)
    assert len(iterations) == 3


async def test_a_handler_that_no_longer_answers_at_once_is_counted_from_its_second_slow_request(worker):
    ask = await with_answers(worker)
    for request in b"?", b"?", b"slow", b"slow", b"slow":
        await ask(request)
    await asyncio.sleep(0.01)
    assert worker.budget.busy_us == 2 * 50_000


@pytest.mark.slow
@settings(max_examples=scaled(60), deadline=None, suppress_health_check=list(HealthCheck))
@given(
    start=st.sampled_from(SERVERS),
    writes=st.lists(
        st.tuples(st.integers(0, 2), st.sampled_from([1, 900, 4_096, 13_313, 70_000]), st.integers(0, 12)),
        min_size=1,
        max_size=12,
    ),
    share_of_work=st.sampled_from([0, 0.01, 1]),
)
def test_no_order_of_writes_leaves_data_waiting(start, writes, share_of_work):
    """Each write has its connection, its size, and the iterations of the loop until the next write."""

    async def main():
        worker = Worker()
        server = await start(worker)
        writers = [await worker.connect(server) for _ in range(3)]
        letters = random.Random(1)
        for connection, size, iterations in writes:
            data = letters.choices(b"m.", [share_of_work, 1 - share_of_work], k=size)
            writers[connection].write(bytes(data))
            for _ in range(iterations):
                await asyncio.sleep(0)

        total_bytes = sum(size for _, size, _ in writes)
        await worker.pauses_until(total_bytes)
        await worker.close()
        assert worker.received_bytes == total_bytes

    asyncio.run(main())
