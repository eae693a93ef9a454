"""The caller middleware against a mock lookup: under real servers, called directly, and under a worker."""

import asyncio
import dataclasses
import json
import os
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import IPv4Address
from itertools import count
from pathlib import Path

import pytest
import uvloop
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

from juneau.services import PodIdentity, caller_middleware
from juneau.services.caller_middleware import AsgiCallerMiddleware, WsgiCallerMiddleware, with_caller
from juneau.testing.services import ServiceNetwork
from juneau.worker.load import load_service
from tests.docs.doc_blocks import block
from tests.servers.caller_apps import LOOPBACK_SPACE, plain_asgi, plain_wsgi
from tests.stand_ins.ports import reserved_port
from tests.timing.waiting import WAIT_TIMEOUT_S, until, wait_until

pytestmark = pytest.mark.slow

ANN = "240.0.8.1"
BOB = "240.0.24.1"
ANOTHER_NODE = "240.0.0.1"


def pod_at(address):
    return PodIdentity("shop", f"pod-{address}", f"uid-{address}", "clerk", "node1", {"app": 'a "till"'})


def answer_about(address, **changes):
    pod = pod_at(address)
    fields = {"address": address, "vpc": "blue", "namespace": pod.namespace, "name": pod.name, "uid": pod.uid}
    fields |= {"serviceAccount": pod.service_account, "node": pod.node, "labels": pod.labels, "maxAge": 30}
    fields["storageKey"] = "key-of-blue"
    return json.dumps(fields | changes).encode()


def answer_without_storage_key(address):
    fields = json.loads(answer_about(address))
    del fields["storageKey"]
    return json.dumps(fields).encode()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        address = self.path.removeprefix("/v1/callers/")
        self.server.asked.append(address)
        self.server.on_request(address)
        status, body = self.server.answers.get(address, (200, answer_about(address)))
        if status is None:
            self.close_connection = True
            return
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *args):
        pass


class MockLookup(ThreadingHTTPServer):
    """It knows every address, unless `answers` has a status and a body for it."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.asked = []
        self.answers = {}
        self.on_request = lambda address: None
        self.released = threading.Event()

    def hold(self, held):
        """Delay the answers about one address until `released` is set."""
        self.on_request = lambda address: address == held and self.released.wait(WAIT_TIMEOUT_S)


@contextmanager
def running_lookup():
    with MockLookup() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.released.set()
            server.shutdown()
            thread.join()


@pytest.fixture
def lookup(monkeypatch):
    monkeypatch.setattr(caller_middleware, "TIMEOUT_S", WAIT_TIMEOUT_S)
    with running_lookup() as server:
        yield server


# Real servers, each set up to trust the proxy headers of every client

SERVERS = {
    "uvicorn": "uvicorn --factory caller_apps:asgi --forwarded-allow-ips=* --fd={fd}",
    "gunicorn": "gunicorn caller_apps:wsgi_behind_proxy_fix() --preload --threads=4 --no-control-socket"
    " --forwarded-allow-ips=* --bind=fd://{fd}",
    "hypercorn": "hypercorn caller_apps:asgi_behind_proxy_fix() --workers=0 --bind=fd://{fd}",
}
ADDRESSES = (f"127.64.8.{number}" for number in count(1))
"""Each test takes new ones, because the servers cache their answers."""


@dataclasses.dataclass
class Server:
    name: str
    port: int
    lookup: MockLookup
    log: Path

    def get(self, source, headers=None):
        """Return the status, and with 200 the application's `pod`."""
        with closing(HTTPConnection("127.0.0.1", self.port, WAIT_TIMEOUT_S, (source, 0))) as connection:
            connection.request("GET", "/", headers=headers or {})
            response = connection.getresponse()
            return outcome(response.status, response.read())

    def websocket(self, source, headers=None):
        with socket.create_connection(("127.0.0.1", self.port), WAIT_TIMEOUT_S, (source, 0)) as sock:
            try:
                with connect(
                    "ws://test/", sock=sock, additional_headers=headers, open_timeout=None
                ) as client:
                    return outcome(200, client.recv(WAIT_TIMEOUT_S))
            except InvalidStatus as error:
                return error.response.status_code, None

    def clients(self):
        return [self.get] if self.name == "gunicorn" else [self.get, self.websocket]


def outcome(status, body):
    fields = json.loads(body) if status == 200 else None
    return status, fields and PodIdentity(**fields)


@pytest.fixture(scope="module", params=SERVERS)
def server(request, tmp_path_factory):
    log = tmp_path_factory.mktemp("server") / "log"
    with running_lookup() as lookup, socket.create_server(("127.0.0.1", 0)) as sock, log.open("w") as output:
        command = [sys.executable, "-m", *SERVERS[request.param].format(fd=sock.fileno()).split()]
        with subprocess.Popen(
            command,
            cwd=Path(__file__).parent,
            env=os.environ | {"LOOKUP": lookup.url},
            pass_fds=[sock.fileno()],
            stderr=output,
        ) as process:
            port = sock.getsockname()[1]
            sock.close()  # clients get an error if the server ends
            try:
                yield Server(request.param, port, lookup, log)
            finally:
                process.terminate()


def test_a_server_names_each_caller_after_one_lookup(server):
    callers = [next(ADDRESSES), next(ADDRESSES)]
    for client in server.clients():
        with ThreadPoolExecutor(8) as pool:
            assert list(pool.map(client, callers * 4)) == [(200, pod_at(each)) for each in callers * 4]
    assert [server.lookup.asked.count(each) for each in callers] == [1, 1]


def test_a_server_gives_none_for_other_clients(server):
    unknown = next(ADDRESSES)
    server.lookup.answers[unknown] = (403, b"")
    for client in server.clients():
        assert client(unknown) == (200, None)
        assert client("127.0.0.1") == (200, None)
    assert "127.0.0.1" not in server.lookup.asked


def test_a_server_refuses_requests_while_the_lookup_fails(server):
    caller = next(ADDRESSES)
    server.lookup.answers[caller] = (429, b"")
    for client in server.clients():
        assert client(caller) == (503, None)
    assert f"look up caller {caller} at {server.lookup.url}: it has answered 429" in server.log.read_text()
    del server.lookup.answers[caller]
    assert server.get(caller) == (200, pod_at(caller))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("X-Forwarded-For", "{}"),
        ("x-forwarded-for", "10.0.0.1, {}"),
        ("X-Forwarded-For", "::ffff:{}"),
        ("X_Forwarded_For", "{}"),
        ("Forwarded", "for={}"),
        ("X-Real-IP", "{}"),
    ],
)
def test_a_proxy_header_does_not_name_the_caller(server, name, value):
    caller = next(ADDRESSES)
    other = next(ADDRESSES)
    assert server.get(other) == (200, pod_at(other))
    headers = {name: value.format(other)}
    has_socket = server.name != "hypercorn"
    for client in server.clients():
        assert client("127.0.0.1", headers) == (200, None)
        status, pod = client(caller, headers)
        assert status == 200
        assert pod == pod_at(caller) or (pod is None and not has_socket)


# Direct calls, as of a server that does not expose its socket


async def call_asgi(app, host, headers=(), state=None):
    sent = []

    async def send(message):
        sent.append(message)

    encoded = [(name.lower().encode(), value.encode()) for name, value in headers]
    scope = {"type": "http", "client": host and [host, 1], "headers": encoded, "state": state or {"pool": 1}}
    await app(scope, None, send)
    return outcome(sent[0]["status"], sent[1]["body"])


def call_wsgi(app, host, headers=()):
    statuses = []
    environ = {f"HTTP_{name.upper().replace('-', '_')}": value for name, value in headers}
    environ |= {"REQUEST_METHOD": "GET"} | ({"REMOTE_ADDR": host} if host else {})
    body = b"".join(app(environ, lambda status, headers: statuses.append(status)))
    return outcome(int(statuses[0][:3]), body)


@pytest.fixture(params=["asgi", "wsgi"])
def make(request):
    """Return a function that makes a middleware for a lookup's URL, and returns a client of it."""

    def asgi(url):
        app = AsgiCallerMiddleware(plain_asgi, lookup=url)
        return lambda *args: asyncio.run(call_asgi(app, *args))

    def wsgi(url):
        app = WsgiCallerMiddleware(plain_wsgi, lookup=url)
        return lambda *args: call_wsgi(app, *args)

    return asgi if request.param == "asgi" else wsgi


@pytest.fixture
def get(make, lookup):
    return make(lookup.url)


@pytest.mark.parametrize("host", [ANN, f"::ffff:{ANN}", "::FFFF:f000:801"])
def test_a_caller_address_in_each_notation(get, host):
    assert get(host) == (200, pod_at(ANN))


@pytest.mark.parametrize(
    "host", ["239.255.255.255", ANOTHER_NODE, "10.0.8.1", "::ffff:10.0.8.1", "f000::1", "a/b", None]
)
def test_other_addresses_are_not_looked_up(get, lookup, host):
    assert get(host) == (200, None)
    assert lookup.asked == []


@pytest.mark.parametrize(
    ("host", "header"),
    [
        (ANN, ("X-Forwarded-For", "::ffff:f000:801")),
        (ANN, ("Forwarded", "for=_hidden")),
        (ANN, ("CF-Connecting-IP", ANN)),
        ("::ffff:f000:801", ("True-Client-IP", "::FFFF:F000:801")),
    ],
)
def test_an_address_that_may_come_from_a_header_is_refused(get, caplog, host, header):
    assert get(ANN, [("Accept", "*/*")]) == (200, pod_at(ANN))
    assert get(host, [header]) == (200, None)
    assert f"may come from the header '{header[0]}'".lower() in caplog.text.lower()


def test_the_lookup_is_not_reached_through_a_proxy(get, monkeypatch):
    with running_lookup() as proxy:
        monkeypatch.setenv("http_proxy", proxy.url)
        monkeypatch.setenv("no_proxy", "")
        assert get(ANN) == (200, pod_at(ANN))
        assert proxy.asked == []


def test_max_age_counts_from_before_the_request(get, lookup, monkeypatch):
    clock = [100.0]
    monkeypatch.setattr(caller_middleware, "monotonic", lambda: clock[-1])
    lookup.answers[ANN] = (200, answer_about(ANN, maxAge=10))
    lookup.on_request = lambda address: clock.append(clock[-1] + 3)
    assert get(ANN) == (200, pod_at(ANN))
    lookup.answers[ANN] = (200, answer_about(ANN, name="next"))
    clock.append(109.9)
    assert get(ANN) == (200, pod_at(ANN))
    clock.append(110.0)
    assert get(ANN)[1].name == "next"


def test_an_expired_answer_is_not_used_while_the_lookup_fails(get, lookup):
    lookup.answers[ANN] = (200, answer_about(ANN, maxAge=0))
    assert get(ANN) == (200, pod_at(ANN))
    lookup.answers[ANN] = (500, b"")
    assert get(ANN) == (503, None)


def test_a_403_is_not_cached(get, lookup):
    lookup.answers[ANN] = (403, b"")
    assert get(ANN) == (200, None)
    del lookup.answers[ANN]
    assert get(ANN) == (200, pod_at(ANN))


def test_a_full_cache_evicts_its_oldest_answer(get, lookup, monkeypatch):
    monkeypatch.setattr(caller_middleware, "CACHE_ENTRIES", 3)
    callers = [str(IPv4Address(ANN) + number) for number in range(4)]
    for each in [*callers, *reversed(callers)]:
        assert get(each) == (200, pod_at(each))
    assert lookup.asked == [*callers, ANN]


@pytest.mark.parametrize(
    ("answer", "cause"),
    [
        ((302, b""), "it has answered 302"),
        ((400, b""), "it has answered 400"),
        ((429, b""), "it has answered 429 Too Many Requests"),
        ((None, b""), "RemoteDisconnected"),
        ((200, b"<html>"), "its answer is invalid"),
        ((200, b"[]"), "its answer is invalid"),
        ((200, b"{}"), "its answer is invalid"),
        ((200, answer_about(BOB)), "its answer is invalid"),
        ((200, answer_about(ANN, namespace=None)), "its answer is invalid"),
        ((200, answer_without_storage_key(ANN)), "its answer is invalid"),
        ((200, answer_about(ANN, storageKey="")), "its answer is invalid"),
    ],
    ids=str,
)
def test_a_bad_answer_fails_closed(get, lookup, caplog, answer, cause):
    lookup.answers[ANN] = answer
    assert get(ANN) == (503, None)
    [line] = caplog.messages
    assert line.startswith(f"look up caller {ANN} at {lookup.url}: {cause}")


def test_a_missing_lookup_fails_closed_and_does_not_flood_the_log(make, caplog, monkeypatch):
    monkeypatch.setattr(caller_middleware, "monotonic", lambda: 100.0)
    with reserved_port() as port:
        get = make(f"http://127.0.0.1:{port}")
        assert {get(ANN) for _ in range(30)} == {(503, None)}
    assert len(caplog.messages) == 10
    assert "ConnectionRefusedError" in caplog.messages[0]


def test_a_resolver_that_hangs_fails_closed_and_is_tried_again(get, lookup, caplog, monkeypatch):
    real = socket.getaddrinfo

    def hang(*args):
        lookup.released.wait(WAIT_TIMEOUT_S)
        raise socket.gaierror

    monkeypatch.setattr(socket, "getaddrinfo", hang)
    monkeypatch.setattr(caller_middleware, "TIMEOUT_S", 0.05)
    assert get(ANN) == (503, None)
    assert "no answer in 0.05 s" in caplog.text
    monkeypatch.setattr(socket, "getaddrinfo", real)
    monkeypatch.setattr(caller_middleware, "TIMEOUT_S", WAIT_TIMEOUT_S)
    assert wait_until(lambda: get(ANN)[1]) == pod_at(ANN)


async def test_requests_share_a_slow_lookup_which_delays_no_other_caller(lookup):
    app = AsgiCallerMiddleware(plain_asgi, lookup=lookup.url)
    lookup.hold(ANN)
    state = {"pool": 1}
    first, *others = [asyncio.create_task(call_asgi(app, ANN, state=state)) for _ in range(20)]
    await until(lambda: lookup.asked)
    first.cancel()
    assert await call_asgi(app, BOB, state=state) == (200, pod_at(BOB))
    assert not any(each.done() for each in others)
    lookup.released.set()
    assert await asyncio.gather(*others) == [(200, pod_at(ANN))] * 19
    assert lookup.asked == [ANN, BOB]
    assert state == {"pool": 1}


async def test_a_websocket_is_closed_if_its_server_cannot_send_a_503(lookup):
    lookup.answers[ANN] = (500, b"")
    received = asyncio.Queue()
    received.put_nowait({"type": "websocket.connect"})
    sent = asyncio.Queue()
    app = AsgiCallerMiddleware(plain_asgi, lookup=lookup.url)
    await app({"type": "websocket", "client": (ANN, 1), "headers": []}, received.get, sent.put)
    assert sent.get_nowait() == {"type": "websocket.close"}
    assert sent.empty()


@pytest.mark.parametrize("url", ["caller-lookup.juneau", "https://lookup", "http://", "http://lookup/v1"])
def test_a_bad_url_is_refused_at_once(make, url):
    with pytest.raises(ValueError, match="is not a URL of the form http://HOST"):
        make(url)


async def test_an_application_keeps_its_own_state_named_vpc(lookup):
    states = []

    async def app(scope, receive, send):
        states.append(scope["state"])

    scope = {"type": "http", "client": (ANN, 1), "headers": [], "state": {"vpc": "own"}}
    await AsgiCallerMiddleware(app, lookup=lookup.url)(scope, None, None)
    assert states == [{"pod": pod_at(ANN), "vpc": "own", "storage_key": "key-of-blue"}]


# TCP handlers


def handler_of_the_guide():
    names = {"__name__": "guide"}
    exec(block("docs/services/existing-servers.md", "handler", "python"), names)
    return names["handle"]


def read_from(address, source=None):
    with socket.create_connection(address, WAIT_TIMEOUT_S, source) as sock, sock.makefile() as file:
        return file.read()


@pytest.fixture(params=[asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def call_handler(request, lookup, monkeypatch):
    monkeypatch.setattr(caller_middleware, "SPACE", LOOPBACK_SPACE)

    async def call(handle, source):
        async with await asyncio.start_server(with_caller(handle, lookup=lookup.url), "127.0.0.1") as server:
            return await asyncio.to_thread(read_from, server.sockets[0].getsockname(), (source, 0))

    return lambda handle, source: request.param(call(handle, source))


def test_a_handler_gets_the_pod_and_its_vpc_or_is_not_called(call_handler, lookup):
    handle = handler_of_the_guide().__wrapped__
    assert call_handler(handle, "127.64.8.1") == "hello pod-127.64.8.1 of Vpc blue\n"
    assert call_handler(handle, "127.0.0.1") == ""

    lookup.answers["127.64.8.2"] = (500, b"")
    with pytest.raises(ConnectionResetError):
        call_handler(handle, "127.64.8.2")


def test_a_handler_gets_the_storage_key_or_fails(call_handler, lookup):
    async def handle(reader, writer):
        writer.write(str(writer.get_extra_info("storage_key")).encode())

    lookup.answers["127.64.8.2"] = (200, answer_without_storage_key("127.64.8.2"))
    assert call_handler(handle, "127.64.8.1") == "key-of-blue"
    with pytest.raises(ConnectionResetError):
        call_handler(handle, "127.64.8.2")


def test_a_handler_that_raises_resets_its_connection(call_handler):
    async def handle(reader, writer):
        writer.write(b"half an answer")
        raise RuntimeError("broken")

    with pytest.raises(ConnectionResetError):
        call_handler(handle, "127.64.8.1")


# Under a worker


def test_a_wrapped_handler_runs_as_a_service():
    with ServiceNetwork(load_service(handler_of_the_guide(), tcp_ports=(7000,))) as net:
        pod = net.pod("green", name="till")
        assert net.run(asyncio.to_thread(read_from, ("handle", 7000)), on=pod) == "hello till of Vpc green\n"


@pytest.mark.parametrize(
    "app", [AsgiCallerMiddleware(plain_asgi), WsgiCallerMiddleware(plain_wsgi)], ids=["asgi", "wsgi"]
)
def test_under_a_worker_it_changes_nothing(app, caplog):
    def ask():
        with closing(HTTPConnection("app", 8000)) as connection:
            connection.request("GET", "/", headers={"X-Forwarded-For": ANN})
            response = connection.getresponse()
            return outcome(response.status, response.read())

    with ServiceNetwork(app) as net:
        pod = net.pod("blue", name="till", namespace="shop", labels={"app": "till"})
        assert net.run(asyncio.to_thread(ask), on=pod) == (200, net.identities[pod])
        unknown = net.pod("green")
        net.identities[unknown] = None
        assert net.run(asyncio.to_thread(ask), on=unknown) == (200, None)
    assert "share" not in caplog.text
