"""Pipelined requests wait in TCP's buffers, not in the worker's memory, and each gets its response."""

import asyncio
import re
import time
from functools import partial

import pytest
import uvicorn
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from juneau.services import VpcService, load_service
from juneau.testing.services import ServiceNetwork
from juneau.worker.servers.uvicorn_internals import connections, pipelining


async def asgi(scope, receive, send):
    assert scope["type"] == "http"
    size = 0
    has_more = True
    while has_more:
        message = await receive()
        size += len(message.get("body", b""))
        has_more = message.get("more_body")
    await asyncio.sleep(0.1)
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": f"<{scope['path']} {size}>".encode()})


def wsgi(environ, start_response):
    size = len(environ["wsgi.input"].read())
    time.sleep(0.1)
    start_response("200 OK", [])
    return [f"<{environ['PATH_INFO']} {size}>".encode()]


async def main():
    await uvicorn.Server(uvicorn.Config(asgi, http="httptools", log_config=None)).serve()


async def main_with_factory():
    await uvicorn.Server(uvicorn.Config(asgi, http=partial(HttpToolsProtocol), log_config=None)).serve()


def shop_with(server):
    if server == "own factory":
        return load_service(main_with_factory, name="shop")
    if server == "own uvicorn":
        return load_service(main, name="shop")
    if server == "wsgi":
        return type("Shop", (VpcService,), {}, app=wsgi)
    return type("Shop", (VpcService,), {}, app=asgi, server_options={"http": server})


def post(number, body=b"a", fields=b""):
    header = b"POST /%d HTTP/1.1\r\nHost: shop\r\nContent-Length: %d\r\n" % (number, len(body))
    return header + fields + b"\r\n" + body


def responses_to(requests, server):
    """Return the number and the body's size of each request, as the application has seen them."""

    async def client():
        reader, writer = await asyncio.open_connection("shop", 8000)
        writer.writelines(requests)
        responses = await reader.read()  # until the keep-alive timeout
        writer.close()
        return [(int(number), int(size)) for number, size in re.findall(rb"</(\d+) (\d+)>", responses)]

    with ServiceNetwork(shop_with(server)) as net:
        return net.run(client(), on=net.pod("blue"))


@pytest.mark.parametrize("server", ["httptools", "h11", "wsgi", "own uvicorn", "own factory"])
def test_a_server_reads_and_parses_no_faster_than_it_responds(server, monkeypatch):
    protocols = []
    attach_caller = connections.attach_caller

    def record(protocol, **state):
        protocols.append(protocol)
        assert type(protocol).__module__ == pipelining.__name__
        return attach_caller(protocol, **state)

    monkeypatch.setattr(connections, "attach_caller", record)

    async def client():
        reader, writer = await asyncio.open_connection("shop", 8000)
        writer.write(post(0, bytes(100_000)) + post(1) * 20_000)  # 1 MB of small requests
        for _ in range(30):
            await reader.readuntil(b">")

        [protocol] = protocols
        if hasattr(protocol, "pipeline"):
            assert len(protocol.pipeline) <= 11  # a slice of 512 bytes has 10 or 11 requests of 52
            unparsed = protocol._unparsed
        else:
            unparsed, _ = protocol.conn.trailing_data
        writer.transport.abort()
        return len(unparsed)

    with ServiceNetwork(shop_with(server)) as net:
        assert 0 < net.run(client(), on=net.pod("blue")) <= (64 + 256) * 1024  # the limit, and one read


@pytest.mark.parametrize("server", ["httptools", "h11"])
def test_the_body_of_a_client_that_has_left_is_freed_while_its_request_goes_on(server):
    async def hang(scope, receive, send):
        assert scope["type"] == "http"
        requests.append(receive.__self__)
        await asyncio.sleep(600)

    async def client():
        _, writer = await asyncio.open_connection("shop", 8000)
        writer.write(post(0, bytes(50_000))[:-1])
        await asyncio.sleep(1)
        before = len(requests[0].body)
        writer.transport.abort()
        await asyncio.sleep(1)
        return before, len(requests[0].body)

    requests = []
    with ServiceNetwork(type("Shop", (VpcService,), {}, app=hang, server_options={"http": server})) as net:
        assert net.run(client(), on=net.pod("blue")) == (49_999, 0)


@pytest.mark.slow
@pytest.mark.parametrize("server", ["httptools", "h11"])
def test_a_thousand_requests_get_their_responses_in_order(server):
    requests = [post(number, bytes(400)) for number in range(1000)]
    assert responses_to(requests, server) == [(number, 400) for number in range(1000)]


@pytest.mark.parametrize("server", ["httptools", "h11", "wsgi"])
def test_bodies_above_the_limit_arrive_whole(server):
    empty_lines = b"\r\n" * 200_000
    chunked = b"POST /2 HTTP/1.1\r\nHost: shop\r\nTransfer-Encoding: chunked\r\n\r\n%x\r\n%b\r\n0\r\n\r\n"
    requests = [post(0), post(1, empty_lines), chunked % (len(empty_lines), empty_lines), post(3)]
    assert responses_to(requests, server) == [(0, 1), (1, 400_000), (2, 400_000), (3, 1)]


@pytest.mark.parametrize("server", ["httptools", "h11"])
def test_headers_above_the_limit_arrive_whole(server):
    cookie = b"Cookie: " + b"a" * 200_000 + b"\r\n"
    requests = [post(number, fields=cookie) for number in range(4)]
    assert responses_to(requests, server) == [(0, 1), (1, 1), (2, 1), (3, 1)]


@pytest.mark.parametrize("server", ["httptools", "h11", "wsgi", "own uvicorn", "own factory"])
def test_requests_that_offer_an_upgrade_keep_their_bodies(server):
    of_java = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n"
    chunked = b"POST /3 HTTP/1.1\r\nHost: shop\r\n%bTransfer-Encoding: chunked\r\n\r\n3\r\ntea\r\n0\r\n\r\n"
    requests = [
        post(0, b"tea", of_java),
        post(1, b"", of_java),
        post(2, bytes(400_000), of_java),
        chunked % of_java,
        post(4, post(99), of_java),  # a body is never taken for a request
        post(5),
        post(6, b"tea", b"Connection: close, upgrade\r\nUpgrade: TLS/1.2\r\n"),
    ]
    sizes = [3, 0, 400_000, 3, len(post(99)), 1, 3]
    assert responses_to(requests, server) == list(enumerate(sizes))
