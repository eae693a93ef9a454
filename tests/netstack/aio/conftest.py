"""Every test here runs on asyncio's loop and on uvloop. Tests with the fixture `backend` also run on
kernel sockets, and on two connected stacks without and with offload.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from tests.netstack.aio.aio_backends import Backend, JuneauBackend, KernelBackend, Pair, Tls
from tests.stand_ins.self_signed import certificate
from tests.timing.steady_loops import SteadyAsyncio, SteadyUvloop


def pytest_asyncio_loop_factories() -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    return {"asyncio": SteadyAsyncio, "uvloop": SteadyUvloop}


BACKENDS: dict[str, Callable[[], Backend]] = {
    "kernel": KernelBackend,
    "juneau": lambda: JuneauBackend(offload=False),
    "juneau-offload": lambda: JuneauBackend(offload=True),
}


@pytest.fixture(params=BACKENDS)
async def backend(request: pytest.FixtureRequest) -> AsyncIterator[Backend]:
    made = BACKENDS[request.param]()
    yield made
    await made.close()
    await asyncio.sleep(0)


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    made = Pair()
    yield made
    made.close()
    await asyncio.sleep(0)


@pytest.fixture(autouse=True)
async def errors() -> AsyncIterator[list[dict[str, Any]]]:
    """The errors that reached the loop's exception handler. A test must clear the ones it expects."""
    errors: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    yield errors
    assert not errors


@pytest.fixture(scope="session")
def tls(tmp_path_factory: pytest.TempPathFactory) -> Tls:
    cert, key = certificate(tmp_path_factory.mktemp("tls"), "service.test")
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(cert, key)
    return Tls(server, ssl.create_default_context(cafile=str(cert)))
