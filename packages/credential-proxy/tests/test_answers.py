"""What of an upstream server's answer reaches the Pod, and when."""

import asyncio
import base64
import gzip
import time

import h11
import pytest

from rig import CHUNKED, HOST, KEY, OK, OTHER_HOST, Client, chunk, request, rule

STARS = b"*" * len(KEY)


def in_pieces(*pieces, pause_s=0.2, then=None):
    async def answer(reader, writer):
        for piece in pieces:
            writer.write(piece)
            await asyncio.sleep(pause_s)
        if then == "abort":
            writer.transport.abort()
        elif then == "close":
            writer.close()

    return answer


def test_a_redirect_is_passed_on_and_not_followed(world):
    world.server.answer = (
        f"HTTP/1.1 302 Found\r\nLocation: https://{OTHER_HOST}/\r\nContent-Length: 0\r\n\r\n".encode()
    )
    for headers in ((), ("Connection: Upgrade", "Upgrade: websocket")):
        answer = world.call("/shop/x", *headers)
        assert (answer.status, answer.headers["location"]) == (302, f"https://{OTHER_HOST}/")
    assert world.other_server.connections == 0


def test_an_echoed_key_is_masked_everywhere(world):
    world.server.answer = in_pieces(
        b"HTTP/1.1 103 Early Hints\r\nLink: KEY\r\n\r\n".replace(b"KEY", KEY),
        b"HTTP/1.1 401 bad KEY\r\nX-Seen: a KEY\r\nX-KEY: 1\r\nTransfer-Encoding: chunked\r\n\r\n".replace(
            b"KEY", KEY
        ),
        *(chunk(part) for part in (b"key=" + KEY[:1], KEY[1:9], KEY[9:] + b" and " + KEY, b" sk")),
        b"0\r\nX-Trailer: " + KEY + b"\r\n\r\n",
    )
    answer = world.call()
    assert (answer.status, answer.headers["x-seen"]) == (401, f"a {STARS.decode()}")
    assert answer.body == b"key=" + STARS + b" and " + STARS + b" sk"
    assert b"invented" not in answer.raw


def test_both_forms_of_a_basic_credential_are_masked(world):
    world.set_rules(rule(basic_auth="git:{key}"))
    encoded = base64.b64encode(b"git:" + KEY)
    world.server.answer = CHUNKED + chunk(encoded + b" " + KEY) + chunk(b"")
    assert set(world.call().body) == set(b"* =")


@pytest.mark.parametrize("basic_auth", [None, "git:{key}"])
def test_a_key_that_the_server_has_escaped_is_masked(world, basic_auth):
    world.net.secrets["shop-key"] = b"invented/key+0="
    world.set_rules(rule(basic_auth=basic_auth))
    world.server.answer = CHUNKED + chunk(rb"invented\/key+0= invented%2Fkey%2B0%3D") + chunk(b"")
    assert world.call().body == b"*" * 16 + b" " + b"*" * 21


def test_cookies_and_headers_of_one_hop_are_dropped(world):
    world.server.answer = (
        b'HTTP/1.1 200 OK\r\nSet-Cookie: session=1\r\nAlt-Svc: h3=":443"\r\nConnection: X-Hop\r\nX-Hop: 1\r\n'
        b"ETag: 1\r\nContent-Length: 0\r\n\r\n"
    )
    assert list(world.call().headers) == ["etag", "date", "content-length"]


@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nTransfer-Encoding: chunked\r\n\r\n"
        + chunk(gzip.compress(KEY)),
        b"HTTP/1.1 200 OK\r\nContent-Encoding: identity\r\nContent-Encoding: br\r\n\r\nx",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n",
        b"HTTP/1.1 101 Switching\r\nUpgrade: websocket\r\n\r\n" + KEY,  # which nobody has asked for
        b"HTTP/1.1 200 OK\r\nno header " + KEY + b"\r\n\r\n",  # h11's error quotes this line
    ],
    ids=["gzip", "two encodings", "transfer encoding", "upgrade", "invalid"],
)
def test_an_answer_that_could_hide_the_key_is_refused(world, answer):
    world.server.answer = answer
    refusal = world.call()
    assert refusal.status == 502
    assert KEY not in refusal.raw


@pytest.mark.parametrize("before", [b"", b"HTTP/1.1 103 Early Hints\r\n\r\n"], ids=["alone", "after hints"])
@pytest.mark.parametrize("first_piece", [100, 32_767, 200_000])
@pytest.mark.parametrize("size", [32_768, 32_769, 50_000, 99_000])
def test_the_header_of_an_answer_may_have_exactly_32_kib(world, size, first_piece, before):
    body = bytes(40_000)  # it arrives with the header, and must not count
    head = b"HTTP/1.1 200 OK\r\nContent-Length: 40000\r\nX: ".ljust(size - 4, b"a") + b"\r\n\r\n"
    data = head + body
    world.server.answer = in_pieces(before + data[:first_piece], data[first_piece:])
    answer = world.call()
    if size == 32_768:
        assert (answer.status, answer.body) == (200, body)
    else:
        cause = f"the answer of {HOST} has a header of more than 32 KiB"
        assert (answer.status, answer.text) == (502, f"credential-proxy: {cause}\n")
        assert world.lines()[0]["error"] == cause


@pytest.mark.parametrize(("method", "status"), [("HEAD", 200), ("GET", 304)])
def test_an_answer_without_a_body_keeps_its_length_and_encoding(world, method, status):
    world.server.answer = b"HTTP/1.1 %d X\r\nContent-Length: 99\r\nContent-Encoding: gzip\r\n\r\n" % status
    answer = world.call(method=method)
    assert (answer.status, answer.headers["content-length"], answer.body) == (status, "99", b"")


def test_an_answer_that_ends_with_its_connection_arrives_whole(world):
    world.server.answer = in_pieces(b"HTTP/1.0 200 OK\r\n\r\nfirst ", b"last", then="close")
    assert world.call().body == b"first last"


@pytest.mark.parametrize("then", ["abort", "close"])
@pytest.mark.parametrize(
    "beginning", [CHUNKED + chunk(KEY[:20]), b"HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\n" + KEY[:20]]
)
def test_a_cut_answer_fails_and_keeps_the_part_of_the_key(world, beginning, then):
    async def received():
        async with Client() as client:
            client.writer.write(request())
            head = await client.reader.readuntil(b"\r\n\r\n")
            with pytest.raises(ConnectionResetError):
                await client.reader.read(1)
            return head

    world.server.answer = in_pieces(beginning, then=then)
    assert world.run(received()).startswith(b"HTTP/1.1 200")
    [line] = world.lines()
    assert (line["status"], line["error"]) == (200, f"{HOST} has closed the connection too early")


def test_the_head_and_each_event_pass_without_delay(world):
    async def arrivals():
        async with Client() as client:
            client.writer.write(request())
            times = []
            for end in (b"\r\n\r\n", b"\n\n", b"\n\n", b"words"):
                await client.reader.readuntil(end[:4])
                times.append(time.monotonic())
            return [round(each - times[0], 1) for each in times]

    pieces = CHUNKED, chunk(b"data: sk\n\n"), chunk(b"data: s\n\n"), chunk(b"word"), chunk(b"")
    world.server.answer = in_pieces(*pieces, pause_s=100)
    assert world.run(arrivals()) == [0, 100, 200, 300]


def test_a_pod_that_does_not_read_slows_the_server_down(world):
    async def endless(reader, writer):
        nonlocal sent
        writer.write(CHUNKED)
        while sent < 64 << 20:
            writer.write(chunk(bytes(2**16)))
            sent += 2**16
            await writer.drain()

    async def stall():
        async with Client() as client:
            client.writer.write(request())
            await asyncio.sleep(60)

    sent = 0
    world.server.answer = endless
    world.run(stall())
    assert 0 < sent < 24 << 20  # most of it waits in the simulated kernels' buffers


def test_a_server_that_does_not_read_slows_the_pod_down(world):
    async def upload():
        sent = 0
        async with Client() as client:
            client.writer.write(request("/shop/x", f"Content-Length: {64 << 20}", method="POST"))
            while sent < 64 << 20:
                client.writer.write(bytes(2**16))
                sent += 2**16
                try:
                    await asyncio.wait_for(client.writer.drain(), 30)
                except TimeoutError:
                    break
        return sent

    world.server.answer = lambda reader, writer: asyncio.sleep(600)
    assert world.run(upload()) < 24 << 20


def test_a_request_and_its_answer_can_stream_at_once(world):
    async def echo(reader, writer):
        writer.write(CHUNKED)
        while data := await reader.read(100):
            writer.write(data)

    async def converse():
        async with Client() as client:
            client.writer.write(request("/shop/x", "Transfer-Encoding: chunked", method="POST"))
            for line in (b"one\n", b"two\n"):
                client.writer.write(chunk(line))
                await client.reader.readuntil(line)
            client.writer.write(chunk(b""))
            return await client.reader.read()

    world.server.answer = echo
    assert world.run(converse()) == b"\r\n0\r\n\r\n"


def test_a_pod_that_gives_up_ends_the_upstream_call(world):
    async def give_up():
        async with Client() as client:
            client.writer.write(request())
            await asyncio.sleep(5)
            client.writer.close()
            await asyncio.sleep(1)

    world.server.answer = lambda reader, writer: reader.read()
    world.run(give_up())
    assert world.server.open_connections == 0
    [line] = world.lines()
    assert (line["status"], line["error"]) == (None, "the Pod has closed the connection")


def test_a_silent_server_is_given_up_after_a_quarter_of_an_hour(world):
    world.server.answer = lambda reader, writer: reader.read()
    with pytest.raises(ConnectionResetError):
        world.call()
    world.wait(1)
    [line] = world.lines()
    assert 900_000 <= line["ms"] <= 1_200_000
    assert world.server.open_connections == 0


def test_a_connection_that_the_server_has_closed_is_replaced(world):
    async def two_calls():
        async with Client() as client:
            await client.call(request())
            await asyncio.sleep(1)
            return await client.call(request())

    world.server.answer = in_pieces(OK, b"HTTP/1.1 408 Timeout\r\n\r\n", then="close")
    assert world.run(two_calls()).body == b"ok"
    assert world.server.connections == 2


def test_if_a_reused_connection_breaks_the_pod_decides_whether_to_repeat_its_request(world):
    async def two_calls():
        async with Client() as client:
            await client.call(request())
            world.server.answer = in_pieces(then="close")
            with pytest.raises(h11.RemoteProtocolError):  # the connection closes without an answer
                await client.call(request(method="POST"))

    world.run(two_calls())
    assert len(world.server.heads) == 2
    assert world.call().status == 502  # on a new connection, it is the server's fault
