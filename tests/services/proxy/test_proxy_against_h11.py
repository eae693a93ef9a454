"""h11, an independent implementation of HTTP, reads what enters the proxy and what leaves it."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import pairwise

import h11
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.services.proxy.proxy_network import ProxyNetwork, Seen, opened, receive

HOP = {
    b"connection",
    b"keep-alive",
    b"proxy-connection",
    b"proxy-authorization",
    b"te",
    b"upgrade",
    b"trailer",
}
FRAMING = {b"host", b"content-length", b"transfer-encoding"}
FIELDS = st.lists(
    st.sampled_from(
        b"Connection: X-A|Connection: upgrade, Content-Length|Connection: Transfer-Encoding,host|Upgrade: h2c"
        b"|Keep-Alive: 5|Proxy-Connection: keep-alive|Proxy-Authorization: Basic eA==|Trailer: X-Sum|TE: gzip"
        b"|X-A: 1|x-a:2|Cookie: \ta=b; c \t|Empty:|Via: 1.0 other|X-B: \xff\x80".split(b"|")
    ),
    max_size=5,
)
PIECES = st.lists(
    st.binary(min_size=1, max_size=30) | st.just(b"0\r\n\r\nGET / HTTP/1.1\r\n\r\n"), max_size=3
)
DAMAGE = st.binary(max_size=1) | st.sampled_from(
    b"\r|\n|\r\n|\r\n | |\t|\0|\x0b|:|;|,|0|+|\r\nContent-Length: 3|\r\nTransfer-Encoding: chunked".split(
        b"|"
    )
)


@st.composite
def messages(draw: st.DrawFn, start: bytes, *, may_close: bool = False, has_body: bool = True) -> bytes:
    lines, pieces = [start, *draw(FIELDS)], draw(PIECES)
    body = b"".join(pieces)
    if draw(st.booleans()):
        lines.append(b"Transfer-Encoding: Chunked")
        form = draw(st.sampled_from([b"%x\r\n%s\r\n", b"0%X;a=b\r\n%s\r\n"]))
        body = b"".join(form % (len(piece), piece) for piece in pieces)
        body += draw(st.sampled_from([b"0\r\n\r\n", b"0\r\nX-Sum: 1\r\n\r\n"]))
    elif may_close and draw(st.booleans()):
        lines.append(b"Connection: close")
    elif body or may_close:
        lines.append(b"Content-Length: %d" % len(body))
    return b"\r\n".join((*lines, b"", body if has_body else b""))


@st.composite
def exchanges(draw: st.DrawFn) -> tuple[bytes, bytes]:
    method = draw(st.sampled_from([b"GET", b"HEAD", b"POST", b"PUT", b"DELETE", b"PROPFIND"]))
    path = draw(st.sampled_from([b"", b"/", b"?q", b"//a/../%2f?b=http://c"]))
    wish = draw(st.sampled_from([b"", b"\r\nTE: trailers"]))
    request = draw(messages(b"%s http://web.example%s HTTP/1.1\r\nHost: other%s" % (method, path, wish)))
    status = draw(st.sampled_from([b"200 OK", b"204 None", b"304 Same", b"404 ", b"599"]))
    start = draw(st.sampled_from([b"", b"HTTP/1.1 103 Hints\r\n\r\n"])) + b"HTTP/1.1 " + status
    has_body = method != b"HEAD" and status[:3] not in (b"204", b"304")
    return request, draw(messages(start, may_close=True, has_body=has_body))


@st.composite
def damaged(draw: st.DrawFn, raw: bytes) -> bytes:
    ends = [at for at, byte in enumerate(raw) if byte in b"\r\n: "]
    at = draw(st.sampled_from(ends) | st.integers(0, len(raw)))
    return raw[:at] + draw(DAMAGE) + raw[at + draw(st.integers(0, 2)) :]


def reader_of(method: bytes | None) -> h11.Connection:
    """Return one for the response to `method`; None: for a request."""
    http = h11.Connection(h11.CLIENT if method else h11.SERVER)
    if method:
        http.send(h11.Request(method=method, target="/", headers=[("Host", "x")]))
    return http


async def oracle(raw: bytes, method: bytes | None = None) -> Seen:
    reader = asyncio.StreamReader()
    reader.feed_data(raw)
    reader.feed_eof()
    seen = await receive(reader_of(method), reader)
    assert seen is not None
    return seen


def assert_passed_on(before: Seen, after: Seen) -> None:
    options = b",".join(value for name, value in before.head.headers if name == b"connection")
    dropped = HOP | FRAMING | {name.strip() for name in options.lower().split(b",")}
    expected = [field for field in before.head.headers if field[0] not in dropped]
    own = {(b"te", b"trailers"), (b"connection", b"TE"), (b"connection", b"close")}
    found = [field for field in after.head.headers if field[0] not in FRAMING and field not in own]
    assert found == [*expected, (b"via", before.head.http_version + b" juneau")]
    assert after.body == before.body


@pytest.fixture(scope="module")
def net():
    with ProxyNetwork() as world:
        yield world


@settings(deadline=None)
@given(st.lists(exchanges(), min_size=1, max_size=3), st.lists(st.integers(0, 250), max_size=6))
def test_valid_messages_arrive_as_they_were_meant(
    net: ProxyNetwork, pairs: list[tuple[bytes, bytes]], cuts: list[int]
):
    async def main() -> None:
        async with opened() as (reader, writer):
            for request, net.response in pairs:
                for start, end in pairwise([0, *sorted(cuts), None]):
                    writer.write(request[start:end])
                    await asyncio.sleep(0.01)
                sent = await oracle(request)
                answered = await oracle(net.response, sent.head.method)
                got = await receive(http := reader_of(sent.head.method), reader)
                assert got is not None
                assert (got.head.status_code, http.trailing_data[0]) == (answered.head.status_code, b"")
                assert_passed_on(answered, got)
                assert got.trailers == (answered.trailers if b"TE: trailers" in request else [])
                assert_passed_on(sent, arrived := net.requests.pop())
                path = b"/" + sent.head.target.removeprefix(b"http://web.example").removeprefix(b"/")
                assert (arrived.head.method, arrived.head.target) == (sent.head.method, path)
                assert dict(arrived.head.headers)[b"host"] == b"web.example"
            writer.write_eof()
            assert await reader.read() == b""

    net.run(main(), on=net.blue)


@settings(deadline=None)
@given(exchanges().flatmap(lambda pair: damaged(pair[0])))
def test_a_damaged_request_is_refused_or_read_as_h11_reads_it(net: ProxyNetwork, raw: bytes):
    net.requests, net.response = [], b"HTTP/1.1 204 None\r\n\r\n"
    status = net.status(raw)
    assert len(net.requests) == (status == 204)
    for arrived in net.requests:
        assert_passed_on(net.run(oracle(raw.lstrip(b"\r\n")), on=net.blue), arrived)


@settings(deadline=None)
@given(messages(b"HTTP/1.1 200 OK", may_close=True).flatmap(damaged))
def test_a_damaged_response_is_refused_or_read_as_h11_reads_it(net: ProxyNetwork, raw: bytes):
    net.response = raw
    with suppress(ConnectionResetError):
        answer = net.talk(b"GET http://web.example/ HTTP/1.1\r\nHost: x\r\n\r\n")
        got = net.run(oracle(answer, b"GET"), on=net.blue)
        if b"proxy-status" not in dict(got.head.headers):
            assert_passed_on(net.run(oracle(raw, b"GET"), on=net.blue), got)
