"""Plain HTTP between the command and a company's proxy, byte for byte. test_run_behind_proxy.py has squid."""

import asyncio
import base64
import gzip
import zlib
from contextlib import asynccontextmanager, closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from juneau.base.outbound_proxy import Proxy
from juneau.run.gateway.calls import Calls, plain_route
from juneau.run.gateway.uploads import Uploads
from juneau.services.forwarding.upstream import Upstream

CREDENTIAL = base64.b64encode(b"ada:made-up>>>???!!")
STARS = b"*" * len(CREDENTIAL)
LOGIN = b"Proxy-Authorization: Basic " + CREDENTIAL
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
CHUNKED = b"Transfer-Encoding: chunked"
WEBSOCKET = b"Connection: Upgrade", b"Upgrade: websocket", b"Sec-WebSocket-Extensions: permessage-deflate"


def head(*lines):
    return b"\r\n".join([*lines, b"", b""])


def request(*headers, method=b"GET", target=b"/a?b"):
    return head(b"%s %s HTTP/1.1" % (method, target), b"Host: site.test", *headers)


def at_proxy(*headers, method=b"GET"):
    return request(*headers, LOGIN, method=method, target=b"http://site.test/a?b")


def error(body, *headers, status=b"404 Not Found"):
    return head(b"HTTP/1.1 " + status, *headers, b"Content-Length: %d" % len(body)) + body


@pytest.fixture(autouse=True)
def said(monkeypatch):
    """The lines that juneau prints."""
    lines = []
    monkeypatch.setattr("juneau.run.gateway.calls.say_once", lines.append)
    monkeypatch.setattr("juneau.run.gateway.calls.Keepalive", Mock())  # it needs a transport of the stack
    return lines


@asynccontextmanager
async def connected(credential=CREDENTIAL):
    """Yield the command's streams, and a queue that gets the proxy's streams when juneau has connected."""
    accepted = asyncio.Queue()
    writers = []
    has_ended = asyncio.Event()

    def accept(reader, writer):
        writers.append(writer)
        accepted.put_nowait((reader, writer))

    async def serve(reader, writer):
        proxy = Proxy("http_proxy", *listener.sockets[0].getsockname(), credential)
        server = Upstream("site.test", "site.test", 80, proxy=proxy, is_plain=True)
        await Calls(server, lambda _: plain_route(server), Uploads()).serve(reader, writer, writer.transport)
        has_ended.set()

    async with (
        asyncio.timeout(30),
        await asyncio.start_server(accept, "127.0.0.1", 0) as listener,
        await asyncio.start_server(serve, "127.0.0.1", 0) as juneau,
    ):
        reader, writer = await asyncio.open_connection(*juneau.sockets[0].getsockname())
        writers.append(writer)
        try:
            yield SimpleNamespace(reader=reader, writer=writer, accepted=accepted)
        finally:
            for each in writers:
                each.close()
        await has_ended.wait()


async def call(sent, answer=OK, *, until=b"\r\n\r\n", credential=CREDENTIAL):
    """Return what the proxy gets, up to `until`, and all that the command gets."""
    async with connected(credential) as command:
        command.writer.write(sent)
        command.writer.write_eof()
        reader, writer = await command.accepted.get()
        with closing(writer):
            arrived = await reader.readuntil(until)
            writer.write(answer)
        return arrived, await command.reader.read()


@pytest.mark.parametrize(
    "headers",
    [
        [],
        [b"X-Forwarded-Proto: https", b"Forwarded: proto=https", b"X-Method-Id: 7", b"X-Original-URL: /c"],
        [b"authorization: Basic b3du", b"X-B: 1", b"Cookie: a=1", b"X-B: 2"],
        [b"Accept-Encoding: GZip, br", b"TE: trailers", b"Via: 1.1 own", b"Proxy-Connection: keep-alive"],
        [b"Connection: X-Hop, close", b"X-Hop: 1", b"Keep-Alive: timeout=5"],
        [b"Max-Forwards: 0"],
        [b"Max-Forwards: 5", b"X-HTTP-Method-Override: TRACE"],
    ],
)
async def test_the_proxy_gets_the_commands_headers_and_no_others(headers):
    arrived, _ = await call(request(*headers, method=b"OPTIONS"))
    assert arrived == at_proxy(*headers, method=b"OPTIONS")


async def test_a_request_keeps_its_trailers():
    body = b"4\r\nbody\r\n0\r\nX-Sum: 1\r\n\r\n"
    sent = request(CHUNKED, b"Trailer: X-Sum", method=b"PUT") + body
    arrived, _ = await call(sent, until=b"X-Sum: 1\r\n\r\n")
    assert arrived == at_proxy(CHUNKED, b"Trailer: X-Sum", method=b"PUT") + body


async def test_the_commands_own_login_passes_only_if_the_proxys_url_has_none():
    sent = request(b"proxy-authorization: Basic b3du")
    assert (await call(sent))[0] == at_proxy()
    assert (await call(sent, credential=b""))[0] == sent.replace(b"/a?b", b"http://site.test/a?b")


@pytest.mark.parametrize(
    "answer",
    [
        OK,
        error(b"", b"Set-Cookie: a=1", b'Alt-Svc: h2=":1"', b"X-Forwarded-For: a", status=b"200 Fine"),
        error(b"", b"Connection: keep-alive", b"Keep-Alive: timeout=5", b"Upgrade: h2", status=b"200 OK"),
        error(b"", status=b"204 No Content"),
        error(CREDENTIAL, b"Content-Encoding: br", status=b"200 OK"),
        head(b"HTTP/1.1 103 Early Hints", b"Link: </a.css>") + OK,
        head(b"HTTP/1.1 200 OK", b"Trailer: X-Sum", CHUNKED) + b"2\r\nok\r\n0\r\nX-Sum: 1\r\n\r\n",
        error(b"missing"),
        error(gzip.compress(b"missing", mtime=0), b"Content-Encoding: gzip"),
        error(zlib.compress(b"missing"), b"Content-Encoding: deflate"),
    ],
    ids=range(10),
)
async def test_an_answer_comes_back_unchanged(answer, said):
    assert (await call(request(), answer))[1] == answer
    assert said == []


async def test_a_client_of_http_1_0_gets_no_informational_answer_and_no_trailer():
    answer = head(b"HTTP/1.1 103 Early Hints") + head(b"HTTP/1.1 200 OK", CHUNKED)
    _, got = await call(head(b"GET / HTTP/1.0"), answer + b"2\r\nok\r\n0\r\nX-Sum: 1\r\n\r\n")
    assert got == head(b"HTTP/1.1 200 OK", b"Connection: close") + b"ok"


async def test_a_failure_after_an_informational_answer_is_still_answered():
    hints = head(b"HTTP/1.1 103 Early Hints")
    assert (await call(request(), hints))[1].startswith(hints + b"HTTP/1.1 502 ")


async def test_the_proxy_decides_whether_the_command_sends_its_body():
    headers = b"Expect: 100-continue", b"Content-Length: 4"
    async with connected() as command:
        command.writer.write(request(*headers, method=b"PUT"))
        reader, writer = await command.accepted.get()
        assert await reader.readuntil(b"\r\n\r\n") == at_proxy(*headers, method=b"PUT")

        writer.write(head(b"HTTP/1.1 100 Go on"))
        assert await command.reader.readuntil(b"\r\n\r\n") == head(b"HTTP/1.1 100 Go on")
        command.writer.write(b"body")
        assert await reader.readexactly(4) == b"body"
        writer.write(OK)
        assert await command.reader.readexactly(len(OK)) == OK


async def test_a_websocket_keeps_its_extensions_and_frames():
    answer = head(b"HTTP/1.1 101 Go", *WEBSOCKET) + b"\xc1\x02ab"  # the frame has the bit for compression
    async with connected() as command:
        command.writer.write(request(*WEBSOCKET))
        reader, writer = await command.accepted.get()
        assert await reader.readuntil(b"\r\n\r\n") == at_proxy(*WEBSOCKET)

        writer.write(answer)
        assert await command.reader.readexactly(len(answer)) == answer
        command.writer.write(b"frame")
        assert await reader.readexactly(5) == b"frame"


async def test_the_proxy_cannot_switch_to_a_protocol_whose_hosts_are_not_checked():
    assert (await call(request(b"Upgrade: h2c")))[0] == at_proxy()
    _, got = await call(request(b"Upgrade: h2c, websocket"), head(b"HTTP/1.1 101 Go", b"Upgrade: h2c"))
    assert got.startswith(b"HTTP/1.1 502 ")


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (request().replace(b"site.test", b"other.test"), b"421"),
        (request(target=b"http://other.test/"), b"421"),
        (request(b"Max-Forwards: 0", method=b"TRACE"), b"403"),
        (request(method=b"CONNECT", target=b"/"), b"403"),
        (request(b"Connection: content-length", b"Content-Length: 0"), b"400"),
        (request(CHUNKED, b"Content-Length: 0"), b"400"),
    ],
)
async def test_each_request_of_a_connection_is_checked(sent, status):
    async with connected() as command:
        command.writer.write(request() + sent)
        command.writer.write_eof()
        reader, writer = await command.accepted.get()
        writer.write(OK)
        assert (await command.reader.read()).startswith(OK + b"HTTP/1.1 " + status)
        assert await reader.read() == at_proxy()


@pytest.mark.parametrize(
    ("status", "header"),
    [(b"407 Who", b"Proxy-Authenticate: Basic"), (b"403 No", b"X-Squid-Error: ERR_ACCESS_DENIED 0")],
)
async def test_an_error_of_the_proxy_comes_back_without_the_password_and_is_explained(status, header, said):
    answer = error(b"You sent " + LOGIN, header, b"X-Echo: " + CREDENTIAL, status=status + b" " + CREDENTIAL)
    assert (await call(request(), answer))[1] == answer.replace(CREDENTIAL, STARS)
    [line] = said
    assert line.startswith(
        f"connect to site.test: the proxy of http_proxy has answered with {int(status[:3])}"
    )


async def test_the_password_is_masked_in_a_trailer():
    answer = head(b"HTTP/1.1 500 No", CHUNKED) + b"0\r\n" + head(LOGIN)
    assert (await call(request(), answer))[1] == answer.replace(CREDENTIAL, STARS)


async def test_the_password_is_masked_in_a_link_that_leaves_its_plus_unescaped():
    assert set(b"+/=") <= set(CREDENTIAL)
    in_link = CREDENTIAL.replace(b"/", b"%2F").replace(b"=", b"%3D")
    assert (await call(request(), error(in_link)))[1] == error(b"*" * len(in_link))


@pytest.mark.parametrize(
    ("encoding", "body"),
    [
        pytest.param(b"gzip", gzip.compress(LOGIN), id="password"),
        pytest.param(b"gzip", gzip.compress(b"first") + gzip.compress(LOGIN), id="second member"),
        pytest.param(b"gzip", gzip.compress(bytes(2**20) + LOGIN), id="above 1 MiB"),
        pytest.param(b"gzip", gzip.compress(bytes(2**20), compresslevel=0), id="above 1 MiB before"),
        pytest.param(b"gzip", b"no gzip", id="damaged"),
        pytest.param(b"gzip, gzip", gzip.compress(gzip.compress(LOGIN)), id="twice"),
        pytest.param(b"br", b"any", id="unknown"),
    ],
)
async def test_a_compressed_error_that_may_have_the_password_loses_only_its_body(encoding, body, said):
    answer = error(body, b"X-Kept: 1", b"Content-Encoding: " + encoding)
    _, got = await call(request(), answer)
    assert got == head(b"HTTP/1.1 404 Not Found", b"X-Kept: 1", CHUNKED) + b"0\r\n\r\n"
    assert said == ["removed a compressed error page of site.test: it may have the proxy's password"]

    assert (await call(request(), answer, credential=b""))[1] == answer
