"""Every test here runs on asyncio's loop and on uvloop."""

from tests.timing.steady_loops import SteadyAsyncio, SteadyUvloop


def pytest_asyncio_loop_factories():
    return {"asyncio": SteadyAsyncio, "uvloop": SteadyUvloop}
