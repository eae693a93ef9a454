"""Whatever a worker sends ends its channel at most."""

from __future__ import annotations

import asyncio
import time
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest
import uvloop

from juneau.model.cluster import ClusterView, Vpc
from juneau.node.workers import channel_to_worker
from juneau.node.workers.channel_to_worker import CaptureSink, NoAnswer
from juneau.node.workers.service_process_handle import ProcessHandle
from juneau.node.workers.throttle import Throttle
from juneau.worker_protocol import messages
from juneau.worker_protocol.attachment import ProcessStatus
from tests.harness.measurements import measure
from tests.node.workers.worker_channels import channels, next_request


@pytest.mark.parametrize(
    "sent",
    [
        b"",
        b"nonsense",
        b"[]",
        b"{}",
        b'{"type": 5}',
        b'{"type": "followed", "changes": Infinity}',
        b'{"type": "followed", "changes": "many"}',
        b'{"type": "answer"}',
        b'{"type": "answer", "number": 1, "rows": "rows"}',
        b'{"type": "vip", "address": {}, "is_wanted": true}',
        b'{"type": "followed", "changes": 5' + b"0" * 5000 + b"}",
        b"[" * 30_000,
        b"P",
        b" " * (messages.MOST_BYTES + 1),
    ],
)
async def test_an_invalid_message_ends_the_session(sent: bytes) -> None:
    async with channels() as (channel, _, writer):
        channel._handle = partial(ProcessHandle._handle, Mock())
        channel.observe(CaptureSink(lambda *_: None, lambda *_: None))
        writer.write(len(sent).to_bytes(4, "big") + sent)
        assert "invalid message" in await asyncio.wait_for(channel.listen(), 60)


async def test_a_barrier_comes_back_after_all_earlier_messages() -> None:
    async with channels() as (channel, reader, writer):
        channel.write(("pod", 4, None))
        writer.write(messages.packed_report(("barrier", 5)))
        writer.write_eof()
        await channel.listen()
        channel.hang_up()
        received = [each async for each in messages.read_all(reader) if each != ("ping",)]
        assert received == [("pod", 4, None), ("barrier", 5)]


async def test_a_message_longer_than_any_is_not_read() -> None:
    async with channels() as (channel, _, writer):
        writer.write((1 << 31).to_bytes(4, "big"))
        await asyncio.wait_for(channel.listen(), 60)


@pytest.mark.measures
async def test_the_most_expensive_message_is_read() -> None:
    # Empty lists cost the JSON parser most for each byte.
    head, tail = b'{"type": "services", "names": [], "more": [', b"[]]}"
    worst = head + b"[]," * ((messages.MOST_BYTES - len(head + tail)) // 3) + tail
    async with channels() as (channel, _, _):
        kinds = []
        channel._handle = lambda report: kinds.append(report[0])
        times = []
        for _ in range(5):
            began = time.perf_counter()
            channel._receive(worst)
            times.append(time.perf_counter() - began)
        assert kinds == ["services"] * 5
    measure("worker.message", min(times) * 1000)


async def test_responses_come_in_chunks_and_in_time() -> None:
    async with channels() as (channel, reader, writer):
        listening = asyncio.create_task(channel.listen())

        async def answer(*pieces: Any) -> None:
            kind, number, what, _ = await next_request(reader)
            assert (kind, what) == ("ask", "status")
            for piece in pieces:
                writer.write(messages.packed_report(("answer", number, piece)))

        rows, _ = await asyncio.gather(channel.ask("status"), answer([1, 2], [3], None))
        assert rows == [1, 2, 3]
        with pytest.raises(NoAnswer):
            await asyncio.gather(channel.ask("status"), answer([1]))
        listening.cancel()


@pytest.mark.parametrize("factory", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_what_is_sent_to_a_process_that_has_exited_is_lost(factory: Any) -> None:
    view = ClusterView({"a": Vpc("a", 2)})

    async def send() -> None:
        async with channels() as (channel, _, writer):
            writer.transport.abort()
            await asyncio.wait_for(channel.listen(), 60)
            channel.write(("serve",))
            await channel.send_view(lambda: view, bool)
            channel.hang_up()
            channel.write(("serve",))

    with asyncio.Runner(loop_factory=factory) as runner:
        runner.run(send())


async def test_changes_during_the_first_view_come_after_it() -> None:
    vpcs = {f"v{number}": Vpc(f"v{number}", number + 2) for number in range(250)}
    view = ClusterView(vpcs)
    async with channels() as (channel, reader, _):
        assert not channel.is_idle
        sending = asyncio.create_task(channel.send_view(lambda: view, bool))
        await asyncio.sleep(0)
        channel.send_change(messages.packed(("change", ("remove", vpcs["v7"]))))
        await sending
        found = messages.read_all(reader)
        kinds = [(await anext(found))[1][0] for _ in range(6)]
        assert kinds == ["view", "items", "items", "items", "synced", "remove"]
        channel._receive(b'{"type": "followed", "changes": 5}')
        assert channel.is_ready
        assert not channel.is_idle
        channel._receive(b'{"type": "followed", "changes": 6}')
        assert channel.is_idle


@pytest.mark.parametrize(
    ("is_silent", "answers", "is_hung"), [(False, False, True), (False, True, False), (True, False, False)]
)
async def test_a_process_is_hung_if_it_has_heartbeats_but_answers_no_ping(
    monkeypatch, is_silent, answers, is_hung
):
    checks = 0

    def status():
        nonlocal checks
        checks += 1
        if answers:
            channel._receive(b'{"type": "pong"}')
        if checks == 50:
            channel.hang_up()
        return ProcessStatus(is_silent=is_silent)

    monkeypatch.setattr(channel_to_worker, "_PING_S", 0.001)
    async with channels(status) as (channel, _, _):
        fault = await asyncio.wait_for(channel.listen(), 60)
    assert ("does not read" in fault, checks) == ((True, 10) if is_hung else (False, 50))


@pytest.mark.parametrize(
    ("status", "problem"),
    [
        (ProcessStatus(is_blocked=True), "its event loop is blocked"),
        (ProcessStatus(is_silent=True), "it has not responded in 0.2 s"),  # it may wait for a CPU
        (ProcessStatus(is_silent=False), "it has not responded in 0.2 s"),  # its response may be throttled
    ],
)
async def test_only_a_blocked_process_does_not_get_the_whole_time_to_respond(monkeypatch, status, problem):
    monkeypatch.setattr(channel_to_worker, "ANSWER_S", 0.01)
    monkeypatch.setattr(channel_to_worker, "LONGEST_S", 0.2)
    async with channels(lambda: status) as (channel, _, _):
        with pytest.raises(NoAnswer, match=problem):
            await channel.ask("status")


async def test_the_connections_of_a_worker_share_one_throttle():
    throttle, spent_s = Throttle(), 0.0

    async def flood():
        nonlocal spent_s
        for _ in range(5):
            began = time.perf_counter()
            time.sleep(0.002)  # noqa: ASYNC251 - as parsing does
            spent_s += time.perf_counter() - began
            await throttle.charge(began)

    began = time.perf_counter()
    await asyncio.gather(*(flood() for _ in range(8)))
    assert spent_s / (time.perf_counter() - began) < 0.31
