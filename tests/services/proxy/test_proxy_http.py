"""Requests, responses and tunnels, also with clients and servers that misbehave."""

from __future__ import annotations

import asyncio
import gc
from asyncio import StreamReader, StreamWriter

import pytest

from juneau.services.built_in.proxy.stream_io import Peer
from tests.services.proxy.proxy_network import OK, ProxyNetwork, connect, get, opened

CHUNKED = "Transfer-Encoding: chunked\r\n"
CHUNKS = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
END = b"\r\n\r\n"


@pytest.fixture
def net():
    with ProxyNetwork() as world:
        yield world


async def silent(reader: StreamReader, writer: StreamWriter) -> None:
    await asyncio.sleep(10_000)


def test_ambiguous_requests_reach_no_server(net: ProxyNetwork):
    fields = (
        *(f"{CHUNKED}Content-Length: 5", f"Content-Length: 5\r\n{CHUNKED[:-2]}", CHUNKED + CHUNKED[:-2]),
        *("Content-Length: 1\r\nContent-Length: 2", "Content-Length: +1", "Content-Length: 1, 1"),
        *("Transfer-Encoding: gzip, chunked", "Transfer-Encoding:", "Content-Length:", "Content-Length: 1_0"),
        *("Host: y", "A: b\r\n c", "A:\r\n c", "A: b\nC: d", "A: b\rC: d", "A : b", "A: \0", ": b"),
    )
    requests = [get(more=f"{field}\r\n") for field in fields] + [
        get().replace(b"Host: x\r\n", b""),
        get().replace(b"\r", b""),
        get().replace(b"http:", b"https:"),
        get().replace(b"http://web.example", b""),
        get().replace(b"1.1", b"2.0"),
        get(more=CHUNKED).replace(b"1.1", b"1.0"),
        connect("web.example"),
        connect("web.example:443/"),
        connect().replace(b"Host", b"Content-Length: 1\r\nHost"),
    ]
    for request in requests:
        assert net.status(request + get()) == 400, request
    assert (net.connections, net.count("bad_request")) == (0, len(requests))


def test_a_server_gets_no_end_for_invalid_chunks(net: ProxyNetwork):
    for body in (
        b"0x1\r\na\r\n",
        b"1\na\r\n",
        b"1\r\nab\r\n",
        b"1;\n\r\na\r\n",
        b"-1\r\n",
        b"0\r\nA : b\r\n",
    ):
        assert net.status(get(more=CHUNKED) + body + b"0" + END) == 400, body
    assert net.requests == []


def test_limits_of_the_header(net: ProxyNetwork):
    assert net.status(get(more="A: b\r\n" * 127)) == 200
    assert net.status(get(more="A: b\r\n" * 128)) == net.status(get(more=f"A: {'b' * 2**16}\r\n")) == 431


def test_options_and_trace(net: ProxyNetwork):
    assert net.status(b"OPTIONS * HTTP/1.1\r\nHost: x" + END) == 200
    assert [net.status(get(more="Max-Forwards: 0\r\n", method=m)) for m in ("OPTIONS", "TRACE")] == [200, 405]
    net.talk(b"OPTIONS http://web.example HTTP/1.1\r\nHost: x\r\nMax-Forwards: 3" + END)
    (seen,) = net.requests
    assert (seen.head.target, dict(seen.head.headers)[b"max-forwards"]) == (b"*", b"2")


def test_a_connection_to_a_server_is_used_again_for_the_same_server_only(net: ProxyNetwork):
    assert net.talk(get() + b"\r\n" + get() + get("a.web.example")).count(b"200 OK") == 3
    assert net.connections == 2


@pytest.mark.parametrize("afterwards", [b"", b"HTTP/1.1 408 Bye" + END])
def test_a_server_may_end_an_idle_connection(net: ProxyNetwork, afterwards: bytes):
    async def once(reader: StreamReader, writer: StreamWriter) -> None:
        await reader.readuntil(END)
        writer.write(OK)
        await asyncio.sleep(1)
        writer.write(afterwards)

    async def main() -> None:
        async with opened() as (reader, writer):
            for _ in range(2):
                await asyncio.sleep(2)
                writer.write(get())
                assert (await reader.readuntil(b"ok")).startswith(b"HTTP/1.1 200")
            if not afterwards:
                writer.write(get())
                assert await reader.read() == b"", "after a close without a response, clients ask again"

    net.handle = once
    net.run(main(), on=net.blue)


def test_http_1_0_gets_neither_chunks_nor_interim_responses(net: ProxyNetwork):
    net.response = b"HTTP/1.1 103 Hints" + END + CHUNKS + b"2\r\nok\r\n0" + END
    answer = net.talk(b"GET http://web.example HTTP/1.0" + END)
    assert answer == b"HTTP/1.1 200 OK\r\nVia: 1.1 juneau\r\nConnection: close\r\n\r\nok"


def test_expect_100_continue(net: ProxyNetwork):
    async def server(reader: StreamReader, writer: StreamWriter) -> None:
        assert b"Expect: 100-continue" in await reader.readuntil(END)
        writer.write(b"HTTP/1.1 100 Continue" + END)
        writer.write(OK[:-2] + await reader.readexactly(2))

    async def main() -> None:
        async with opened(get(more="Expect: 100-continue\r\nContent-Length: 2\r\n")) as (reader, writer):
            assert b" 100 " in await reader.readuntil(END)
            writer.write(b"up")
            await reader.readuntil(END + b"up")

    net.handle = server
    net.run(main(), on=net.blue, timeout=1)


def test_an_early_response_arrives_and_the_rest_of_the_upload_is_no_request(net: ProxyNetwork):
    async def server(reader: StreamReader, writer: StreamWriter) -> None:
        await reader.readuntil(END)
        writer.write(b"HTTP/1.1 413 No\r\nContent-Length: 0" + END)

    net.handle, body = server, get() * 50_000
    assert net.status(get(more=f"Content-Length: {len(body)}\r\n") + body) == 413
    assert net.count("requests") == 1


def test_servers_that_fail(net: ProxyNetwork):
    net.configure(allow=["*", "*:81"])
    assert b"error=dns_error" in net.talk(get("nobody.example"))
    assert b"Connection refused" in net.talk(get("web.example:81"))
    assert net.status(connect("11.0.0.9:443")) == 504
    both = CHUNKS.replace(b"OK", b"OK\r\nContent-Length: 1")
    for response in (b"SSH-2.0" + END, b"HTTP/1.1 101 Other" + END, both):
        net.response = response
        assert net.status(get()) == 502
    events = ("no_address", "connect_failed", "connect_timeout", "bad_response", "status.5xx")
    assert list(map(net.count, events)) == [1, 1, 1, 3, 6]


@pytest.mark.parametrize("part", [OK[:-1], CHUNKS + b"1\r\na\r\n", b"HTTP/1.1 200 OK" + END + b"a"])
def test_a_part_of_a_response_never_looks_whole(net: ProxyNetwork, part: bytes):
    async def server(reader: StreamReader, writer: StreamWriter) -> None:
        writer.write(part)
        await asyncio.sleep(1)
        writer.transport.abort()

    net.handle = server
    with pytest.raises(ConnectionResetError):
        net.talk(get())
    assert net.count("server_gone") == 1


@pytest.mark.parametrize("server_ends_first", [False, True])
def test_each_direction_of_a_tunnel_ends_on_its_own(net: ProxyNetwork, server_ends_first: bool):
    data, got = bytes(range(256)) * 2000, []

    async def exchange(reader: StreamReader, writer: StreamWriter, ends_first: bool) -> None:
        if not ends_first:
            got.append(await reader.read())
        writer.write(data)
        writer.write_eof()
        if ends_first:
            got.append(await reader.read())

    async def main() -> None:
        async with opened(connect() + b"\r\nearly") as (reader, writer):
            assert await reader.readuntil(END) == b"HTTP/1.1 200 Connection established" + END
            await exchange(reader, writer, not server_ends_first)
        await asyncio.sleep(10)

    net.handle = lambda reader, writer: exchange(reader, writer, server_ends_first)
    net.run(main(), on=net.blue)
    assert sorted(got) == [data, b"\r\nearly" + data]
    assert net.count("bytes_up") == len(data) + 7


@pytest.mark.parametrize(
    ("sent", "seconds", "status"),
    [(b"", 60, b""), (b"GET ", 10, b"408"), (get(), 60, b"504"), (connect(), 350, b"reset")],
)
def test_nothing_waits_forever(net: ProxyNetwork, sent: bytes, seconds: int, status: bytes):
    async def main() -> bytes:
        async with opened(sent) as (reader, _):
            try:
                return (await reader.read())[9:12]
            except ConnectionResetError:
                return b"reset"

    net.handle, began = silent, net.now
    assert net.run(main(), on=net.blue) == status
    assert seconds <= net.now - began < seconds + 6


def test_a_slow_response_is_not_idle(net: ProxyNetwork):
    async def server(reader: StreamReader, writer: StreamWriter) -> None:
        await reader.readuntil(END)
        for part in (OK[:-2], b"o", b"k"):
            await asyncio.sleep(50)
            writer.write(part)

    net.handle = server
    assert net.talk(get()).endswith(b"ok")


def test_a_client_that_does_not_read_stops_the_server(net: ProxyNetwork):
    async def main() -> None:
        async with opened(get()):
            await asyncio.sleep(100)

    net.response = b"HTTP/1.1 200 OK" + END + bytes(20_000_000)
    net.run(main(), on=net.blue)
    assert net.count("idle") == 1
    assert 0 < net.count("bytes_down") < 3_000_000


@pytest.mark.parametrize("before", ["nothing", "EOF", "unread data"])
def test_a_client_that_resets_is_noticed_while_the_server_is_silent(net: ProxyNetwork, before: str):
    async def main() -> None:
        async with opened(get() + bytes(100_000 * (before == "unread data"))) as (_, writer):
            if before == "EOF":
                writer.write_eof()
            await asyncio.sleep(1)
            writer.transport.abort()
        await asyncio.sleep(10)

    net.handle = silent
    net.run(main(), on=net.blue)
    assert net.count("client_gone") == 1


@pytest.mark.parametrize("sent", [get(), connect(), get("127.0.0.1"), get("11.0.0.9"), b"GET ", b"?" + END])
@pytest.mark.parametrize("resets", ["client", "server", "nobody"])
def test_buffers_are_freed_without_the_garbage_collector(net: ProxyNetwork, sent: bytes, resets: str):
    """A node collects rarely, so a Pod could fill its memory with connections that have ended."""

    async def end(writer: StreamWriter, side: str) -> None:
        await asyncio.sleep(1 if side == resets else 400)
        writer.transport.abort()

    async def main() -> None:
        async with opened(sent) as (_, writer):
            await end(writer, "client")
        await asyncio.sleep(20)

    net.handle = lambda _, writer: end(writer, "server")
    gc.collect(0)
    gc.disable()
    try:
        net.run(main(), on=net.blue)
        assert not [each for each in gc.get_objects(0) if type(each) is Peer]
    finally:
        gc.enable()
