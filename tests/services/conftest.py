"""Every asynchronous test in this directory runs on asyncio's event loop and on uvloop.

Both have the changes that workers make, so that services can open servers themselves.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from juneau.worker.servers.loop import ServiceLoop
from tests.timing.steady_loops import SteadyAsyncio, SteadyUvloop


class AsyncioLoop(ServiceLoop, SteadyAsyncio):
    pass


class UvLoop(ServiceLoop, SteadyUvloop):
    pass


def pytest_asyncio_loop_factories() -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    return {"asyncio": AsyncioLoop, "uvloop": UvLoop}
