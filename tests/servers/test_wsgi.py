"""A WSGI application sees and answers the same as under gunicorn, and its threads suffice for many VPCs."""

import asyncio
import http.client
import json
import re
import socket
import subprocess
import sys
import threading
import time
from contextlib import closing
from contextvars import ContextVar

import pytest
from hypothesis import event, example, given, settings
from hypothesis import strategies as st

from juneau.services import load_service
from juneau.testing.services import ServiceNetwork
from juneau.worker.servers import vpc_threads, wsgi
from tests.servers.server_table import HERE
from tests.stand_ins.ports import is_bound, unused_ports
from tests.timing.waiting import wait_until

OURS = """
import asyncio, logging, sys, wsgi_probe
from juneau.worker.servers import apps, loop
logging.disable()
bind = loop.ServiceLoop.create_server
loop.ServiceLoop.create_server = lambda self, factory, host, **more: bind(self, factory, "127.0.0.1", **more)
asyncio.Runner(loop_factory=loop.new_loop).run(apps.serve_app(wsgi_probe.application, int(sys.argv[1])))
"""


@pytest.fixture(scope="module")
def both_ports(tmp_path_factory):
    ports = unused_ports(2)
    gunicorn = [
        "-m",
        "gunicorn",
        "--threads=2",
        "--keep-alive=0",
        "--no-control-socket",
        "--log-level=critical",
    ]
    commands = [*gunicorn, f"--bind=127.0.0.1:{ports[0]}", "wsgi_probe"], ["-c", OURS, str(ports[1])]
    servers = [subprocess.Popen([sys.executable, *each], cwd=HERE) for each in commands]
    try:
        wait_until(lambda: any(each.poll() is not None for each in servers) or all(map(is_bound, ports)))
        yield ports
    finally:
        for server in servers:
            server.terminate()
            server.wait()


def joined(*parts, most=5):
    return st.lists(st.sampled_from(parts), max_size=most).map("".join)


targets = st.tuples(
    st.sampled_from(["/", "/", "/", "http://other:81/"]),
    joined("a", "/", "..", ";b", "+", ":", "%2F", "%3F", "%20", "%25", "%E9", "%C3%A9", "%00", "%zz", "%"),
    st.just("") | joined("a=1", "&", "%E9", "?", "+", "/").map("?q{}".format),
).map("".join)
values = joined("a", " ", ",", "\t", "\xe9", '"', "=", most=3)
request_headers = st.lists(
    st.tuples(st.sampled_from(["X-A", "x-a", "X_A", "Content_Length", "X-Forwarded-For"]), values),
    max_size=4,
)
response_headers = st.lists(
    st.tuples(
        st.sampled_from(["Set-Cookie", "X_B", "Date", "Server", "Connection", "Transfer-Encoding"]), values
    ),
    max_size=3,
)
plans = st.fixed_dictionaries(
    {
        "reads": st.lists(
            st.tuples(
                st.sampled_from(["read", "readline", "readlines", "iterate"]),
                st.sampled_from([None, -1, 0, 1, 3, 100_000]),
            ),
            max_size=3,
        ),
        "status": st.sampled_from(["200 OK", "204 No Content", "304 Not Modified", "404 Gone", "599 X"]),
        "headers": st.tuples(
            response_headers,
            st.lists(st.tuples(st.just("Content-Length"), st.sampled_from("0259")), max_size=1),
        ).map(lambda both: both[0] + both[1]),
        "is_lazy": st.booleans(),
        "replaces": st.booleans(),
        "steps": st.lists(
            st.tuples(
                st.sampled_from(["yield"] * 6 + ["write", "write", "start again", "raise"]),
                st.sampled_from(["", "ab", "cde"]),
            ),
            max_size=4,
        ),
    }
)


@st.composite
def requests(draw):
    method = draw(st.sampled_from(["GET", "HEAD", "POST", "PROPFIND", "REFRESH"]))
    version = draw(st.sampled_from(["1.1", "1.1", "1.0"]))
    headers = [
        *draw(st.sampled_from([[("Host", "web")], []])),
        ("X-Plan", json.dumps(draw(plans))),
        *draw(request_headers),
    ]
    headers += draw(st.lists(st.tuples(st.just("Cookie"), values), max_size=1))  # several: see below
    headers += draw(
        st.sampled_from([[], [("Content-Type", "a/b")], [("Connection", "Upgrade"), ("Upgrade", "h2c")]])
    )
    chunks, body = draw(st.lists(st.text("a\r\n\xff", min_size=1, max_size=5), max_size=3)), ""
    if version == "1.1" and draw(st.booleans()):
        headers.append(("Transfer-Encoding", "chunked"))
        body = "".join(f"{len(each):x}\r\n{each}\r\n" for each in [*chunks, ""])
    elif chunks:
        body = "".join(chunks)
        headers.append(("Content-Length", len(body)))
    lines = [f"{method} {draw(targets)} HTTP/{version}", *(f"{name}: {value}" for name, value in headers)]
    return "\r\n".join([*lines, "", body]).encode("latin-1")


def exchange(port, request, half_closes=False):
    """Return what a client can rely on. The servers' own headers and error pages differ."""
    with socket.create_connection(("127.0.0.1", port), timeout=100) as sock:
        sock.sendall(request)
        if half_closes:
            sock.shutdown(socket.SHUT_WR)
        with closing(http.client.HTTPResponse(sock, method=request.split()[0].decode())) as response:
            response.begin()
            if response.getheader("X-Seen") is None:
                return response.status
            try:
                body = response.read()
            except http.client.IncompleteRead as error:
                body = error.partial, "incomplete"
    own = "date", "server", "connection", "transfer-encoding"
    headers = [(name.lower(), value) for name, value in response.getheaders() if name.lower() not in own]
    counts = [len(response.headers.get_all(name)) for name in ("date", "server")]
    return response.status, headers, counts, body, response.chunked and bool(body)


PLAIN = {"reads": [["read", None]], "status": "200 OK", "headers": [], "is_lazy": True, "replaces": False}


def plain(line, *steps, more="", **plan):
    return (
        f"{line}\r\nHost: a\r\nX-Plan: {json.dumps({**PLAIN, 'steps': steps, **plan})}\r\n{more}\r\n".encode()
    )


@pytest.mark.slow
@settings(max_examples=500, deadline=None)
@given(requests(), st.booleans())
@example(plain("POST / HTTP/1.1", ("yield", "a"), more="Content-Length: 1\r\n") + b"b", True)
@example(plain("GET /q%3Fx%2Fy%E9 HTTP/1.1", more="X_A: 1\r\nX-A: 2\r\n"), False)
@example(plain("GET / HTTP/1.1", ("raise", "")), False)
@example(plain("GET / HTTP/1.0", ("yield", "a")), False)
@example(plain("GET / HTTP/1.1", headers=[("X-B", "a\r\nX-C: b")]), False)
@example(plain("GET / HTTP/1.1", headers=[("X B", "a")]), False)
@example(plain("GET / HTTP/1.1", headers=[("X-B", "\u20ac")]), False)
@example(plain("GET / HTTP/1.1", status="OK"), False)
@example(plain("OPTIONS * HTTP/1.1"), False)
@example(plain("GET /a?b#c HTTP/1.1"), False)
def test_it_behaves_as_under_gunicorn(both_ports, sent, half_closes):
    theirs, ours = (exchange(port, sent, half_closes) for port in both_ports)
    event(f"error {theirs}" if isinstance(theirs, int) else f"status {theirs[0]}")
    assert ours == theirs


@pytest.mark.slow
def test_the_comparison_reaches_the_application(both_ports):
    for port in both_ports:
        status, [(_, seen)], _, body, _ = exchange(port, plain("GET /%E9 HTTP/1.1", ("yield", "a")))
        assert (status, json.loads(seen)["PATH_INFO"], body) == (200, "/\xe9", b"a")


def reporter(environ, start_response):
    body = {"/empty": [b""], "/text": [""]}.get(environ["PATH_INFO"])
    start_response("204 No Content" if body else "200 OK", [])
    seen = [environ.get(key) for key in ("HTTP_COOKIE", "HTTP_X_A", "HTTP_HOST", "CONTENT_LENGTH")]
    return body or [bytearray(json.dumps(seen).encode())]


def answers_to(*pieces):
    async def send():
        reader, writer = await asyncio.open_connection("web", 8000)
        with closing(writer):
            for piece in pieces:
                writer.write(piece)
                await asyncio.sleep(0.1)
            writer.write_eof()
            return (await reader.read()).decode()

    with ServiceNetwork(load_service(reporter, name="web")) as net:
        return net.run(send(), on=net.pod("blue"), timeout=60)


def test_empty_lines_before_a_request_and_empty_chunks_of_a_204_are_accepted():
    post = b"POST /empty HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\nx\r"
    answers = answers_to(post, b"\n\r\nGET /text HTTP/1.1\r\n\r\n\r\nGET / HTTP/1.1\r\n\r\n")
    assert re.findall(r"HTTP/1.1 (\d+)", answers) == ["204", "204", "200"]
    assert "[null, null, null, null]" in answers


def test_cookies_are_joined_as_one_header_would_have_them():
    assert '["a=1; b=2", ' in answers_to(b"GET / HTTP/1.0\r\nCookie: a=1\r\nCookie: b=2\r\n\r\n")


def test_headers_with_an_underscore_need_an_option_which_the_log_names_once(monkeypatch, caplog):
    request = b"GET / HTTP/1.1\r\nX_A: 1\r\nContent_Length: 5\r\n\r\n"
    wsgi._log_dropped_header.cache_clear()
    assert answers_to(request, request).count("[null, null, null, null]") == 2
    assert caplog.text.count("JUNEAU_WSGI_HEADER_MAP=dangerous") == 1
    monkeypatch.setenv(wsgi.HEADER_MAP, "dangerous")
    assert '[null, "1", null, null]' in answers_to(request)


# Threads


def sleeper(environ, start_response):
    time.sleep(float(environ["QUERY_STRING"]))
    start_response("200 OK", [])
    return [str(threading.get_ident()).encode()]


async def get(seconds, method="GET"):
    reader, writer = await asyncio.open_connection("web", 8000)
    with closing(writer):
        writer.write(f"{method} /?{seconds} HTTP/1.0\r\n\r\n".encode())
        return await reader.read()


async def duration(count, seconds):
    began = time.monotonic()
    responses = await asyncio.gather(*(get(seconds) for _ in range(count)))
    assert all(b" 200 OK" in each for each in responses)
    return round(time.monotonic() - began)


def threads(net):
    return vpc_threads._TOTALS.get(net.loop, 0)


async def test_a_thread_runs_each_call_in_the_context_of_its_request():
    """The context has the service's scope, without which the application's sockets would leave its VPC."""
    request = ContextVar("request", default="none")
    with closing(vpc_threads.Threads()) as pool:
        for name in ("first", "second"):
            request.set(name)
            assert await pool.run(request.get) == name


def test_with_a_factory_a_vpc_has_ten_threads_which_end_when_they_are_idle():
    with ServiceNetwork(load_service(lambda: sleeper, name="web")) as net:
        pod = net.pod("blue")
        assert (net.run(duration(25, 2), on=pod), threads(net)) == (6, 10)
        net.run(asyncio.sleep(vpc_threads.IDLE_S + 1), on=pod)
        assert threads(net) == 0
        assert net.run(duration(1, 2), on=pod) == 2


@pytest.mark.slow
def test_slow_requests_of_some_vpcs_leave_threads_for_the_others(monkeypatch):
    monkeypatch.setattr(vpc_threads, "SHARED", 32)
    with ServiceNetwork(load_service(lambda: sleeper, name="web")) as net:
        slow = [net.pod(f"slow{number}").create_task(duration(10, 20)) for number in range(20)]
        pod = net.pod("blue")
        net.complete(asyncio.sleep(1), on=pod)
        assert 20 < threads(net) <= 32 + 20
        assert net.complete(duration(3, 1), on=pod) <= 3
        assert not any(each.done() for each in slow)
        net.run(asyncio.wait(slow), on=pod)
        assert all(each.result() for each in slow)


@pytest.mark.parametrize(("refusals", "status"), [(3, b" 200 "), (1000, b" 500 ")])
def test_a_request_waits_some_seconds_if_no_thread_can_start(refusals, status, monkeypatch):
    start, left = vpc_threads.Threads._start, iter(range(refusals))

    def refuse(self):
        if next(left, None) is not None:
            raise RuntimeError("can't start new thread")
        return start(self)

    monkeypatch.setattr(vpc_threads.Threads, "_start", refuse)
    with ServiceNetwork(load_service(lambda: sleeper, name="web")) as net:
        assert status in net.run(get(0), on=net.pod("blue"))


@pytest.mark.parametrize(("method", "headers"), [("HEAD", []), ("GET", [("Content-Length", "3")])])
def test_an_endless_body_is_closed_when_no_more_of_it_can_be_sent(method, headers):
    closed = []

    def app(environ, start_response):
        start_response("200 OK", headers)
        try:
            while True:
                yield b"ab"
        finally:
            closed.append(True)

    with ServiceNetwork(load_service(app, name="web")) as net:
        assert b" 200 " in net.run(get(0, method), on=net.pod("blue"))
        assert closed


@pytest.mark.parametrize("error", [StopIteration, SystemExit])
def test_any_exception_gives_500(error):
    def app(environ, start_response):
        raise error

    with ServiceNetwork(load_service(app, name="web")) as net:
        assert b" 500 " in net.run(get(0), on=net.pod("blue"))


# The ends of a request


def echo(environ, start_response):
    start_response("200 OK", [])
    time.sleep(1)
    yield b"<"
    yield environ["wsgi.input"].read() + b">"


POST = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\n"


@pytest.mark.parametrize(
    ("sent", "answered"),
    [
        (b"", []),
        (POST + b"a", []),
        (POST + b"ab", [b"ab"]),
        (POST + b"ab" + POST + b"cd", [b"ab", b"cd"]),
        (POST + b"ab" + POST + b"c", [b"ab"]),
    ],
)
def test_after_a_half_close_each_whole_request_is_answered_and_then_the_connection_ends(sent, answered):
    async def ask():
        reader, writer = await asyncio.open_connection("web", 8000)
        with closing(writer):
            writer.write(sent)
            writer.write_eof()
            return await asyncio.wait_for(reader.read(), 3)  # less than uvicorn's keep-alive timeout

    with ServiceNetwork(load_service(echo, name="web")) as net:
        assert re.findall(rb"(\w+)>", net.run(ask(), on=net.pod("blue"))) == answered


def test_100_continue_comes_also_if_the_application_responds_before_it_reads():
    async def upload():
        reader, writer = await asyncio.open_connection("web", 8000)
        with closing(writer):
            for _ in range(2):
                writer.write(POST.replace(b"Host", b"Expect: 100-continue\r\nHost"))
                assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
                writer.write(b"ab")
                assert b"ab>" in await reader.readuntil(b"\r\n0\r\n\r\n")

    with ServiceNetwork(load_service(echo, name="web")) as net:
        net.run(upload(), on=net.pod("blue"))


def refuse(environ, start_response):
    start_response("401 Unauthorized", [])
    return [b"no"]


@pytest.mark.parametrize("is_endless", [False, True])
def test_a_client_that_still_uploads_gets_an_early_response_but_cannot_go_on_for_ever(is_endless):
    async def upload():
        reader, writer = await asyncio.open_connection("web", 8000)
        with closing(writer):
            writer.write(b"POST / HTTP/1.1\r\nHost: web\r\nConnection: close\r\nContent-Length: 99\r\n\r\n")
            for _ in range(99):
                await asyncio.sleep(1 if is_endless else 0.01)
                writer.write(b"x")
                await writer.drain()
            return await reader.read()

    with ServiceNetwork(load_service(refuse, name="web")) as net:
        if is_endless:
            with pytest.raises(ConnectionError):
                net.run(upload(), on=net.pod("blue"))
        else:
            assert net.run(upload(), on=net.pod("blue")).startswith(b"HTTP/1.1 401")
