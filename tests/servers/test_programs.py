"""What the loader makes of applications, factories and functions, and what it says if one cannot run."""

import asyncio
import inspect
import logging
import os
import signal
import socket
import socketserver
import sqlite3
import subprocess
import sys
import time
from contextlib import asynccontextmanager, closing, suppress

import pytest
import uvicorn
from fastapi import FastAPI, Request

from juneau.services import LoadError, VirtualService, load_service
from juneau.services.framework import CannotRun
from juneau.testing.fuzz import replay
from juneau.testing.services import ServiceDefect, ServiceNetwork
from juneau.worker import load
from juneau.worker.members import claim_of
from tests.servers import plain_servers
from tests.servers.server_table import HERE, get, reference


def counts(net, name, port=8000):
    """Return what the second request of a Pod in each of two VPCs gets."""
    pods = net.pod("blue"), net.pod("green")
    return [net.run(asyncio.to_thread(get, name, port), on=pod)[1][1] for pod in pods]


def test_a_factory_is_called_once_for_each_vpc(caplog):
    calls = []

    def create_app():
        calls.append(1)
        return plain_servers.fastapi_factory()

    with ServiceNetwork(create_app) as net:
        assert counts(net, "create_app") == ["2", "2"]
    assert len(calls) == 2
    assert "share" not in caplog.text


SHARED = plain_servers.fastapi_factory()


def run_shared():
    uvicorn.run(SHARED, log_config=None)


@pytest.mark.parametrize(("given", "name"), [(run_shared, "run_shared"), (lambda: SHARED, "app")])
def test_one_application_in_several_vpcs_gets_a_warning(given, name, caplog):
    with ServiceNetwork(given) as net:
        counts(net, name)
    [warning] = [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]
    assert warning.startswith(f"{name}: VPCs blue and green share one application object")


@pytest.mark.parametrize("how", ["factory", "uvicorn.run"])
def test_each_vpc_has_a_whole_lifespan(how):
    events = []

    @asynccontextmanager
    async def lifespan(app):
        events.append("start")
        yield
        events.append("stop")

    def factory():
        return FastAPI(lifespan=lifespan)

    def main():
        try:
            uvicorn.run(factory(), log_config=None)
        finally:
            events.append("main has ended")

    handlers = signal.getsignal(signal.SIGINT), asyncio.run, asyncio.new_event_loop
    with ServiceNetwork(factory if how == "factory" else main) as net:
        net.vpc("blue")
        net.vpc("green")
        assert events == ["start"] * 2

    at_shutdown = sorted(events[2:])
    if how == "factory":
        assert at_shutdown == ["stop", "stop"]
    else:
        assert at_shutdown == ["main has ended", "main has ended", "stop", "stop"]
    assert (signal.getsignal(signal.SIGINT), asyncio.run, asyncio.new_event_loop) == handlers


def test_a_lambda_may_run_a_server_or_return_a_service():
    class Hello(VirtualService):
        async def serve(self, vpc):
            await asyncio.start_server(plain_servers.echo, port=7)

    with ServiceNetwork(
        lambda: uvicorn.run(plain_servers.fastapi_factory(), log_config=None), lambda: Hello()
    ) as net:
        assert counts(net, "app") == ["2", "2"]
        assert "hello" in net._services_known


def grpc_aio():
    import grpc

    async def serve():
        server = grpc.aio.server()
        server.add_insecure_port("127.0.0.1:50051")
        await server.start()

    asyncio.run(serve())


def blocking_accept():
    with socket.create_server(("127.0.0.1", 7000)) as sock:
        sock.accept()


async def in_a_thread():
    await asyncio.to_thread(blocking_accept)


def flask_run():
    plain_servers.flask_factory().run()


def uvicorn_workers():
    uvicorn.run("tests.servers.plain_servers:asgi", workers=2, log_config=None)


def own_loop():
    with closing(asyncio.SelectorEventLoop()) as loop:
        loop.run_forever()


def socket_server():
    with socketserver.UDPServer(("127.0.0.1", 7000), None) as server:
        server.serve_forever()


@pytest.mark.filterwarnings("ignore:.* uses blocking sockets")
@pytest.mark.parametrize(
    ("main", "message"),
    [
        (blocking_accept, "blocking sockets"),
        (in_a_thread, "a server in a thread uses blocking sockets"),
        (flask_run, "name an ASGI or WSGI application"),
        (socket_server, "socketserver uses blocking sockets"),
        (uvicorn_workers, "omit `reload` and `workers`"),
        (own_loop, "call asyncio.run"),
    ],
)
def test_what_cannot_run_says_why_at_once(main, message):
    with ServiceNetwork(main) as net, pytest.raises(CannotRun, match=message) as raised:
        net.vpc("blue")
    assert "run it as a DaemonSet" in str(raised.value)
    assert net.now < 1


def serve(*arguments, cwd=HERE, **variables):
    command = [sys.executable, "-m", "juneau", "serve", "--local", "--local-port=0", *arguments]
    return subprocess.run(
        command, cwd=cwd, env=os.environ | variables, capture_output=True, text=True, timeout=200
    )


def test_a_server_that_is_known_to_block_is_refused_although_the_function_imports_it(tmp_path):
    (tmp_path / "a.py").write_text(
        "def main():\n from gevent.server import StreamServer as S\n S(('127.0.0.1', 0), print).start()"
    )
    done = serve("a.py:main", cwd=tmp_path, XDG_STATE_HOME=str(tmp_path))
    assert (done.returncode, "gevent has an event loop of its own" in done.stderr) == (2, True), done.stderr


def test_a_function_that_blocks_for_good_ends_with_an_error(tmp_path):
    script = "import __main__, time\n__main__._START_S = 1\ndef main():\n while True: time.sleep(1)"
    (tmp_path / "a.py").write_text(script)
    done = serve("a.py:main", cwd=tmp_path, XDG_STATE_HOME=str(tmp_path))
    assert (done.returncode, "has not started in 1 s" in done.stderr) == (2, True), done.stderr


def test_a_file_may_name_its_package_in_a_string_as_in_django(tmp_path):
    (package := tmp_path / "shop").mkdir()
    (package / "__init__.py").touch()
    (package / "settings.py").write_text(inspect.getsource(plain_servers.asgi))
    (package / "asgi.py").write_text("app = __import__('importlib').import_module('shop.settings').asgi")
    client = "--exec=curl -s --noproxy '*' 127.0.0.1:$JUNEAU_PORT"
    done = serve("shop/asgi.py:app", client, cwd=tmp_path, XDG_STATE_HOME=str(tmp_path))
    assert done.stdout == "hello", done.stderr


def test_grpcio_is_refused_in_one_line(tmp_path):
    (tmp_path / "server.py").write_text("import asyncio\n" + inspect.getsource(grpc_aio))
    done = serve("server:grpc_aio", cwd=tmp_path, XDG_STATE_HOME=str(tmp_path))
    assert done.returncode == 2
    [line] = done.stderr.splitlines()
    assert "grpcio has its sockets in C, where a service cannot listen (use grpclib, or " in line
    assert line.endswith("run it as a DaemonSet, see docs/services/existing-servers.md)")


@pytest.mark.parametrize("name", ["app.main:app", "app/main.py:app"])
def test_a_package_of_the_working_directory(name, tmp_path):
    done = serve(
        name, "--exec", "curl -s 127.0.0.1:$JUNEAU_PORT", cwd=HERE / "layout", XDG_STATE_HOME=str(tmp_path)
    )
    assert (done.returncode, done.stdout) == (0, '"found"')
    assert [path for path in tmp_path.rglob("*") if not any(path.iterdir())] == [tmp_path / "juneau/local"]


@pytest.mark.parametrize(
    ("target", "options", "message"),
    [
        (plain_servers.asyncio_run, {"tcp_ports": (1,)}, r"it opens its own ports \(omit --tcp\)"),
        (plain_servers.serve_echo, {"udp_ports": (1,)}, "takes no --udp"),
        (plain_servers.asgi, {"tcp_ports": (1, 2)}, "an ASGI application takes no --udp, and at most one"),
        (lambda request: None, {"tcp_ports": (1,)}, r"it takes \(request\), but a handler takes"),
        (VirtualService, {"name": "x"}, "defines its own name"),
    ],
)
def test_no_option_is_ignored(target, options, message):
    with pytest.raises(LoadError, match=message):
        load_service(target, **options)


def test_an_offset_applies_to_a_class_too():
    assert claim_of(load_service(f"{HERE}/../../examples/hello.py:Hello", offset=9)).offset == 9


def test_a_function_that_opens_nothing_fails_at_once():
    with ServiceNetwork(lambda: 3) as net, pytest.raises(ServiceDefect, match="ended without an open server"):
        net.vpc("blue")


def test_an_entry_point_may_name_a_factory():
    named = load.ServiceReference(reference("fastapi_factory"), entry_point="shop")
    [service] = load.load_package(load.ServicePackage("shop", (named,)))
    with ServiceNetwork(service) as net:
        assert (service.offset, counts(net, "shop")) == (None, ["2", "2"])


@pytest.mark.parametrize(
    "name", ["sqlite_cache", "aiohttp_async_factory", "aiohttp_app", "flask_app", "uvicorn_run"]
)
def test_the_fuzzer_takes_them_too(name):
    replay(reference(name), session=b"GET / HTTP/1.0\r\n\r\n", check=_is_ok)


def _is_ok(conversation):
    assert b" 200 OK" in conversation.received


# State


class Cache(VirtualService):
    tcp_ports = (80,)

    async def handle_tcp(self, reader, writer):
        with closing(sqlite3.connect(self.state_dir / "cache.db")) as db, db:
            db.execute("create table if not exists visits (n)")
            writer.write(b"%d" % db.execute("insert into visits values (1)").lastrowid)


async def visit():
    reader, writer = await asyncio.open_connection("cache", 80)
    with closing(writer):
        return int(await reader.read())


def test_state_survives_a_crash_of_the_node_and_ends_with_the_network(monkeypatch):
    monkeypatch.delenv("JUNEAU_SERVICE_STATE", raising=False)
    with ServiceNetwork(Cache) as net:
        assert net.run(visit(), on=(pod := net.pod("blue"))) == 1
        net.node.crash()
        net.node.restart()
        assert net.run(visit(), on=pod) == 2
    assert not net.state_dir.exists()
    with pytest.raises(RuntimeError, match="cache has no state directory"):
        _ = Cache().state_dir


def test_networks_may_close_in_the_order_in_which_they_were_opened(monkeypatch):
    monkeypatch.setenv("JUNEAU_SERVICE_STATE", "/outside")
    first = ServiceNetwork(Cache)
    with ServiceNetwork(Cache) as second:
        first.close()
        assert second.run(visit(), on=second.pod("blue")) == 1
        assert (second.state_dir / "cache.db").exists()
    assert os.environ["JUNEAU_SERVICE_STATE"] == "/outside"


def test_a_test_may_keep_the_state(tmp_path):
    for number in (1, 2):
        with ServiceNetwork(Cache, state_dir=tmp_path) as net:
            assert net.run(visit(), on=net.pod("blue")) == number


def test_an_application_without_a_class_has_one_lifespan_for_the_worker():
    events = []

    @asynccontextmanager
    async def lifespan(app):
        events.append("start")
        yield
        events.append("stop")

    app = FastAPI(lifespan=lifespan)

    @app.get("/{path:path}")
    async def vpc_of(request: Request):
        return request.state.service.vpc.name

    with ServiceNetwork(load_service(app, name="shop", tcp_ports=(80,))) as net:
        assert counts(net, "shop", 80) == ['"blue"', '"green"']
        net.delete_vpc("blue")
        assert events == ["start"]
        net.node.crash()
        net.node.restart()
        assert net.run(asyncio.to_thread(get, "shop", 80), on=net.pod("green"))[1][1] == '"green"'
        assert events.count("start") == 2


FORBIDDEN = """
import os, socket, sqlite3, time, pathlib

async def handle(reader, writer):
    count = pathlib.Path(os.environ["JUNEAU_SERVICE_STATE"], "count")
    count.write_text((count.read_text() if count.exists() else "") + "+")
    writer.write(count.read_bytes())
    if os.environ.get("MISBEHAVE"):
        sqlite3.connect("cache.db").close()
        open(os.environ["MISBEHAVE"]).close()
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.connect(("127.0.0.1", 9))
        time.sleep(5)
"""
ASK = "curl -s telnet://127.0.0.1:$JUNEAU_PORT </dev/null"


def test_local_state_lasts_and_what_a_worker_forbids_gets_a_warning(tmp_path):
    (tmp_path / "app.py").write_text(FORBIDDEN)
    run = lambda **more: serve(  # noqa: E731
        "app.py:handle", "--tcp=80", "--exec", ASK, cwd=tmp_path, XDG_STATE_HOME=str(tmp_path), **more
    )
    first, second = run(), run(MISBEHAVE="/etc/shells")
    assert (first.stdout, second.stdout) == ("+", "++")
    assert "cannot" not in first.stderr
    warnings = [
        line.partition("a service cannot ")[2].partition(" (")[0] for line in second.stderr.splitlines()
    ]
    assert [*filter(None, warnings)] == [
        f"write {tmp_path}/cache.db",
        "read /etc/shells",
        "reach 127.0.0.1 port 9",
        f"block the event loop, as in {tmp_path}/app.py, line 13",
    ]


LASTING_THREAD = """
import asyncio, threading, time
from juneau.services import VpcService

class Slow(VpcService):
    tcp_ports = (80,)

    async def handle_tcp(self, reader, writer):
        pass

    async def stop(self):
        threading.Thread(target=time.sleep, args=(60,)).start()
        await asyncio.sleep(1.5)
"""


def test_waiting_for_a_thread_at_exit_is_no_blocked_event_loop(tmp_path):
    (tmp_path / "app.py").write_text(LASTING_THREAD)
    done = serve("app.py:Slow", "--exec", "true", cwd=tmp_path, XDG_STATE_HOME=str(tmp_path))
    assert done.returncode == 0
    assert "cannot block" not in done.stderr


def wsgi_exchange(view, request):
    """Send a request and leave. Return the first bytes of the response."""
    from flask import Flask

    app = Flask(__name__)
    app.post("/")(view)

    async def client():
        reader, writer = await asyncio.open_connection("web", 8000)
        writer.write(b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n" + request)
        await asyncio.sleep(5)
        writer.write_eof()
        response = await reader.read(1000)
        writer.close()
        await asyncio.sleep(5)
        return response

    with ServiceNetwork(load_service(app, name="web")) as net:
        return net.run(client(), on=net.pod("blue"))


@pytest.mark.parametrize(("end", "bodies"), [(b"0\r\n\r\n", [b"hello"]), (b"", [])])
def test_a_wsgi_application_gets_a_chunked_request_whole_or_an_error(end, bodies):
    from flask import request

    seen = []

    def view():
        with suppress(ConnectionResetError):
            seen.append(request.get_data())
        return "ok"

    wsgi_exchange(view, b"5\r\nhello\r\n" + end)
    assert seen == bodies


def test_an_endless_wsgi_response_ends_when_its_client_has_left():
    ended = []

    def events():
        try:
            while True:
                yield "data: x\n\n"
                time.sleep(1)
        finally:
            ended.append(True)

    assert b"data: x" in wsgi_exchange(lambda: events(), b"0\r\n\r\n")
    assert ended


def test_a_library_can_list_the_members_of_a_service_without_a_state_directory(monkeypatch):
    monkeypatch.delenv("JUNEAU_SERVICE_STATE", raising=False)

    class Mail(VirtualService):
        pass

    assert "state_dir" not in dict(inspect.getmembers(Mail()))


DJANGO_WITH_AN_OUTAGE = """
import asyncio
from urllib.request import urlopen
from django.apps import AppConfig
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
from juneau.services import load_service
from juneau.testing.services import ServiceNetwork

outages = [ConnectionError()]
urlpatterns = [path("", lambda request: HttpResponse("ok"))]
settings.configure(INSTALLED_APPS=["__main__.Shop"], ROOT_URLCONF="__main__", ALLOWED_HOSTS=["*"])

class Shop(AppConfig):
    name = "json"
    def ready(self):
        if outages:
            raise outages.pop()

with ServiceNetwork(load_service(get_wsgi_application, name="shop"), may_raise=ConnectionError) as net:
    pod = net.pod("blue")
    net.run(asyncio.sleep(1))
    print(net.run(asyncio.to_thread(lambda: urlopen("http://shop:8000").read()), on=pod), outages)
"""


def test_django_starts_after_its_setup_has_failed_once():
    done = subprocess.run([sys.executable, "-c", DJANGO_WITH_AN_OUTAGE], capture_output=True, text=True)
    assert done.stdout == "b'ok' []\n", done.stderr
