"""Runs the application of `class Flags(VpcService, app=app)`: once for the worker, with a site in each VPC.

A web application expects one process with one lifespan. So only its connections belong to a VPC here: see
`sites`, and docs/decisions/0106-one-application-for-a-worker.md.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, closing
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from juneau.services import server_options
from juneau.services.framework import CannotRun, VpcService
from juneau.worker.servers import apps, interfaces, vpc_in_log, web_servers
from juneau.worker.servers.interfaces import Interface
from juneau.worker.servers.server_shutdown import begin_aiohttp_shutdown
from juneau.worker.servers.sites import AiohttpSite, SiteFactory
from juneau.worker.servers.uvicorn_internals import header_limit, site, wsgi_protocol
from juneau.worker.servers.uvicorn_internals.check import log_missing_protections
from juneau.worker.servers.wsgi import Wsgi
from juneau.worker.servers.wsgi_pool import WsgiPool

if TYPE_CHECKING:
    from aiohttp import web

_OPTIONS: Final = {
    Interface.ASGI: server_options.ASGI,
    Interface.WSGI: server_options.WSGI,
    Interface.AIOHTTP: server_options.AIOHTTP,
}
_started_before: Final[WeakSet[type]] = WeakSet()
"""The classes whose application object has had a start in this process, also a failed one."""


@asynccontextmanager
async def running(service_class: type[VpcService]) -> AsyncIterator[SiteFactory]:
    """Run the lifespan of the class's application during the block."""
    given = service_class._juneau_app
    assert given is not None
    is_factory = _is_factory(given)
    made = await apps.call_program(given) if is_factory else given
    app = interfaces.as_application(made)
    if app is None:
        raise CannotRun(f"`app` gives {made!r:.80}, allowed an ASGI, WSGI or aiohttp application")

    options = dict(service_class._juneau_server_options)
    allowed = _OPTIONS[interfaces.interface_of(app) or Interface.ASGI]
    problem = server_options.problem(options, allowed)
    if problem:
        raise CannotRun(problem)

    is_second_start = service_class in _started_before and not is_factory
    _started_before.add(service_class)
    async with AsyncExitStack() as lifespan:
        try:
            make_site = await lifespan.enter_async_context(_lifespan_of(app, options))
        except Exception as error:
            if not is_second_start:
                raise
            is_ours = isinstance(error, CannotRun)
            problem = str(error) if is_ours else f"{type(error).__name__}: {error}"
            advice = "if it cannot start twice in a process, give `app` a function that makes it"
            raise CannotRun(f"{problem} ({advice})") from (error.__cause__ if is_ours else error)

        vpc_in_log.add_to_web_servers()
        yield make_site


def _is_factory(given: Callable[..., object]) -> bool:
    if interfaces.interface_of(given) is not None:
        return False
    # With `*args`, it is a middleware that hides the application's signature.
    return interfaces.takes(given, 0) and not interfaces.takes_any_number(given)


def _lifespan_of(app: Any, options: dict[str, Any]) -> AbstractAsyncContextManager[SiteFactory]:
    match interfaces.interface_of(app):
        case Interface.AIOHTTP:
            return _run_aiohttp(app, **options)
        case Interface.WSGI:
            return _run_wsgi(app, **options)
        case _:
            parser = options.pop("http", "auto")
            max_bytes = options.pop("max_header_bytes", header_limit.DEFAULT_BYTES)
            return _run_asgi(app, **header_limit.uvicorn_options(parser, max_bytes), **options)


def _run_asgi(app: Any, **options: Any) -> AbstractAsyncContextManager[SiteFactory]:
    log_missing_protections()  # at its start, the worker could not know what a factory makes
    return site.running(app, **options)


@asynccontextmanager
async def _run_wsgi(app: Any, **options: Any) -> AsyncIterator[SiteFactory]:
    max_bytes = options.pop("max_header_bytes", wsgi_protocol.MAX_HEADER_BYTES)
    with closing(Wsgi(app, WsgiPool())) as wsgi:
        async with _run_asgi(wsgi, **wsgi_protocol.uvicorn_options(max_bytes), **options) as make_site:
            yield make_site


@asynccontextmanager
async def _run_aiohttp(
    app: web.Application, *, access_log: bool = True, **options: Any
) -> AsyncIterator[SiteFactory]:
    from aiohttp import web

    web_servers.detach_from_closed_loop(app)  # each test has a loop of its own
    if not access_log:
        options["access_log"] = None
    runner = web.AppRunner(app, **options)
    await runner.setup()
    try:
        assert runner.server is not None
        begin_shutdown = partial(copy_context().run, begin_aiohttp_shutdown, runner)  # in this scope
        yield partial(AiohttpSite, runner.server, begin_shutdown)
    finally:
        await runner.cleanup()
