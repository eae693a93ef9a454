"""A service sees only its own tasks, but anyio must find the task that runs the event loop."""

import asyncio
import subprocess
import sys
import time

import pytest

from juneau.services import VpcService
from juneau.testing.services import ServiceNetwork

PROGRAM = """
import asyncio, sys, threading
from juneau.worker.servers.open_servers import OpenServers
from juneau.worker.servers.process import prepare

if sys.argv[1] == "before":
    import anyio._backends._asyncio
prepare(None)
import anyio.to_thread

async def request():
    assert asyncio.all_tasks() == {asyncio.current_task()}
    return await anyio.to_thread.run_sync(threading.current_thread)

async def main():
    scope = OpenServers(None)
    threads = {await asyncio.create_task(request(), context=scope.context()) for _ in range(3)}
    print(len(threads))

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("imported", ["before", "after"])
def test_requests_share_a_worker_thread_of_anyio(imported):
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, imported], capture_output=True, text=True, check=False
    )
    assert done.stdout == "1\n", done.stderr


@pytest.mark.slow
def test_slow_calls_of_one_vpc_delay_no_other():
    import anyio.to_thread

    took_s = {}

    class Shop(VpcService):
        tcp_ports = (7000,)

        async def serve(self, vpc):
            began = time.monotonic()
            calls = {"blue": 80, "green": 30}[vpc.name]
            await asyncio.gather(*(anyio.to_thread.run_sync(time.sleep, 5) for _ in range(calls)))
            took_s[vpc.name] = round(time.monotonic() - began)

    async def both():
        net.vpc("blue")
        await asyncio.sleep(1)
        net.vpc("green")
        await asyncio.sleep(20)

    with ServiceNetwork(Shop) as net:
        net.run(both())

    # Blue has anyio's usual 40 threads, and green a quarter of the other 120.
    assert took_s == {"blue": 10, "green": 5}
