"""When the driver delivers events, sends packets and arms its timer, in virtual time."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from juneau.netstack.aio.driver import Driver
from juneau.netstack.aio.io_scheduler import CONTENDED_FOR, LATE, Contention
from juneau.netstack.aio.streams import StreamWriter
from juneau.netstack.events import Readable
from juneau.netstack.types import SECOND, Link, Micros, TxPacket
from tests.netstack.aio.aio_backends import SERVER, Pair
from tests.netstack.aio.virtual_loop import VirtualLoop, run

PACKET = TxPacket("wire", b"x")


class FakeStack:
    """A stack that the test controls, and that logs the calls it gets."""

    def __init__(self, *, tso: bool = False) -> None:
        self.link = Link(checksum_offload=tso, tso=tso)
        self.log: list[Any] = []
        self.deadline: Micros | None = None
        self.waiting = 0
        self.tcp = SimpleNamespace(buffers_adapt=False, has_urgent_ack=False, send_queue_bytes=0)
        self.tcp.refresh_timers = lambda: None
        self.events: list[Any] = []
        self.on_timeout: Callable[[Micros], None] = lambda now: None

    def receive(self, *args: Any, **kw: Any) -> None:
        self.log.append("receive")

    def handle_timeout(self, now: Micros) -> None:
        self.log.append(("timeout", now))
        if self.deadline is not None and self.deadline <= now:
            self.deadline = None
        self.on_timeout(now)

    def next_timeout(self) -> Micros | None:
        return self.deadline

    @property
    def wants_output(self) -> bool:
        return True

    def quiet_until(self, at: Micros) -> bool:
        return self.deadline is None or self.deadline >= at

    def take_packets(self, now: Micros, budget: int) -> list[TxPacket]:
        count = min(budget, self.waiting)
        self.waiting -= count
        self.log.append(("packets", count))
        return [PACKET] * count


def drive(
    check: Callable[[VirtualLoop, FakeStack, Any], Any], *, early: float = 0.0, tso: bool = False
) -> FakeStack:
    async def main(loop: VirtualLoop) -> FakeStack:
        loop.early = early
        stack: Any = FakeStack(tso=tso)
        driver = Driver(stack, lambda packets: stack.log.append(("send", len(packets))), clock=loop.micros)
        await check(loop, stack, driver)
        return stack  # type: ignore[no-any-return]

    return run(main)


def timeouts(stack: FakeStack) -> list[Micros]:
    return [entry[1] for entry in stack.log if entry[0] == "timeout"]


@pytest.mark.interpreted
def test_several_calls_of_one_iteration_settle_once() -> None:
    async def check(loop: VirtualLoop, stack: FakeStack, driver: Driver) -> None:
        for _ in range(5):
            driver.wake()
        assert stack.log == []
        await asyncio.sleep(0)
        assert stack.log == [("packets", 0)]
        await asyncio.sleep(0)
        assert len(stack.log) == 1

    drive(check)


@pytest.mark.parametrize(("tso", "burst"), [(False, 256), (True, 32)])
@pytest.mark.interpreted
def test_other_callbacks_run_between_bursts(tso: bool, burst: int) -> None:
    async def check(loop: VirtualLoop, stack: FakeStack, driver: Driver) -> None:
        stack.waiting = 2 * burst + 1
        driver.settle()
        loop.call_soon(stack.log.append, "other")
        for _ in range(3):
            await asyncio.sleep(0)
        sends = [entry for entry in stack.log if entry == "other" or entry[0] == "send"]
        assert sends == [("send", burst), ("send", burst), "other", ("send", 1)]

    drive(check, tso=tso)


class FakeApplication:
    """Responds to data in the next loop iteration."""

    def __init__(self, loop: asyncio.AbstractEventLoop, stack: FakeStack) -> None:
        self.loop, self.stack = loop, stack

    def on_readable(self) -> None:
        self.stack.log.append("readable")
        self.loop.call_soon(self._answer)

    def _answer(self) -> None:
        self.stack.log.append("answer")
        self.stack.waiting += 1


@pytest.mark.parametrize(
    ("urgent", "order"),
    [
        (False, ["readable", "answer", ("packets", 2)]),
        (True, [("packets", 1), "readable", "answer", ("packets", 1)]),
    ],
)
@pytest.mark.interpreted
def test_a_response_carries_the_ack_unless_the_peer_waits_for_it(urgent: bool, order: list[Any]) -> None:
    async def check(loop: VirtualLoop, stack: FakeStack, driver: Driver) -> None:
        conn: Any = SimpleNamespace(user=FakeApplication(loop, stack))
        stack.waiting, stack.tcp.has_urgent_ack = 1, urgent  # the ACK
        stack.events.append(Readable(conn))
        driver.settle()
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert [entry for entry in stack.log if entry[0] != "send"] == order

    drive(check)


@pytest.mark.interpreted
def test_the_timer_fires_once_at_the_deadline() -> None:
    async def check(loop: VirtualLoop, stack: FakeStack, driver: Driver) -> None:
        deadline = stack.deadline = loop.micros() + 3 * SECOND
        driver.settle()
        await asyncio.sleep(60)
        assert timeouts(stack) == [deadline]

    drive(check)


@pytest.mark.interpreted
def test_a_timer_that_fires_slightly_early_handles_its_deadline() -> None:
    async def check(loop: VirtualLoop, stack: FakeStack, driver: Driver) -> None:
        deadline = stack.deadline = loop.micros() + 3 * SECOND
        driver.settle()
        await asyncio.sleep(60)
        assert timeouts(stack) == [deadline]

    drive(check, early=0.001)


@pytest.mark.interpreted
@pytest.mark.parametrize("early", [0.0003, 0.003])
def test_a_timer_that_fires_early_gives_the_stack_no_time_from_the_future(early: float) -> None:
    """Timestamps would go back afterwards, and the peer would drop those segments (PAWS)."""

    async def check(loop: VirtualLoop, stack: FakeStack, driver: Driver) -> None:
        ahead: list[Micros] = []
        stack.on_timeout = lambda now: ahead.append(now - loop.micros())
        stack.deadline = loop.micros() + SECOND
        driver.settle()
        await asyncio.sleep(2)
        assert ahead == [0]
        assert stack.deadline is None

    drive(check, early=early)


@pytest.mark.interpreted
def test_only_an_earlier_deadline_moves_the_timer() -> None:
    async def check(loop: VirtualLoop, stack: FakeStack, driver: Driver) -> None:
        start = loop.micros()
        for deadline in (5, 9, 2):
            stack.deadline = start + deadline * SECOND
            driver.settle()
        loop.fired = 0
        await asyncio.sleep(60)
        assert timeouts(stack) == [start + 2 * SECOND]
        assert loop.fired == 2  # the timer and this sleep

    drive(check)


def receives_and_timeouts(loop: VirtualLoop, stack: FakeStack) -> list[Any]:
    return [entry for entry in stack.log if entry == "receive" or entry[0] == "timeout"]


@pytest.mark.interpreted
def test_after_a_late_timer_the_link_is_read_first() -> None:
    async def check(loop: VirtualLoop, stack: FakeStack, driver: Driver) -> None:
        stack.deadline = loop.micros() + 1_000
        driver.settle()
        loop.now += (1_000 + 2 * LATE) / 1e6  # the loop was busy
        loop.call_soon(loop.call_soon, driver.receive, b"", "wire", 0)  # libuv polls after its timers
        await asyncio.sleep(0.001)
        assert receives_and_timeouts(loop, stack) == ["receive", ("timeout", loop.micros() - 1_000)]

    drive(check)


@pytest.mark.interpreted
def test_after_a_missed_deadline_the_link_is_read_first() -> None:
    async def check(loop: VirtualLoop, stack: FakeStack, driver: Driver) -> None:
        stack.deadline = loop.micros() - 1
        driver.settle()
        assert not timeouts(stack)
        loop.call_soon(driver.receive, b"", "wire", 0)  # a packet found when this iteration polls
        await asyncio.sleep(0.001)
        assert receives_and_timeouts(loop, stack) == ["receive", ("timeout", loop.micros() - 1_000)]

    drive(check)


@pytest.mark.interpreted
def test_a_deferred_timeout_does_not_use_a_later_deadline() -> None:
    async def check(loop: VirtualLoop, stack: FakeStack, driver: Driver) -> None:
        start = loop.micros()
        stack.deadline = start - 1
        driver.settle()
        stack.deadline = start + 9 * SECOND  # an ACK moved it
        driver.settle()
        await asyncio.sleep(60)
        assert timeouts(stack) == [start, start + 9 * SECOND]

    drive(check)


@pytest.mark.interpreted
def test_a_link_that_replies_inside_send() -> None:
    async def main(loop: VirtualLoop) -> None:
        stack: Any = FakeStack()
        depth: list[int] = []

        def send(packets: list[TxPacket]) -> None:
            depth.append(driver.scheduler._settling)
            if len(depth) < 3:
                stack.waiting = 1
                driver.receive(b"", "wire", 0)
                driver.settle()

        driver = Driver(stack, send, clock=loop.micros)
        stack.waiting = 1
        driver.settle()
        assert len(depth) == 1
        await asyncio.sleep(0.001)
        assert len(depth) == 3

    run(main)


@pytest.mark.interpreted
def test_events_without_a_user_are_ignored() -> None:
    async def check(loop: VirtualLoop, stack: FakeStack, driver: Driver) -> None:
        class Gone:
            user = None

        gone: Any = Gone()
        stack.events = [Readable(gone)]
        driver.settle()

    drive(check)


# Tests with real stacks


async def _pair(loop: VirtualLoop) -> tuple[Pair, Any, Any, StreamWriter]:
    """Return a connection to an echo server, after the exchange of one message."""

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(100):
            writer.write(data)
        writer.close()

    pair = Pair(clock=loop.micros)
    server = await pair.server.start_server(echo, SERVER, 80)
    reader, writer = await pair.client.open_connection(SERVER, 80)
    writer.write(b"x")
    assert await reader.read(1) == b"x"
    return pair, server, reader, writer


def test_idle_connections_fire_no_timers() -> None:
    async def main(loop: VirtualLoop) -> None:
        pair, _, reader, writer = await _pair(loop)
        await asyncio.sleep(2)  # until delayed ACKs are sent and retransmission timers have ended
        loop.fired = pair.packets = 0
        await asyncio.sleep(60)
        assert (loop.fired - 1, pair.packets) == (0, 0)
        writer.write(b"y")
        assert await reader.read(1) == b"y"
        writer.close()
        pair.close()

    run(main)


def test_connect_times_out() -> None:
    async def main(loop: VirtualLoop) -> None:
        pair = Pair(clock=loop.micros)
        pair.cut = True
        with pytest.raises(TimeoutError):
            await pair.client.open_connection(SERVER, 80)
        pair.close()

    run(main)


def test_a_reset_frees_the_data_that_a_slow_handler_did_not_read() -> None:
    """Otherwise a few such clients use up the receive buffers of the VPC, and no client can send to it."""

    async def slow(reader: asyncio.StreamReader, writer: StreamWriter) -> None:
        await asyncio.sleep(1)
        writer.close()

    async def main(loop: VirtualLoop) -> None:
        pair = Pair(clock=loop.micros)
        await pair.server.start_server(slow, SERVER, 80)
        _, writer = await pair.client.open_connection(SERVER, 80)
        writer.write(bytes(500_000))
        await asyncio.sleep(0.1)
        assert pair.server.stack.tcp.buffered > 0
        writer.transport.abort()
        await asyncio.sleep(2)
        assert pair.server.stack.tcp.buffered == 0
        pair.close()

    run(main)


def test_a_waiting_reader_gets_an_error_if_the_peer_vanishes() -> None:
    """The peer vanishes before it acknowledges data: the reader raises TimeoutError and never returns b""."""

    async def main(loop: VirtualLoop) -> None:
        pair, _, reader, writer = await _pair(loop)
        pair.cut = True
        writer.write(b"into the void")
        with pytest.raises(TimeoutError):
            await reader.read(1)
        with pytest.raises(TimeoutError):
            await writer.drain()
        with pytest.raises(TimeoutError):
            await writer.wait_closed()
        pair.close()

    run(main)


def test_keepalive_detects_a_vanished_peer() -> None:
    async def main(loop: VirtualLoop) -> None:
        pair, _, reader, writer = await _pair(loop)
        sock = writer.get_extra_info("socket")
        for level, name, value in (
            (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
            (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 10),
            (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 5),
            (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3),
        ):
            sock.setsockopt(level, name, value)
        pair.cut = True
        start = loop.now
        with pytest.raises(TimeoutError):
            await reader.read(1)
        assert loop.now - start == pytest.approx(10 + 3 * 5, abs=0.1)
        pair.close()

    run(main)


def test_closed_connections_leave_nothing_behind() -> None:
    async def main(loop: VirtualLoop) -> None:
        pair, server, _, writer = await _pair(loop)
        writer.close()
        await writer.wait_closed()
        server.close()
        await server.wait_closed()
        await asyncio.sleep(600)
        assert not list(pair.client.stack.tcp.connections())
        assert not list(pair.server.stack.tcp.connections())
        assert not pair.client.resources
        assert not pair.server.resources
        pair.close()

    run(main)


@pytest.mark.interpreted
@pytest.mark.parametrize(("size", "burst"), [(64_000, 2), (100, 32)])
def test_bursts_of_large_packets_are_short_while_another_stack_is_active(size: int, burst: int) -> None:
    async def main(loop: VirtualLoop) -> None:
        sent: list[TxPacket] = []
        stack: Any = FakeStack(tso=True)
        stack.tcp.send_queue_bytes = 1 << 20
        stack.take_packets = lambda now, budget: [TxPacket("wire", b"", (bytes(size),))] * budget
        busy = Driver(stack, sent.extend, clock=loop.micros)
        other = Driver(FakeStack(), lambda packets: None, clock=loop.micros)
        busy.scheduler.contention = other.scheduler.contention = Contention()

        async def next_burst() -> int:
            sent.clear()
            busy.resume_sending()
            busy.settle()
            busy.pause_sending()
            await asyncio.sleep(0)
            return len(sent)

        stack.next_timeout = lambda can_send=True: None
        other.settle()
        assert await next_burst() == await next_burst() == burst
        await asyncio.sleep(CONTENDED_FOR / SECOND * 1.1)
        assert await next_burst() == 32

    run(main)


@pytest.mark.interpreted
def test_another_stack_answers_a_request_before_the_next_short_burst() -> None:
    async def main(loop: VirtualLoop) -> None:
        order: list[str] = []
        stack: Any = FakeStack(tso=True)
        stack.tcp.send_queue_bytes = 1 << 20
        stack.take_packets = lambda now, budget: [TxPacket("wire", b"", (bytes(64_000),))] * budget
        stack.next_timeout = lambda can_send=True: None
        busy = Driver(stack, lambda packets: order.append("burst"), clock=loop.micros)
        busy.scheduler.contention = Contention()
        busy.settle()
        busy.settle()  # the link has read ACKs, and a request that wakes a task
        loop.call_soon(order.append, "answer")
        for _ in range(2):
            await asyncio.sleep(0)
        busy.pause_sending()
        assert order == ["burst", "answer", "burst"]

    run(main)
