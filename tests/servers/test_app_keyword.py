"""`class Shop(VpcService, app=app)`: one application for the worker, and an object for each VPC."""

import asyncio
import gc
import logging
import ssl
import threading
import time
import weakref
from contextlib import asynccontextmanager
from types import SimpleNamespace

import aiohttp
import flask
import pytest
from aiohttp import web
from fastapi import BackgroundTasks, FastAPI, Request, WebSocket
from fastapi.responses import PlainTextResponse

from juneau.services import Listener, Protocol, VpcService, get_readiness, load_service, pod_of, shared
from juneau.services.framework import CannotRun
from juneau.testing.fuzz import check_tenants
from juneau.testing.services import ServiceNetwork


class Counting(VpcService):
    tcp_ports = (8000,)

    async def start(self):
        self.count = 0

    def answer(self, state, pod):
        assert (state["vpc"], state["storage_key"], state["pod"]) == (
            self.vpc.name,
            self.vpc.storage_key,
            pod,
        )
        self.count += 1
        return f"{self.vpc.name} {pod.name} {self.count}"


def asgi_app(events):
    @asynccontextmanager
    async def lifespan(app):
        events.append("startup")
        yield {"pool": "open"}
        events.append("shutdown")

    app = FastAPI(lifespan=lifespan, default_response_class=PlainTextResponse)

    @app.get("/")
    async def index(request: Request, sleep: int = 0):
        assert request.state.pool == "open"
        try:
            await asyncio.sleep(sleep)
        except asyncio.CancelledError:
            events.append("cancelled")
            raise
        return request.state.service.answer(request.scope["state"], pod_of(request))

    @app.websocket("/ws")
    async def socket(socket: WebSocket):
        await socket.accept()
        await socket.send_text(socket.state.service.answer(socket.scope["state"], pod_of(socket)))
        await socket.receive()

    return app


def wsgi_app(events):
    app = flask.Flask(__name__)

    @app.get("/")
    def index():
        events.append(threading.current_thread())
        time.sleep(int(flask.request.args.get("sleep", 0)))
        state = flask.request.environ["asgi.scope"]["state"]
        return state["service"].answer(state, pod_of(flask.request))

    return app


def aiohttp_app(events):
    async def lifespan(app):
        events.append("startup")
        yield
        events.append("shutdown")

    async def index(request):
        try:
            await asyncio.sleep(int(request.query.get("sleep", 0)))
        except asyncio.CancelledError:
            events.append("cancelled")
            raise
        return web.Response(text=request["service"].answer(request, request["pod"]))

    async def socket(request):
        response = web.WebSocketResponse()
        await response.prepare(request)
        await response.send_str(request["service"].answer(request, pod_of(request)))
        await response.receive()
        return response

    app = web.Application()
    app.cleanup_ctx.append(lifespan)
    app.add_routes([web.get("/", index), web.get("/ws", socket)])
    return app


each_interface = pytest.mark.parametrize("create", [asgi_app, wsgi_app, aiohttp_app])
each_async_interface = pytest.mark.parametrize("create", [asgi_app, aiohttp_app])


def shop_of(app):
    class Shop(Counting, app=app):
        pass

    return Shop


async def get(path="/", origin="http://shop:8000"):
    async with aiohttp.ClientSession() as session, session.get(origin + path, ssl=False) as response:
        assert "Date" in response.headers
        return await response.text()


@each_interface
def test_each_request_has_the_object_of_its_vpc_and_its_pod(create, caplog):
    caplog.set_level(logging.INFO)
    with ServiceNetwork(shop_of(create([]))) as net:
        ann = net.pod("blue", name="ann")
        bob = net.pod("green", name="bob")
        assert [net.run(get(), on=pod) for pod in (ann, bob, ann)] == [
            "blue ann 1",
            "green bob 1",
            "blue ann 2",
        ]

        net.delete_vpc("blue")
        assert net.run(get(), on=net.pod("blue", name="eve")) == "blue eve 1"

    access_lines = [line for line in caplog.messages if "GET /" in line]
    assert [line.split()[-1] for line in access_lines] == ["vpc=blue", "vpc=green", "vpc=blue", "vpc=blue"]
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


@each_async_interface
def test_the_lifespan_lasts_from_the_first_vpc_to_the_end_of_the_worker(create):
    events = []

    class Shop(Counting, app=create(events)):
        @shared
        async def member(self):
            events.append("open")
            yield
            events.append("close")

        async def stop(self):
            events.append(f"stop {self.vpc.name}")

    with ServiceNetwork(Shop) as net:
        assert events == []
        net.vpc("blue")
        net.delete_vpc("blue")
        net.run(asyncio.sleep(60))
        assert net.run(get(), on=net.pod("green", name="bob")) == "green bob 1"
    assert events == ["open", "startup", "stop blue", "stop green", "shutdown", "close"]


@each_async_interface
def test_two_classes_with_one_application_get_a_shutdown_for_each_startup(create, caplog):
    events = []

    class Shop(Counting, app=create(events)):
        offset = 5

    class Outlet(Shop):
        offset = 6

    with ServiceNetwork(Shop, Outlet) as net:
        ann = net.pod("blue", name="ann")
        assert net.run(get(), on=ann) == "blue ann 1"
        assert net.run(get(origin="http://outlet:8000"), on=ann) == "blue ann 1"
    assert events == ["startup", "startup", "shutdown", "shutdown"]
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


@each_interface
def test_one_object_serves_many_tests_and_nodes_and_a_crashed_node(create):
    shop = shop_of(create([]))
    for _ in range(2):
        with ServiceNetwork(shop) as net:
            ann = net.pod("blue", name="ann")
            bob = net.pod("blue", name="bob", node="two")
            assert net.run(get(), on=ann) == "blue ann 1"

            net.node.crash()
            net.node.restart()
            assert net.run(get(), on=ann) == "blue ann 1"
            assert net.run(get(), on=bob) == "blue bob 1"


def test_an_application_that_cannot_start_twice_needs_a_function():
    def create():
        starts = [1]

        @asynccontextmanager
        async def lifespan(app):
            starts.pop()
            yield

        return FastAPI(lifespan=lifespan)

    def run(shop):
        with ServiceNetwork(shop) as net:
            net.vpc("blue")
            assert "Not Found" in net.run(get(), on=net.pod("green"))

    of_function = shop_of(create)
    run(of_function)
    run(of_function)

    of_object = shop_of(create())
    run(of_object)
    with pytest.raises(CannotRun, match=r"IndexError.*give `app` a function"):
        run(of_object)


def test_an_aiohttp_application_that_cannot_start_twice_gets_the_same_advice():
    starts = [1]

    async def start(app):
        starts.pop()

    app = web.Application()
    app.on_startup.append(start)
    shop = shop_of(app)
    with ServiceNetwork(shop) as net:
        net.vpc("blue")
    with pytest.raises(CannotRun, match=r"IndexError.*give `app` a function"), ServiceNetwork(shop) as net:
        net.vpc("blue")


@pytest.mark.parametrize("key", ["pod", "vpc", "storage_key"])
def test_a_lifespan_may_not_yield_what_identifies_the_caller(key):
    @asynccontextmanager
    async def lifespan(app):
        yield {key: "mine"}

    shop = shop_of(FastAPI(lifespan=lifespan))
    with pytest.raises(CannotRun, match=f"the lifespan yields '{key}'"), ServiceNetwork(shop) as net:
        net.vpc("blue")


def test_a_failed_startup_is_tried_again():
    failures = [ConnectionRefusedError(), ConnectionRefusedError()]

    @asynccontextmanager
    async def lifespan(app):
        if failures:
            raise failures.pop()
        yield

    with ServiceNetwork(shop_of(FastAPI(lifespan=lifespan)), may_raise=ConnectionRefusedError) as net:
        blue = net.pod("blue")
        net.run(asyncio.sleep(30))
        assert "Not Found" in net.run(get(), on=blue)


def test_a_vpc_that_is_deleted_while_the_startup_fails_leaves_no_error():
    failures = [ConnectionRefusedError(), ConnectionRefusedError()]

    def create():
        if failures:
            raise failures.pop()
        return FastAPI()

    with ServiceNetwork(shop_of(create), may_raise=ConnectionRefusedError) as net:
        net.pod("blue")
        net.delete_vpc("blue")
        net.run(asyncio.sleep(30))
        green = net.pod("green")
        assert "Not Found" in net.run(get(), on=green)


def test_a_failed_start_is_not_tried_again_for_a_deleted_vpc():
    attempts = []

    class Shop(VpcService, app=FastAPI()):
        async def start(self):
            attempts.append(self.vpc.name)
            raise ConnectionRefusedError

    with ServiceNetwork(Shop, may_raise=ConnectionRefusedError) as net:
        net.pod("blue")
        net.delete_vpc("blue")
        net.run(asyncio.sleep(60))
    assert attempts == ["blue"]


@pytest.mark.parametrize("hangs", [False, True])
def test_a_failed_startup_of_aiohttp_exits_each_cleanup_context_once(hangs):
    open_pools = []
    failures = [ConnectionRefusedError(), ConnectionRefusedError()]

    class Pool:
        def __init__(self, app):
            self.app = app

        async def __aenter__(self):
            open_pools.append(self.app)

        async def __aexit__(self, *error):
            exits.append(self)
            open_pools.remove(self.app)

    async def connect(app):
        if failures:
            error = failures.pop()
            await asyncio.sleep(100 if hangs else 0)
            raise error

    exits = []
    app, api, admin = apps = [web.Application() for _ in range(3)]
    for each in apps:
        each.cleanup_ctx.append(Pool)
    api.add_subapp("/admin", admin)
    app.add_subapp("/api", api)
    app.on_startup.append(connect)

    class Shop(VpcService, app=app, start_timeout_s=5):
        pass

    with ServiceNetwork(Shop, may_raise=OSError) as net:
        net.pod("blue")
        net.run(asyncio.sleep(60))
        assert open_pools == apps
    assert len(exits) == len(set(exits)) == 9


@each_interface
def test_tls_and_websockets(create, server_cert, caplog):
    class Shop(Counting, app=create([])):
        def listeners(self):
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(server_cert)
            return Listener(Protocol.TCP, 80), Listener(Protocol.TCP, 443, ssl=context)

    async def first_message(url):
        async with aiohttp.ClientSession() as session, session.ws_connect(url, ssl=False) as socket:
            return await socket.receive_str()

    with ServiceNetwork(Shop) as net:
        ann = net.pod("blue", name="ann")
        assert net.run(get(origin="https://shop"), on=ann) == "blue ann 1"
        assert net.run(get(origin="http://shop"), on=ann) == "blue ann 2"
        if create is not wsgi_app:
            assert net.run(first_message("ws://shop/ws"), on=ann) == "blue ann 3"
            assert net.run(first_message("wss://shop/ws"), on=net.pod("green", name="bob")) == "green bob 1"
    assert caplog.messages == []


@pytest.mark.parametrize(("create", "port"), [(asgi_app, 8000), (aiohttp_app, 8080)])
def test_beside_a_handler_it_has_the_default_port(create, port):
    class Shop(Counting, app=create([])):
        tcp_ports = (7000,)

        async def handle_tcp(self, reader, writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.0 200 OK\r\nDate: none\r\n\r\nhandler %d" % self.count)

    with ServiceNetwork(Shop) as net:
        ann = net.pod("blue", name="ann")
        assert net.run(get(origin=f"http://shop:{port}"), on=ann) == "blue ann 1"
        assert net.run(get(origin="http://shop:7000"), on=ann) == "handler 1"


@each_interface
def test_an_open_request_finishes_before_stop(create):
    counts_at_stop = []

    class Shop(Counting, app=create([])):
        def applies_to(self, subnet, vpc):
            return is_enabled

        async def stop(self):
            counts_at_stop.append(self.count)

    async def disable_during_request():
        nonlocal is_enabled
        request = asyncio.create_task(get("/?sleep=2"))
        await asyncio.sleep(1)
        is_enabled = False
        net.put(net.view.vpcs["blue"])
        return await request

    is_enabled = True
    with ServiceNetwork(load_service(Shop)) as net:
        assert net.run(disable_during_request(), on=net.pod("blue", name="ann")) == "blue ann 1"
    assert counts_at_stop == [1]


@each_async_interface
def test_a_deleted_vpc_loses_its_requests_and_its_object(create, caplog):
    caplog.set_level(logging.CRITICAL)  # a captured traceback would keep the object
    events = []
    objects = weakref.WeakSet()

    class Shop(Counting, app=create(events)):
        async def stop(self):
            objects.add(self)
            events.append("stop")

    with ServiceNetwork(Shop) as net:
        with pytest.raises(TimeoutError):
            net.run(asyncio.wait_for(get("/?sleep=9999"), 1), on=net.pod("blue"))
        net.delete_vpc("blue")
        net.run(asyncio.sleep(60))

        assert events == ["startup", "cancelled", "stop"]
        gc.collect()
        assert len(objects) == 0


class Client:
    """Like a library's client, it connects and starts a task at its first use."""

    task = None

    async def use(self):
        if self.task is None:
            self.reader, self.writer = await asyncio.open_connection("database", 5432)
            self.task = asyncio.create_task(self.receive())

    async def receive(self):
        await self.reader.read()


GLOBAL_CLIENTS = {}


def test_what_the_application_uses_outlives_the_vpc_that_has_opened_it(monkeypatch):
    monkeypatch.setitem(GLOBAL_CLIENTS, "request", Client())
    monkeypatch.setitem(GLOBAL_CLIENTS, "start", Client())
    app = FastAPI()
    events = []

    class Shop(VpcService, app=app):
        async def start(self):
            await GLOBAL_CLIENTS["start"].use()
            self.own_client = Client()
            await self.own_client.use()

        async def refresh(self):
            try:
                await asyncio.Event().wait()
            finally:
                events.append("refresh has ended")

    @app.get("/")
    async def index(request: Request):
        await GLOBAL_CLIENTS["request"].use()
        request.state.service.task = asyncio.create_task(request.state.service.refresh())

    async def note_close(reader, writer):
        await reader.read()
        events.append("a connection has ended")
        writer.close()

    with ServiceNetwork(Shop) as net:
        net.run(asyncio.start_server(note_close, port=5432), on=net.host("database"))
        assert net.run(get(), on=net.pod("blue")) == "null"
        net.delete_vpc("blue")
        net.run(asyncio.sleep(60))

        assert events == ["refresh has ended", "a connection has ended"]  # that of `own_client`
        for client in GLOBAL_CLIENTS.values():
            assert not client.task.done()
            assert not client.writer.is_closing()


@pytest.mark.parametrize("has_middleware", [False, True])
def test_work_after_the_response_outlives_the_vpc(has_middleware):
    app = FastAPI()
    events = []
    if has_middleware:  # it runs the route in another task
        app.middleware("http")(lambda request, call_next: call_next(request))

    async def store():
        await asyncio.sleep(10)
        events.append("stored")

    @app.get("/")
    async def accept(tasks: BackgroundTasks):
        tasks.add_task(store)

    with ServiceNetwork(shop_of(app)) as net:
        assert net.run(get(), on=net.pod("blue")) == "null"
        net.delete_vpc("blue")
        net.run(asyncio.sleep(60))
        assert events == ["stored"]


class Scheduler:
    """Like APScheduler, it runs all jobs in the context of whoever has woken it."""

    def wake(self, job):
        self.task = asyncio.create_task(self.run(job))

    async def run(self, job):
        await job


async def in_task_group(step):
    async with asyncio.TaskGroup() as group:
        group.create_task(step)


async def with_timeout(step):
    await asyncio.gather(asyncio.wait_for(step, 30))


async def append_later(events, event):
    await asyncio.sleep(10)
    events.append(event)


@pytest.mark.parametrize("run_step", [asyncio.gather, in_task_group, with_timeout])
def test_a_job_of_the_application_keeps_the_tasks_that_it_waits_for(run_step, monkeypatch):
    monkeypatch.setitem(GLOBAL_CLIENTS, "scheduler", Scheduler())
    events = []

    class Shop(VpcService, app=FastAPI()):
        async def start(self):
            GLOBAL_CLIENTS["scheduler"].wake(run_step(append_later(events, "global job")))
            self.scheduler = Scheduler()
            self.scheduler.wake(run_step(append_later(events, "own job")))
            self.task = asyncio.create_task(append_later(events, "own task"))

    with ServiceNetwork(Shop) as net:
        net.vpc("blue")
        net.run(asyncio.sleep(1))
        net.delete_vpc("blue")
        net.run(asyncio.sleep(60))
        assert events == ["global job"]


def test_pod_of_takes_a_request_like_falcons():
    def app(environ, start_response):
        start_response("200 OK", [])
        return [pod_of(SimpleNamespace(env=environ)).name.encode()]

    with ServiceNetwork(shop_of(app)) as net:
        assert net.run(get(), on=net.pod("blue", name="ann")) == "ann"


def test_sockets_go_to_the_nodes_network_and_readiness_is_for_one_vpc():
    app = FastAPI(default_response_class=PlainTextResponse)

    @app.get("/")
    async def index(request: Request):
        get_readiness().set_not_ready("no prices")
        reader, writer = await asyncio.open_connection(request.client.host, 7)
        answer = await reader.read()
        writer.close()
        return answer

    def say(text):
        def handle(reader, writer):
            writer.write(text)
            writer.close()

        return asyncio.start_server(handle, port=7)

    with ServiceNetwork(shop_of(app)) as net:
        blue = net.pod("blue")
        green = net.pod("green")
        net.run(say(b"the Pod"), on=blue)
        net.run(say(b"the server"), on=net.host("server", blue.ip))

        assert net.run(get(), on=blue) == "the server"
        assert (net.not_ready(blue), net.not_ready(green)) == ({"shop": "no prices"}, {})


def test_wsgi_threads_last_and_serve_all_vpcs():
    threads = []
    with ServiceNetwork(shop_of(wsgi_app(threads))) as net:
        for number in range(5):
            net.run(get(), on=net.pod(f"v{number}"))
            net.delete_vpc(f"v{number}")
            net.run(asyncio.sleep(60))
    assert threads == [threads[0]] * 5


@pytest.mark.parametrize(("size", "share"), [("", 10), ("6", 2)])
def test_slow_wsgi_requests_of_one_vpc_leave_threads_for_another(size, share, monkeypatch):
    monkeypatch.setenv("JUNEAU_WSGI_THREADS", size)
    threads = []

    async def flood():
        slow = [blue.create_task(get("/?sleep=10")) for _ in range(35)]
        await asyncio.sleep(1)
        assert len(threads) == share
        assert await asyncio.wait_for(get(), 1) == "green bob 1"
        assert len(set(await asyncio.gather(*slow))) == 35

    with ServiceNetwork(shop_of(wsgi_app(threads))) as net:
        blue = net.pod("blue")
        net.run(flood(), on=net.pod("green", name="bob"))
    assert len(set(threads)) == share + 1


def test_the_fuzzer_tells_a_global_from_an_attribute():
    app = FastAPI()
    of_all = []

    @app.get("/{place}")
    async def count(place: str, request: Request):
        of_all.append(1)
        request.state.service.count += 1
        return len(of_all) if place == "global" else request.state.service.count

    check_tenants(shop_of(app), session=[b"GET /attribute HTTP/1.1\r\nHost: shop\r\n\r\n"])
    with pytest.raises(AssertionError, match="VPC"):
        check_tenants(shop_of(app), session=[b"GET /global HTTP/1.1\r\nHost: shop\r\n\r\n"])


def test_mistakes_are_named(monkeypatch):
    @asynccontextmanager
    async def lifespan(app):
        yield {"service": "mine"}

    with pytest.raises(TypeError, match="app is 'shop:app', allowed a web application"):
        shop_of("shop:app")
    with pytest.raises(TypeError, match="omit connects_to_pods"):
        type("Shop", (VpcService,), {}, app=FastAPI(), connects_to_pods=True)

    monkeypatch.setenv("JUNEAU_WSGI_THREADS", "0")
    for app, problem in (
        (lambda: None, "`app` gives None"),
        (FastAPI(lifespan=lifespan), "the lifespan yields 'service'"),
        (wsgi_app([]), "JUNEAU_WSGI_THREADS is '0', allowed 1 to 256"),
    ):
        with pytest.raises(CannotRun, match=problem), ServiceNetwork(shop_of(app)) as net:
            net.vpc("blue")
