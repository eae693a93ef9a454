"""An exception from a signal handler, such as that of pytest-timeout, ends the run wherever it lands."""

import asyncio
import contextlib
import signal
import time

import pytest

from juneau.testing.network import Network


class Expired(BaseException):
    pass


@pytest.fixture(params=[Expired, TimeoutError, KeyboardInterrupt])
def kind(request):
    def handler(number, frame):
        raise request.param

    before = signal.signal(signal.SIGUSR1, handler)
    yield request.param
    assert signal.signal(signal.SIGUSR1, before) is handler


def interrupt():
    signal.raise_signal(signal.SIGUSR1)


async def in_a_task():
    interrupt()


async def in_a_callback():
    asyncio.get_running_loop().call_soon(interrupt)


async def in_code_that_catches_it():
    with contextlib.suppress(BaseException):
        interrupt()


@pytest.mark.parametrize("place", [in_a_task, in_a_callback, in_code_that_catches_it])
@pytest.mark.parametrize("test", ["async", "blocking", "itself"])
def test_it_ends_the_run_and_the_network_can_go_on(kind, place, test):
    async def later():
        await asyncio.sleep(1)
        await place()

    async def boot():
        await asyncio.wait([asyncio.create_task(later())])

    with Network(uncaught="ignore") as net:
        client = net.host("client")
        if test != "itself":
            net.host("server", boot=boot)
        with pytest.raises(kind):  # noqa: PT012
            if test == "blocking":
                with net.entered(client):
                    time.sleep(100)
            else:
                net.run(later() if test == "itself" else asyncio.sleep(100), on=client)
        assert net.now < 100
        assert net.run(asyncio.sleep(1, "done"), on=client) == "done"
