"""The collections that juneau forces, in simulated time."""

import asyncio
import threading
from types import SimpleNamespace

import pytest

from juneau.base import forced_collections
from juneau.services import VpcService
from juneau.testing.services import ServiceNetwork
from juneau.worker.servers.vpc_threads import Threads


class Idle(VpcService):
    tcp_ports = (7000,)

    async def handle_tcp(self, reader, writer):
        pass


def simulate(main):
    async def with_collections():
        with forced_collections.enabled():
            return await main()

    with ServiceNetwork(Idle) as net:
        return net.run(with_collections(), on=net.pod("blue"))


@pytest.fixture
def collections(monkeypatch):
    """The times of the collections, each of which takes 0.3 s."""
    times = []
    fake_gc = SimpleNamespace(collect=lambda: times.append(asyncio.get_running_loop().time()))
    monkeypatch.setattr(forced_collections, "gc", fake_gc)
    monkeypatch.setattr(forced_collections, "thread_time", lambda: 0.3 * len(times))
    return times


def test_they_take_one_percent_of_the_time_and_no_request_is_lost(collections):
    async def main():
        for _ in range(300):
            await asyncio.sleep(1)
            forced_collections.request()
        last_request = asyncio.get_running_loop().time()
        await asyncio.sleep(200)
        return last_request

    last_request = simulate(main)

    # 1 % of 300 s allows ten.
    assert [time > last_request for time in collections] == [False] * 10 + [True]


def test_an_idle_thread_stays_until_its_garbage_can_be_collected(collections):
    async def main():
        forced_collections.request()  # the next one is due in 30 s
        threads = Threads()
        first = await threads.run(threading.current_thread)
        await asyncio.sleep(20)
        assert await threads.run(threading.current_thread) is first

        await asyncio.sleep(12)
        assert not first.is_alive()
        assert len(collections) == 2

    simulate(main)
