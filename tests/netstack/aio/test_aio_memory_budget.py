"""Stalled connections of many stacks stay within one budget, and a writer that drains is not reset."""

import asyncio
import errno
import random
from collections import Counter
from contextlib import suppress

import pytest

from juneau.netstack.aio.connection_data_pump import BURST_WRITES
from juneau.netstack.limits import KIB, MIB, Limits
from juneau.netstack.tcp import TcpSettings, send_quota
from juneau.netstack.tcp.memory_budget import MemoryBudget
from tests.netstack.aio.aio_backends import SERVER, Pair
from tests.timing.waiting import until

BUDGET = 48 * MIB
"""A lone stack's share is 12 MiB, and each stack is guaranteed 768 KiB."""


class Vpc:
    """A server that sends or reads as its client's first line asks. The client reads only when told to."""

    def __init__(self, budget, limits, tls):
        self.pair = Pair(offload=True, limits=limits)
        self.tcp = self.pair.server.stack.tcp
        self.counters = self.pair.server.stack.counters
        self.tls = tls
        self.errors = Counter()
        self.may_read = asyncio.Event()
        self.writers = []
        if budget is not None:
            self.tcp.use_budget(budget)

        # Otherwise the client's stack would take a whole download.
        self.pair.client.stack.tcp.tune(TcpSettings(rcv_buf=16 * KIB))

    async def handle(self, reader, writer):
        try:
            verb, size, piece_size = (await reader.readline()).split()
            if verb == b"upload":
                await self.may_read.wait()
                writer.write(b"%d" % len(await reader.readexactly(int(size))))
                return
            piece = bytes(int(piece_size))
            for _ in range(int(size) // len(piece)):
                writer.write(piece)
                if verb == b"drain":
                    await writer.drain()
            await writer.drain()
        except OSError as error:
            self.errors[errno.errorcode.get(error.errno)] += 1
        except (ValueError, asyncio.IncompleteReadError):  # the test has ended
            pass
        finally:
            writer.close()

    async def connect(self):
        options = {"ssl": self.tls.client, "server_hostname": "service.test"} if self.tls else {}
        reader, writer = await self.pair.client.open_connection(SERVER, 80, limit=KIB, **options)
        self.writers.append(writer)
        return reader, writer

    async def ask(self, verb, size, piece_size=64 * KIB, connection=None):
        """Return the reader of a new request, once the server has reacted."""
        reader, writer = connection or await self.connect()
        writer.write(b"%s %d %d\n" % (verb, size, piece_size))
        if verb == b"upload":
            writer.write(bytes(size))
        await self.settled()
        return reader

    async def settled(self):
        packets = None
        while packets != self.pair.packets:
            packets = self.pair.packets
            for _ in range(8):
                await asyncio.sleep(0)

    async def ask_until_refused(self, verb, size):
        readers = []
        with suppress(ConnectionRefusedError):
            while len(readers) < 500:
                readers.append(await self.ask(verb, size))
        return readers


@pytest.fixture
async def new_vpc():
    async def make(budget=None, limits=None, tls=None):
        vpcs.append(vpc := Vpc(budget, limits, tls))
        await vpc.pair.server.start_server(vpc.handle, SERVER, 80, ssl=tls and tls.server)
        return vpc

    vpcs = []
    yield make
    for vpc in vpcs:
        vpc.may_read.set()
        vpc.pair.close()
        await vpc.settled()


async def size_of(reader):
    size = 0
    while data := await reader.read(MIB):
        size += len(data)
    return size


@pytest.mark.parametrize("piece_size", [4 * KIB, 64 * KIB, MIB])
@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.slow
async def test_writers_that_drain_are_not_reset_at_the_quota_of_a_client(new_vpc, tls, has_tls, piece_size):
    """With full buffers of 1 MiB, the downloads would hold more than the client's 12 MiB."""
    vpc = await new_vpc(limits=Limits(send_queue_bytes=24 * MIB), tls=tls if has_tls else None)
    count = 14 if piece_size < MIB else 10
    connections = [await vpc.connect() for _ in range(count)]
    readers = [await vpc.ask(b"drain", 3 * MIB, piece_size, each) for each in connections]
    assert [await size_of(reader) for reader in readers] == [3 * MIB] * count
    assert not vpc.errors


async def test_at_the_quota_of_a_client_only_the_writer_that_ignores_back_pressure_is_reset(new_vpc):
    vpc = await new_vpc(limits=Limits(send_queue_bytes=16 * MIB))
    readers = [await vpc.ask(b"drain", 2 * MIB) for _ in range(8)]
    await vpc.ask(b"flood", 8 * MIB)
    await until(lambda: vpc.errors)
    assert [await size_of(reader) for reader in readers] == [2 * MIB] * 8
    assert vpc.errors.total() == 1
    assert vpc.counters["tcp.unsent_quota"] == 1


async def test_a_client_at_its_quota_is_refused_until_it_reads(new_vpc):
    vpc = await new_vpc(limits=Limits(send_queue_bytes=4 * MIB))
    readers = await vpc.ask_until_refused(b"drain", MIB)
    assert len(readers) in range(10, 33)  # each holds 64 KiB to 200 KiB of the client's 2 MiB
    assert vpc.counters["tcp.drop.buffers_full"] == 1

    assert {await size_of(reader) for reader in readers} == {MIB}
    assert await size_of(await vpc.ask(b"drain", MIB)) == MIB


async def test_without_a_budget_the_limit_of_the_stack_holds_for_writers_that_all_stall_at_once(new_vpc):
    vpc = await new_vpc(limits=Limits(send_queue_bytes=2 * MIB))
    for connection in [await vpc.connect() for _ in range(40)]:
        await vpc.ask(b"drain", MIB, connection=connection)
        assert vpc.tcp.send_queue_bytes <= 2 * MIB
    assert vpc.counters["tcp.out_of_memory"] > 0


@pytest.mark.parametrize("verb", [b"drain", b"upload"])
@pytest.mark.slow
async def test_vpcs_that_stall_are_refused_and_a_quiet_vpc_makes_progress(new_vpc, verb):
    budget = MemoryBudget(BUDGET)
    quiet, *stalled = [await new_vpc(budget) for _ in range(9)]
    earlier = await quiet.ask(b"drain", 4 * MIB)  # its large buffer exceeds the share that will be left
    readers = [await vpc.ask_until_refused(verb, 512 * KIB) for vpc in stalled]
    assert budget.held <= BUDGET * 3 // 4
    assert [vpc.counters["tcp.drop.buffers_full"] for vpc in stalled] == [1] * 8
    assert min(map(len, readers)) >= 2

    quiet.may_read.set()
    assert await size_of(await quiet.ask(b"drain", 4 * MIB)) == 4 * MIB
    assert await size_of(await quiet.ask(b"flood", 4 * MIB)) == 4 * MIB
    assert await (await quiet.ask(b"upload", 4 * MIB)).read() == b"4194304"
    assert quiet.counters["tcp.drop.buffer_limit"] == 0
    assert await size_of(earlier) == 4 * MIB

    # No stalled connection has lost anything, and the budget is free again afterwards.
    for vpc, of_vpc in zip(stalled, readers, strict=True):
        vpc.may_read.set()
        assert {await size_of(reader) for reader in of_vpc} == {512 * KIB if verb == b"drain" else 6}
        assert not vpc.errors
    await until(lambda: budget.held == 0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
async def test_drawn_transfers_all_complete_while_their_buffers_shrink_and_grow(new_vpc, tls, seed):
    async def transfer(connection, verb, piece_size, delay_s):
        size = max(piece_size, 512 * KIB)
        await asyncio.sleep(delay_s)
        reader, writer = connection
        writer.write(b"%s %d %d\n" % (verb, size, piece_size))
        if verb == b"upload":
            writer.write(bytes(size))
        await asyncio.sleep(delay_s)
        assert await size_of(reader) == (size if verb == b"drain" else len(str(size)))

    draw = random.Random(seed)
    budget = MemoryBudget(BUDGET)
    transfers = []
    for vpc in [await new_vpc(budget, tls=each) for each in (None, None, tls)]:
        asyncio.get_running_loop().call_later(draw.random(), vpc.may_read.set)
        for _ in range(12):
            verb = draw.choice([b"drain", b"drain", b"upload"])
            piece_size = draw.choice([256, 2 * KIB, 64 * KIB, MIB])
            transfers.append(transfer(await vpc.connect(), verb, piece_size, draw.random() / 4))
    await asyncio.wait_for(asyncio.gather(*transfers), 100)
    await until(lambda: budget.held == 0)


async def test_one_large_write_does_not_refuse_the_other_connections_of_its_vpc(new_vpc):
    vpc = await new_vpc(MemoryBudget(BUDGET))
    large = await vpc.ask(b"flood", 20 * MIB, 20 * MIB)
    assert await size_of(await vpc.ask(b"drain", MIB)) == MIB
    assert await size_of(large) == 20 * MIB


async def test_a_full_budget_resets_the_writer_that_ignores_back_pressure_in_whichever_vpc(new_vpc):
    budget = MemoryBudget(BUDGET)
    careless, careful = await new_vpc(budget), await new_vpc(budget)
    connections = [await careful.connect() for _ in range(40)]
    await careless.ask(b"flood", 44 * MIB, 44 * MIB)
    readers = [await careful.ask(b"drain", 256 * KIB, connection=each) for each in connections]

    await until(lambda: careless.errors)
    assert careless.errors == {"ENOBUFS": 1}
    assert careless.counters["tcp.unsent_quota"] == 1
    assert {await size_of(reader) for reader in readers} == {256 * KIB}


@pytest.mark.parametrize("verb", [b"drain", b"upload"])
@pytest.mark.slow
async def test_connections_that_all_stall_at_once_are_reset_in_the_largest_vpc(new_vpc, verb):
    budget = MemoryBudget(8 * MIB)
    large, small = await new_vpc(budget), await new_vpc(budget)
    of_large = [await large.connect() for _ in range(80)]
    of_small = [await small.connect() for _ in range(10)]
    for vpc, connections in (large, of_large), (small, of_small):
        for connection in connections:
            await vpc.ask(verb, 512 * KIB, connection=connection)
            assert budget.held <= 8 * MIB + 90 * 4 * KIB  # each connection may always receive 4 KiB
    await until(lambda: large.counters["tcp.out_of_memory"])  # uploads must first retransmit what was dropped
    assert small.counters["tcp.out_of_memory"] == 0


async def test_stalled_tls_connections_hold_little_while_memory_is_short(new_vpc, tls):
    """asyncio's TLS would take 512 KiB more for each, and the 20 would use up the budget."""
    vpc = await new_vpc(MemoryBudget(8 * MIB), tls=tls)
    connections = [await vpc.connect() for _ in range(20)]
    readers = [await vpc.ask(b"drain", MIB, connection=each) for each in connections]
    assert {await size_of(reader) for reader in readers} == {MIB}


@pytest.mark.slow
async def test_a_burst_of_connections_waits_but_not_those_of_a_quiet_vpc(new_vpc):
    budget = MemoryBudget(8 * MIB)  # it could hold 32 stalled connections
    busy, quiet = await new_vpc(budget), await new_vpc(budget)
    clock = busy.pair.server.scheduler.clock
    now = clock()
    busy.pair.clock = quiet.pair.clock = lambda: now  # all segments arrive within one second

    connects = asyncio.gather(*(busy.connect() for _ in range(50)))
    await busy.settled()
    await quiet.connect()
    await quiet.settled()
    assert (busy.tcp.connection_count, quiet.tcp.connection_count) == (32, 1)
    assert busy.counters["tcp.drop.connection_burst"] >= 18

    busy.pair.clock = clock
    await connects
    await until(lambda: busy.tcp.connection_count == 50)


async def test_connections_count_as_new_until_their_application_has_caught_up(new_vpc):
    budget = MemoryBudget(8 * MIB)  # it could hold 32 stalled connections, and a lone VPC's share 8
    vpcs = [await new_vpc(budget) for _ in range(4)]
    for vpc in vpcs:
        for _ in range(8):
            await vpc.connect()
        await vpc.settled()

    def admitted(seconds_later):
        return [budget.admits_connection(vpc.tcp, now + seconds_later * 1_000_000) for vpc in vpcs]

    now = vpcs[0].pair.clock()
    for vpc in vpcs:
        vpc.tcp.application_backlog = lambda: 1_000
    assert admitted(5) == [False] * 4

    for vpc in vpcs[1:]:
        vpc.tcp.application_backlog = lambda: 0
    assert admitted(10) == [True] * 4


async def test_a_writer_goes_on_if_its_buffer_shrinks_while_it_only_yields(new_vpc):
    async def send(reader, writer):
        for _ in range(BURST_WRITES):  # the last write pauses the protocol, so that `drain` yields
            writer.write(bytes(2 * KIB))
        other_writer.write(bytes(22 * MIB))
        await writer.drain()
        writer.close()

    budget = MemoryBudget(BUDGET)
    vpc, other = await new_vpc(budget), await new_vpc(budget)
    accepted = asyncio.Queue()
    await other.pair.server.start_server(lambda _, writer: accepted.put_nowait(writer), SERVER, 81)
    _, stalled = await other.pair.client.open_connection(SERVER, 81)
    other_writer = await accepted.get()

    await vpc.pair.server.start_server(send, SERVER, 81)
    reader, writer = await vpc.pair.client.open_connection(SERVER, 81)
    assert await asyncio.wait_for(size_of(reader), 30) == BURST_WRITES * 2 * KIB
    for each in writer, stalled, other_writer:
        each.transport.abort()


async def test_a_vpc_that_holds_received_data_is_reset_before_a_quiet_one(new_vpc):
    budget = MemoryBudget(16 * MIB)
    quiet, uploading = await new_vpc(budget), await new_vpc(budget)
    await uploading.ask(b"upload", 2 * MIB)
    download = await quiet.ask(b"drain", 2 * MIB)
    assert uploading.tcp.buffered > quiet.tcp.held_bytes

    budget.limit = budget.held - 1
    send_quota.enforce_budget(budget)
    assert (uploading.counters["tcp.out_of_memory"], uploading.tcp.held_bytes) == (1, 0)
    assert await size_of(download) == 2 * MIB


async def test_a_protocols_unanswered_data_counts_while_memory_is_short(new_vpc):
    class Collecting(asyncio.Protocol):
        def connection_made(self, transport):
            transports.append(transport)

    async def held_after(size):
        writer.write(bytes(size))
        await vpc.settled()
        return vpc.tcp.held_bytes

    budget, transports = MemoryBudget(BUDGET), []
    vpc, other = await new_vpc(budget), await new_vpc(budget)
    await other.ask(b"flood", 2 * MIB)
    await vpc.pair.server.create_server(Collecting, SERVER, 81)
    _, writer = await vpc.pair.client.open_connection(SERVER, 81)

    assert [await held_after(1_000), await held_after(50_000)] == [0, 51_000]
    transports[0].write(b"an answer")
    await until(lambda: vpc.tcp.held_bytes == 0)
    assert [await held_after(200_000), await held_after(200_000)] == [200_000, 0]  # it must be consuming them
    writer.transport.abort()


async def test_a_stack_that_leaves_the_budget_frees_its_part(new_vpc):
    budget = MemoryBudget(BUDGET)
    vpc = await new_vpc(budget)
    await vpc.ask(b"drain", 4 * MIB)
    assert budget.held > 512 * KIB
    vpc.tcp.use_budget(MemoryBudget())
    assert (budget.held, budget.stacks) == (0, [])
