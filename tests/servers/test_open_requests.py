"""Open requests get 2 s when their service stops in a VPC, but none when the VPC is deleted."""

import asyncio
from contextlib import closing
from dataclasses import replace

import pytest

from juneau.services import load_service
from juneau.testing.services import ServiceNetwork


async def app(scope, receive, send):
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]})
        await send({"type": "http.response.body", "body": b"<", "more_body": True})
        await asyncio.sleep(float(scope["query_string"]))
        await send({"type": "http.response.body", "body": b">"})


def disable(net):
    net.put(replace(net.view.vpcs["blue"], settings={"web": {"enabled": False}}))


def stop(net):
    net.node.create_task(net.node._services.close(has_grace=True))


def delete(net):
    net.remove(net.view.vpcs["blue"])


def disable_and_delete(net):
    disable(net)
    asyncio.get_running_loop().call_later(0.5, delete, net)


@pytest.mark.parametrize(
    ("action", "needs_s", "outcome"),
    [
        (disable, 1.5, ("finished", 1.5)),
        (stop, 1.5, ("finished", 1.5)),
        (disable, 60, ("reset", 2)),
        (stop, 60, ("reset", 2)),
        (delete, 1.5, ("reset", 0)),
        (disable_and_delete, 1.5, ("reset", 0.5)),
    ],
)
def test_an_open_request(action, needs_s, outcome):
    async def request():
        loop = asyncio.get_running_loop()
        reader, writer = await asyncio.open_connection("web", 8000)
        with closing(writer):
            writer.write(f"GET /?{needs_s} HTTP/1.1\r\nHost: web\r\n\r\n".encode())
            await reader.readuntil(b"<")
            began = loop.time()
            action(net)
            try:
                await reader.readuntil(b">")
            except ConnectionResetError:
                return "reset", round(loop.time() - began, 1)
            return "finished", round(loop.time() - began, 1)

    with ServiceNetwork(load_service(app, name="web")) as net:
        assert net.run(request(), on=net.pod("blue"), timeout=30) == outcome
