"""When the startup and shutdown hooks of a web application run. Several VPCs may share its object.

Startup runs for each VPC. Shutdown would close what the other VPCs still use, so it waits for the last VPC.

The state that an ASGI lifespan yields belongs to its VPC. When the last VPC is gone, shutdown runs once for
each startup, newest first. Until then, whatever the startup of a deleted VPC has opened stays open. A Quart
application with `while_serving` cannot start twice, so its hooks run once for all VPCs.

Startup runs for each VPC that this node serves, if the service has an address there. The hooks run
whether juneau or the service's own code has started the server, as long as that is uvicorn, hypercorn or
aiohttp's. Requests that are still open after 2 s are reset, and those of a deleted VPC at once. A worker that
stops waits 5 s for requests and hooks together.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias

log = logging.getLogger(__name__)

Hook: TypeAlias = Callable[[], Awaitable[object]]

_MOST_WRAPPERS: Final = 32


class _Application:
    def __init__(self, app: object) -> None:
        self.app = app
        self.users = 0
        self.startups = 0
        self.shutdowns: dict[int, Hook] = {}
        """The pending shutdown hooks of the servers that have stopped using the application, by the sequence
        number of their startup. They run when the last server has stopped.
        """
        self.is_started = False
        self.lock = asyncio.Lock()
        """A lock that is held while the shutdown hooks run, and during a startup that cannot be repeated."""


_IN_USE: Final[dict[tuple[asyncio.AbstractEventLoop, int], _Application]] = {}
"""The applications that servers use, by event loop and by the `id` of the object, which need not be hashable.
"""


def innermost(app: object) -> object:
    """Return the application below its middleware, by following the attributes `juneau_wraps` and `app`. For
    a bound method, return its object. VPCs can share that application even if each has its own middleware.
    """
    for _ in range(_MOST_WRAPPERS):
        if inspect.ismethod(app):
            return app.__self__
        inner = getattr(app, "juneau_wraps", None) or getattr(app, "app", None)
        if not callable(inner):
            break
        app = inner
    return app


class Lifespan:
    """One server's use of a web application, from its startup hook to the server's end. Servers of several
    VPCs may use the same application.
    """

    def __init__(self, app: object) -> None:
        self._app = innermost(app)
        self._key = asyncio.get_running_loop(), id(self._app)
        self._shared: _Application | None = None
        self._shutdown: Hook | None = None
        self._number = 0

    @property
    def is_alone(self) -> bool:
        """Whether this lifespan is running, and no other server uses the application."""
        return self._shared is not None and self._shared.users == 1

    async def start(self, startup: Hook, shutdown: Hook) -> None:
        """Begin to use the application: run `startup`, and keep `shutdown` for `end`. For a Quart application
        with `while_serving` that is started already, skip both hooks.

        If `startup` raises, the lifespan ends without `shutdown`, and the error is passed on.
        """
        shared = _IN_USE.setdefault(self._key, _Application(self._app))
        self._shared = shared
        shared.users += 1
        try:
            async with shared.lock:
                shared.startups += 1
                self._number = shared.startups
                # Quart's `while_serving` makes its generators once. A second startup would run their ends.
                starts_once = bool(getattr(self._app, "while_serving_gens", None))
                if starts_once and not shared.is_started:
                    await startup()
                    shared.is_started = True
                    self._shutdown = shutdown
            if not starts_once:
                await startup()
                self._shutdown = shutdown
        except BaseException:
            await self.end()
            raise

    async def end(self) -> None:
        """Stop using the application. If no other server uses it, run the shutdown hooks of all servers that
        did, newest first. Further calls do nothing.
        """
        shared = self._shared
        self._shared = None
        if shared is None:
            return
        shared.users -= 1
        if self._shutdown is not None:
            shared.shutdowns[self._number] = self._shutdown
        if shared.users:
            return
        try:
            async with shared.lock:
                shared.is_started = False
                while shared.shutdowns:
                    await run_logged(shared.shutdowns.pop(max(shared.shutdowns)))
        finally:
            if not shared.users and _IN_USE.get(self._key) is shared:
                del _IN_USE[self._key]


async def run_logged(shutdown: Hook) -> None:
    """Run a shutdown hook, and log its error, so that one hook that fails does not prevent the others."""
    try:
        await shutdown()
    except Exception:
        log.exception("shut down a web application")
