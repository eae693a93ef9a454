"""What the runners of TCP and UDP handlers count and release, in orders of events that a stack rarely has."""

import asyncio
import errno
from collections import Counter
from contextlib import suppress
from unittest.mock import Mock

import pytest

from juneau.services import TcpLimits, UdpLimits, udp_handler_task_queue
from juneau.services.tcp_handler_runner import ConnectionLimiter, StreamBinding
from juneau.services.udp_handler_runner import DatagramBinding
from tests.timing.waiting import settle

CLIENT = "10.80.0.9", 40_000


async def wait_forever(*_):
    await asyncio.Event().wait()


def connect(handle, idle_s=0):
    """Return a binding with room for one connection, and a connection that its server has not counted."""
    limits = TcpLimits(connections=1, idle_s=idle_s)
    binding = StreamBinding(handle, limit=100, limits=limits, events=Counter(), reporter=Mock())
    connection = binding.protocol()
    connection.connection_made(Mock(get_extra_info={"peername": CLIENT, "tcp_progress": 0}.get))
    return binding, connection


@pytest.mark.parametrize("limit", ["connections", "connections_per_client"])
@pytest.mark.parametrize("most", [1, 2])
def test_a_connection_that_ends_makes_room_for_exactly_one(limit, most):
    limiter = ConnectionLimiter(TcpLimits(**{limit: most}), Counter())
    assert sum(limiter.enter("a") for _ in range(5)) == most
    limiter.leave("a")
    assert sum(limiter.enter("a") for _ in range(5)) == 1


@pytest.mark.parametrize("first", ["handler", "connection", "cancellation before the start"])
async def test_nothing_stays_counted_whatever_ends_first(first):
    binding, connection = connect(lambda *_: asyncio.sleep(0))
    other = binding.protocol()
    binding.connections.add(other)
    if first.startswith("cancellation"):
        connection.task.cancel()
    if first != "connection":
        await settle()

    connection.connection_lost(None)
    await settle()
    assert binding.connections == {other}
    assert [binding.enter("a"), binding.enter("a")] == [True, False]


async def test_a_task_that_outlasts_its_handler_does_not_stay_counted():
    async def traced(coroutine):
        await coroutine
        connection.connection_lost(None)

    loop = asyncio.get_running_loop()
    loop.set_task_factory(lambda _, coroutine, **__: asyncio.Task(traced(coroutine)))
    binding, connection = connect(lambda *_: asyncio.sleep(0))
    loop.set_task_factory(None)
    await connection.task
    assert binding.enter("a")


async def test_an_idle_time_of_0_resets_nothing():
    binding, connection = connect(wait_forever, idle_s=0)
    await settle()
    connection.transport.abort.assert_not_called()
    await binding.wait(binding.abort())


async def test_abort_does_not_depend_on_a_handler_that_ignores_it(monkeypatch):
    async def handle(*_):
        while not may_end.is_set():
            with suppress(asyncio.CancelledError):
                await may_end.wait()

    monkeypatch.setattr(udp_handler_task_queue, "STOP_GRACE_S", 0)
    may_end = asyncio.Event()
    binding, connection = connect(handle, idle_s=600)
    draining = asyncio.create_task(binding.wait_for_handlers())
    try:
        await settle()
        assert not draining.done()

        await binding.wait(binding.abort())
        await settle()
        assert draining.done()
        assert binding._idle_timer.cancelled()
        assert binding.events == {"tcp.handler_would_not_stop": 1}
        connection.transport.abort.assert_called_once()
    finally:
        may_end.set()
        await connection.task


async def test_a_handler_that_ends_its_own_binding_is_not_cancelled():
    async def handle(*_):
        await binding.wait(binding.abort())
        await asyncio.sleep(0)

    binding, _ = connect(handle)
    await settle()
    assert binding.events == {"tcp.served": 1}


BUG = KeyError("a bug")


@pytest.mark.parametrize(
    ("lost_by", "raised", "event"),
    [
        (None, ConnectionRefusedError("by a database"), "tcp.handler_errors"),
        (ConnectionResetError(), BrokenPipeError(), "tcp.client_gone"),
        (ConnectionResetError(), EOFError(), "tcp.client_gone"),
        (BUG, BUG, "tcp.handler_errors"),
        (OSError(errno.ENOBUFS, "quota"), OSError(errno.ENOBUFS, "quota"), "tcp.handler_errors"),
    ],
)
async def test_an_error_is_counted_once_for_the_side_that_caused_it(lost_by, raised, event):
    async def handle(*_):
        raise raised

    binding, connection = connect(handle)
    if lost_by:
        connection.connection_lost(lost_by)
    await connection.task
    assert binding.events == {event: 1}


def bind_udp(handle, **options):
    binding = DatagramBinding(
        Mock(), handle, limits=UdpLimits(), events=Counter(), reporter=Mock(), **options
    )
    binding.connection_made(Mock(get_extra_info={"vpc": "blue", "subnet": "a", "storage_key": "key"}.get))
    return binding


async def test_a_udp_request_names_its_vpc_and_subnet():
    handle = Mock(return_value=None)
    bind_udp(handle).datagram_received(b"ping", CLIENT)
    request, _ = handle.call_args.args
    assert (request.vpc, request.subnet, request.storage_key) == ("blue", "a", "key")


async def test_each_udp_response_is_counted():
    binding = bind_udp(lambda *_: b"pong", handle_batch=lambda payloads, *_: (payloads, []))
    binding.datagram_received(b"ping", CLIENT)
    binding.on_batch([b"a", b"b"], None)
    binding.connection_lost(None)
    binding.send(b"late", CLIENT)
    assert binding.events == {"udp.requests": 3, "udp.responses": 3, "udp.responses_too_late": 1}


@pytest.mark.parametrize(
    "error", [ValueError(), SystemExit(3), KeyboardInterrupt(), asyncio.CancelledError()]
)
async def test_whatever_a_plain_udp_handler_or_a_batch_handler_raises_is_only_counted(error):
    binding = bind_udp(Mock(side_effect=error), handle_batch=Mock(side_effect=error))
    binding._transport.peer_of.return_value = CLIENT
    try:
        binding.datagram_received(b"ping", CLIENT)
        left = binding.on_batch([b"a", b"b"], None)
    except BaseException as escaped:  # noqa: BLE001 - pytest would end the whole run at a KeyboardInterrupt
        pytest.fail(f"{escaped!r} would have reached the event loop")
    assert left == [b"a", b"b"]
    assert binding.events["udp.handler_errors"] == 2


@pytest.mark.parametrize("kind", [bytes, bytearray, memoryview])
async def test_a_udp_handler_may_return_any_kind_of_bytes(kind):
    binding = bind_udp(lambda *_: kind(b"pong"))
    binding.datagram_received(b"ping", CLIENT)
    binding._transport.sendto.assert_called_once_with(b"pong", CLIENT)


async def test_a_udp_handler_is_accepted_work_until_its_binding_ends():
    binding = bind_udp(wait_forever)
    assert binding.on_batch is None
    binding.datagram_received(b"ping", CLIENT)
    await settle()
    assert binding.accepted_work()

    await binding.wait()
    assert binding.accepted_work() == []


async def test_a_handler_that_has_returned_does_not_count_while_its_connection_closes():
    binding, connection = connect(lambda *_: asyncio.sleep(0))
    assert binding._tasks() == {connection.task}
    await settle()
    assert (binding.connections, binding._tasks()) == ({connection}, set())
