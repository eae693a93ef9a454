"""An ordinary mistake in a service, or in its test, gets an error that names the cause."""

import asyncio
import sys
import traceback
from contextlib import closing

import pytest

from juneau.netstack.types import Misuse
from juneau.services import VirtualService, VpcService
from juneau.testing.handler_checks import ServiceDefect
from juneau.testing.services import ServiceNetwork


def call(handler, **options):
    async def ask():
        reader, writer = await asyncio.open_connection("faulty.juneau", 7000)
        with closing(writer):
            await reader.read()

    class Faulty(VpcService):
        tcp_ports = (7000,)
        handle_tcp = handler

    with ServiceNetwork(Faulty, **options) as net:
        net.run(ask(), on=net.pod("blue"))


def without_async(self, reader, writer):
    writer.write(b"hello")


async def with_yield(self, reader, writer):
    yield b"hello"


@pytest.mark.parametrize("handler", [without_async, with_yield])
def test_a_handler_that_cannot_be_awaited(handler):
    with pytest.raises(TypeError, match="a TCP handler must be defined with `async def`"):
        call(handler)


@pytest.mark.parametrize("base", [VpcService, VirtualService])
@pytest.mark.parametrize("method", ["start", "serve"])
def test_a_method_without_async(base, method):
    faulty = type("Faulty", (base,), {"name": "faulty", method: lambda *_: None})
    error = f"`{method}` must be defined with `async def`"
    with pytest.raises(Exception, match=error), ServiceNetwork(faulty) as net:
        net.pod("blue")


async def awaits_a_cancelled_task(self, reader, writer):
    heartbeat = asyncio.create_task(asyncio.sleep(60))
    heartbeat.cancel()
    await heartbeat


async def exits(self, reader, writer):
    sys.exit(3)


@pytest.mark.parametrize(
    ("handler", "message"),
    [(awaits_a_cancelled_task, "it awaited something that was cancelled"), (exits, "SystemExit")],
)
def test_the_traceback_of_a_base_exception_has_the_handler(handler, message):
    with pytest.raises(ServiceDefect, match=message) as caught:
        call(handler)
    assert f"in {handler.__name__}\n" in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize("method", ["read_secret", "secret_path"])
def test_a_secret_that_is_text_or_missing(method):
    async def uses_the_secret(self, reader, writer):
        getattr(self, method)("password")

    with pytest.raises(Misuse, match=r"secrets\['password'\] is str, allowed bytes"):
        call(uses_the_secret, secrets={"password": "text"})
    with pytest.raises(KeyError, match="the test kit's `secrets`"):
        call(uses_the_secret)
