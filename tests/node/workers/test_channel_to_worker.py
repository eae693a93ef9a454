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
from juneau.node.workers.channel_to_worker import CaptureSink, NoAnswer
from juneau.node.workers.service_process_handle import ProcessHandle
from juneau.worker_protocol import messages
from tests.harness.measurements import measure
from tests.node.workers.worker_channels import channels


@pytest.mark.parametrize(
    "sent",
    [
        b"",
        b"nonsense",
        b"[]",
        b'["followed", Infinity]',
        b'["followed", "many"]',
        b'["answer"]',
        b'["answer", 1, "rows"]',
        b'["unknown"]',
        b'["vip", [], true]',
        b'{"what": "outdated"}',
        b'{"what": 5' + b"0" * 5000 + b"}",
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
        await asyncio.wait_for(channel.listen(), 60)


async def test_a_barrier_comes_back_after_all_earlier_messages() -> None:
    async with channels() as (channel, reader, writer):
        channel.write(("pod", 4, None))
        writer.write(messages.packed_json(("barrier", 5)))
        writer.write_eof()
        await channel.listen()
        channel.close()
        assert [each async for each in messages.read_all(reader)] == [("pod", 4, None), ("barrier", 5)]


async def test_a_message_longer_than_any_is_not_read() -> None:
    async with channels() as (channel, _, writer):
        writer.write((1 << 31).to_bytes(4, "big"))
        await asyncio.wait_for(channel.listen(), 60)


@pytest.mark.measures
async def test_the_most_expensive_message_is_read() -> None:
    # Empty lists cost the JSON parser most for each byte.
    head, tail = b'["start", 1000, 1, "", [', b"[]]]"
    worst = head + b"[]," * ((messages.MOST_BYTES - len(head + tail)) // 3) + tail
    async with channels() as (channel, _, _):
        kinds = []
        channel._handle = lambda report: kinds.append(report[0])
        times = []
        for _ in range(5):
            began = time.perf_counter()
            channel._receive(worst)
            times.append(time.perf_counter() - began)
        assert kinds == ["start"] * 5
    measure("worker.message", min(times) * 1000)


async def test_responses_come_in_chunks_and_in_time() -> None:
    async with channels() as (channel, reader, writer):
        listening = asyncio.create_task(channel.listen())

        async def answer(*pieces: Any) -> None:
            kind, number, what, _ = await anext(messages.read_all(reader))
            assert (kind, what) == ("ask", "status")
            for piece in pieces:
                writer.write(messages.packed_json(("answer", number, piece)))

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
            channel.write(("stop",))
            await channel.send_view(lambda: view)
            channel.close()
            channel.write(("stop",))

    with asyncio.Runner(loop_factory=factory) as runner:
        runner.run(send())


async def test_changes_during_the_first_view_come_after_it() -> None:
    vpcs = {f"v{number}": Vpc(f"v{number}", number + 2) for number in range(250)}
    view = ClusterView(vpcs)
    async with channels() as (channel, reader, _):
        assert not channel.is_idle
        sending = asyncio.create_task(channel.send_view(lambda: view))
        await asyncio.sleep(0)
        channel.send_change(messages.packed(("remove", vpcs["v7"])))
        await sending
        found = messages.read_all(reader)
        kinds = [(await anext(found))[0] for _ in range(6)]
        assert kinds == ["view", "items", "items", "items", "synced", "remove"]
        channel._receive(b'["followed", 5]')
        assert channel.is_ready
        assert not channel.is_idle
        channel._receive(b'["followed", 6]')
        assert channel.is_idle
