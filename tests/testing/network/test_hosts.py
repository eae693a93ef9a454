"""The lifetime of a host's tasks and threads, and networks in async tests."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
import time

import pytest

from juneau.netstack.types import Misuse
from juneau.testing.network import Network


async def count_lines():
    async def handle(reader, writer):
        with contextlib.closing(writer):
            async for _ in reader:
                seen.append(1)
                writer.write(b"%d" % len(seen))

    seen = []
    await (await asyncio.start_server(handle, None, 7)).serve_forever()


async def ask(connection):
    reader, writer = connection
    writer.write(b"\n")
    return await reader.read(9)


def test_a_booted_program_and_its_connections_outlast_a_run():
    with Network() as net:
        server, client = net.host("server", boot=count_lines), net.host("client")
        first = net.run(asyncio.open_connection("server", 7), on=client)
        assert net.run(ask(first), on=client) == b"1"

        async def start_something():
            return asyncio.create_task(asyncio.sleep(99)), server.create_task(asyncio.sleep(99))

        assert [task.cancelled() for task in net.run(start_something(), on=server)] == [True, True]
        second = net.run(asyncio.open_connection("server", 7), on=client)
        assert [net.run(ask(each), on=client) for each in (first, second)] == [b"2", b"3"]
        for _, writer in (first, second):
            writer.close()


def test_complete_cancels_nothing():
    async def start():
        return asyncio.create_task(asyncio.sleep(99, "slept"))

    with Network() as net:
        net.host("here")
        assert net.run(asyncio.wait_for(net.complete(start()), None)) == "slept"


@pytest.mark.parametrize("caught", [ValueError, BaseException])
def test_a_crash_ends_the_threads_of_the_host(caught):
    ticks = []

    def tick():
        while True:
            with contextlib.suppress(caught):
                time.sleep(1)
                ticks.append((socket.gethostname(), time.monotonic()))

    async def boot():
        threading.Thread(target=tick).start()

    with Network() as net:
        doomed, other = net.host("doomed", boot=boot), net.host("other", boot=lambda: asyncio.to_thread(tick))
        with net.entered(other):
            time.sleep(1.5)
            doomed.crash()
            time.sleep(2)
    assert sorted(ticks) == [("doomed", 1), ("other", 1), ("other", 2), ("other", 3)]


def test_a_thread_may_outlive_the_task_that_waits_for_it():
    async def main():
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(asyncio.to_thread(time.sleep, 5), 1)
        await asyncio.sleep(10)

    with Network() as net:
        net.run(main(), on=net.host("here"))  # an exception in the thread would be a warning, so an error


async def test_run_works_in_an_async_test():
    real, task = asyncio.get_running_loop(), asyncio.current_task()
    with Network() as net:
        assert net.run(asyncio.sleep(3600, "slept"), on=net.host("here")) == "slept"
    assert (asyncio.get_running_loop(), asyncio.current_task()) == (real, task)


async def test_entered_in_an_async_test_names_an_alternative():
    with Network() as net, pytest.raises(Misuse, match=r"plain def test.*juneau_host"):
        net.entered(net.host("here")).__enter__()


def test_run_within_a_run_names_an_alternative():
    async def main():
        net.run(asyncio.sleep(1))

    with Network() as net, pytest.raises(Misuse, match=r"await host\.run"):
        net.run(main(), on=net.host("here"))
