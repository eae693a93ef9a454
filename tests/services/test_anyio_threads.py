"""A service sees only its own tasks, but anyio must find the task that runs the event loop."""

import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, sys, threading
from juneau.services.hosting.open_servers import OpenServers
from juneau.services.hosting.process import prepare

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
