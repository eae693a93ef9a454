"""The hooks of an application run however its server was started, and one VPC's end breaks no other."""

import asyncio
import subprocess
import sys
from contextlib import asynccontextmanager, closing, suppress

import hypercorn.asyncio
import pytest
import uvicorn
from aiohttp import web
from fastapi import FastAPI
from fastapi.middleware.gzip import GZipMiddleware
from fastapi.responses import PlainTextResponse
from quart import Quart

from juneau.services import load_service
from juneau.testing.services import ServiceNetwork


def answer(events):
    return "closed" if "stop" in events else "open"


def fastapi_app(events):
    @asynccontextmanager
    async def lifespan(app):
        events.append("start")
        try:
            yield
        finally:
            await asyncio.sleep(0.1)
            events.append("stop")

    app = FastAPI(lifespan=lifespan)

    @app.get("/")
    async def index():
        return answer(events)

    return app


def quart_app(events):
    app = Quart(__name__)

    @app.before_serving
    async def start():
        events.append("start")

    @app.after_serving
    async def stop():
        events.append("stop")

    @app.get("/")
    async def index():
        return answer(events)

    return app


def aiohttp_app(events, signal=None):
    async def context(app):
        events.append("start")
        yield
        if signal is None:
            events.append("stop")

    async def stop(app):
        events.append("stop")

    async def index(request):
        return web.Response(text=answer(events))

    app = web.Application()
    app.cleanup_ctx.append(context)
    if signal is not None:
        getattr(app, signal).append(stop)
    app.router.add_get("/", index)
    return app


def aiohttp_on_shutdown(events):
    return aiohttp_app(events, "on_shutdown")


def aiohttp_on_cleanup(events):
    return aiohttp_app(events, "on_cleanup")


def returned(app):
    return app


def in_middleware(app):
    return GZipMiddleware(app)


def uvicorn_run(app):
    uvicorn.run(app, log_config=None)


def uvicorn_serve(app):
    return uvicorn.Server(uvicorn.Config(app, log_config=None)).serve()


def uvicorn_in_asyncio_run(app):
    asyncio.run(uvicorn_serve(app))


async def uvicorn_in_background(app):
    task = asyncio.create_task(uvicorn_serve(app))
    await asyncio.wait([task])


def hypercorn_serve(app):
    return hypercorn.asyncio.serve(app, hypercorn.Config())


def quart_run(app):
    app.run(port=8000, use_reloader=False)


def aiohttp_returned(app):
    return app


def run_app(app):
    web.run_app(app, port=8000, print=None)


async def runner_without_cleanup(app):
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, port=8000).start()


ASGI = returned, in_middleware, uvicorn_run, uvicorn_serve, uvicorn_in_asyncio_run, uvicorn_in_background
WAYS = [
    *((fastapi_app, run) for run in (*ASGI, hypercorn_serve)),
    *((quart_app, run) for run in (returned, hypercorn_serve, quart_run)),
    *((aiohttp_app, run) for run in (aiohttp_returned, run_app, runner_without_cleanup)),
    (aiohttp_on_shutdown, run_app),
    (aiohttp_on_cleanup, run_app),
]
ways = pytest.mark.parametrize(("make", "run"), WAYS)
pytestmark = pytest.mark.filterwarnings("ignore:The `debug` argument")


def network(run, app):
    ports = (8000,) if run is aiohttp_returned else ()
    return ServiceNetwork(load_service(lambda: run(app()), name="web", tcp_ports=ports))


async def get():
    reader, writer = await asyncio.open_connection("web", 8000)
    with closing(writer):
        writer.write(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        return await reader.read()


def delete(net, name):
    net.remove(*net.view.subnets_by_vpc[name].values(), net.view.vpcs[name])
    net.loop.run_until_complete(asyncio.sleep(10))


@ways
def test_a_shared_object_is_shut_down_with_its_last_vpc(make, run, caplog):
    app = make(events := [])
    with network(run, lambda: app) as net:
        net.vpc("first")
        pod = net.pod("blue")
        net.vpc("last")
        delete(net, "first")
        delete(net, "last")
        assert b"open" in net.run(get(), on=pod)
        assert events == ["start"] * 3
    assert events == ["start"] * 3 + ["stop"] * 3
    assert "does not end" not in caplog.text


@ways
def test_the_object_of_one_vpc_is_shut_down_with_it(make, run):
    events = []
    with network(run, lambda: make(events)) as net:
        net.vpc("blue")
        net.vpc("green")
        delete(net, "green")
        assert events == ["start", "start", "stop"]
    assert events == ["start", "start", "stop", "stop"]


def test_each_vpc_has_its_own_state_and_a_startup_waits_for_a_shutdown():
    events = []

    @asynccontextmanager
    async def lifespan(app):
        events.append("start")
        yield {"number": len(events)}
        await asyncio.sleep(1.5)
        events.append("stop")

    app = FastAPI(lifespan=lifespan)
    app.add_route("/", lambda request: PlainTextResponse(f"number {request.state.number}"))
    with network(returned, lambda: app) as net:
        net.vpc("old")
        net.remove(*net.view.subnets_by_vpc["old"].values(), net.view.vpcs["old"])
        net.loop.run_until_complete(asyncio.sleep(1))
        pods = net.pod("blue"), net.pod("green")
        assert events == ["start", "stop", "start", "start"]
        assert [net.run(get(), on=pod)[-1:] for pod in pods] == [b"3", b"4"]


@pytest.mark.parametrize("leaving", ["abc", "cba", "bac", "b", ""])
def test_the_newest_startup_is_shut_down_first_in_whatever_order_vpcs_leave(leaving):
    """Litestar needs that: each startup replaces a task group, which only its own task can leave."""
    started, stopped = [], []

    @asynccontextmanager
    async def lifespan(app):
        started.append(number := len(started))
        yield
        stopped.append(number)

    app = FastAPI(lifespan=lifespan)
    with network(returned, lambda: app) as net:
        for name in "abc":
            net.vpc(name)
        for name in leaving:
            delete(net, name)
    assert stopped == [2, 1, 0]


@pytest.mark.parametrize("run", [returned, hypercorn_serve])
def test_quarts_while_serving_runs_once(run):
    app, events = quart_app([]), []

    @app.while_serving
    async def lifespan():
        events.append("start")
        yield
        events.append("stop")

    with network(run, lambda: app) as net:
        net.vpc("first")
        pod = net.pod("blue")
        delete(net, "first")
        assert (b"open" in net.run(get(), on=pod), events) == (True, ["start"])
    assert events == ["start", "stop"]


@pytest.mark.parametrize(
    ("make", "run"), [(quart_app, uvicorn_serve), (quart_app, hypercorn_serve), (aiohttp_app, run_app)]
)
def test_a_startup_that_fails_in_one_vpc_breaks_no_other(make, run):
    class Events(list):
        def append(self, event):
            if event == "start" and self == ["start"]:
                super().append("failure")
                raise LookupError
            super().append(event)

    app = make(events := Events())
    with network(run, lambda: app) as net:
        pod = net.pod("blue")
        with pytest.raises(Exception, match=r"failed to start|Lifespan failure|green failed"):
            net.vpc("green")
        assert b"open" in net.run(get(), on=pod)
    assert events[-1] == "stop"


def cancel_startup(run, app, events):
    """Let a service give up a startup that hangs. Return the events that follow while the service runs on."""

    async def main():
        with suppress(TimeoutError):
            async with asyncio.timeout(1):
                await run(app)
        await (await asyncio.start_server(print, port=7000)).serve_forever()

    with ServiceNetwork(main) as net:
        net.vpc("blue")
        net.loop.run_until_complete(asyncio.sleep(10))
        return list(events)


@pytest.mark.parametrize("run", [uvicorn_serve, hypercorn_serve])
def test_a_cancelled_server_cancels_the_startup_of_its_application(run):
    async def app(scope, receive, send):
        try:
            await asyncio.Event().wait()
        finally:
            events.append("cancelled")

    events = []
    assert cancel_startup(run, app, events) == ["cancelled"]


def test_a_cancelled_startup_of_aiohttp_exits_the_contexts_that_it_has_entered():
    async def hang(app):
        await asyncio.Event().wait()

    app = aiohttp_app(events := [])
    app.on_startup.append(hang)
    assert cancel_startup(runner_without_cleanup, app, events) == ["start", "stop"]


LATE_IMPORT = """
from juneau.testing.services import ServiceNetwork

async def app(scope, receive, send):
    for _ in range(2):
        print(event := (await receive())["type"])
        await send({"type": event + ".complete"})

async def main():
    uvicorn = __import__("uvicorn")
    await uvicorn.Server(uvicorn.Config(app, log_config=None)).serve()

with ServiceNetwork(main) as net:
    net.vpc("blue")
"""


@pytest.mark.slow
def test_a_server_may_be_imported_while_the_service_runs():
    done = subprocess.run([sys.executable, "-c", LATE_IMPORT], capture_output=True, text=True, timeout=200)
    assert done.stdout.split() == ["lifespan.startup", "lifespan.shutdown"], done.stderr
