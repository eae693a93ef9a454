"""Frees what a failed start, or an object that has ended, has left open and nobody else uses.

Python closes a socket that nothing refers to. But the event loop refers to each transport and task, so these
would stay for good. Closing all that a VPC has opened is wrong too: it may have opened a global pool. So this
module follows references as the garbage collector does, but not through the event loop. What it can reach
from a module, a service or a running task is in use. See docs/decisions/0093-life-cycle-of-services.md.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator
from contextvars import Context
from functools import lru_cache
from subprocess import Popen
from types import FrameType, FunctionType, ModuleType, TracebackType
from typing import Any, Final, TypeAlias, TypeVar

from juneau.netstack.aio.asyncio_internals import done_callbacks_of
from juneau.sockets.scope import BaseScope
from juneau.worker.servers import child_processes, own_tasks
from juneau.worker.servers.open_servers import OpenServers

log = logging.getLogger(__name__)

_T = TypeVar("_T")
_Resource: TypeAlias = asyncio.BaseTransport | asyncio.Task[Any] | Popen[bytes]

_COLLECTION_INTERVAL_S: Final = 1.0
"""A collection blocks the event loop, so all starts that fail within this time share one collection."""
_CACHED_FUNCTION: Final = type(lru_cache(len))
_GROWTHS_UNTIL_WARNING: Final = 4
_NO_USERS: Final = (asyncio.AbstractEventLoop, BaseScope, BaseException, FrameType, TracebackType)
"""References from these do not count as use. A log or an error tracker may keep the failed start's frames."""
_OUR_PACKAGES: Final = (
    "model",
    "netstack",
    "packetplane",
    "serve_local",
    "supervision",
    "testing",
    "worker.host",
    "worker.process",
    "worker_protocol",
)
"""Nor do references from juneau's own objects, which know every connection."""
_TEST_RUNNER: Final = ("_pytest.", "pluggy.")
"""In the test kit, its objects would take most of the time."""
_identity: Final = object.__hash__
"""Like `id`, which would run the process's audit hooks at each call."""


class ResourceCollector:
    """Finds out which resources are unused, for all services of a host."""

    def __init__(
        self,
        services: Collection[object],
        run_soon: Callable[..., asyncio.Task[None]],
        collect_garbage: Callable[[], object] | None = None,
    ) -> None:
        self.collect_garbage = collect_garbage
        """Frees the sockets that only reference cycles hold, in a process that collects rarely."""
        self.is_closed = False
        self.run_soon = run_soon
        self.discarded: list[object] = []
        """The objects that have ended since the last collection. They use nothing, whoever refers to them."""
        self._services = services
        self._candidates: list[_Resource] = []
        self._next: asyncio.Task[None] | None = None
        self._not_before = 0.0

    async def free(self, candidates: list[_Resource], *, has_failed: bool) -> None:
        """Cancel or close those of `candidates` that are not in use."""
        needs_collection = has_failed and self.collect_garbage is not None
        if self.is_closed or not (candidates or needs_collection):
            return

        self._candidates += candidates
        if self._next is None:
            self._next = self.run_soon(self._collect())
        if candidates:
            await asyncio.wait([self._next])

    async def _collect(self) -> None:
        loop = asyncio.get_running_loop()
        await asyncio.sleep(self._not_before - loop.time())
        self._not_before = loop.time() + _COLLECTION_INTERVAL_S
        self._next = None

        await _end(self._take_unused())
        if self.collect_garbage is not None:
            self.collect_garbage()

    def _take_unused(self) -> list[_Resource]:
        candidates, self._candidates = self._candidates, []
        discarded, self.discarded = self.discarded, []
        candidates = [resource for resource in candidates if _is_open(resource)]
        if not candidates:
            return []

        other_tasks = asyncio.tasks.all_tasks().difference(candidates)
        roots = [*_modules(), *map(vars, self._services), *other_tasks]
        # The frames of this module, and of those that wait for it, refer to the candidates too.
        excluded = [*discarded, *(task for task in other_tasks if own_tasks.scope_of(task) is None)]
        excluded.append(vars(subprocess).get("_active"))  # the children that nobody waits for
        in_use = _reachable(roots, _NO_USERS, excluded)
        return [resource for resource in candidates if in_use.isdisjoint(map(_identity, _handles(resource)))]


class ScopeCleanup:
    """What the attempts of one life cycle have left in its scope."""

    def __init__(self, servers: OpenServers, collector: ResourceCollector) -> None:
        self.servers = servers
        self._collector = collector
        self._discarded: object = None
        self._of_failures: list[_Resource] = []
        self._repeated: set[Hashable] = set()
        """The kinds of tasks and processes that each failed attempt leaves behind."""
        self._kept = 0
        self._growths = 0

    def warn_if_piling_up(self, step: str) -> None:
        """After a failure, warn once if each attempt adds to the transports that are still in use."""
        kept = len(list(self.servers.transports))
        self._growths = self._growths + 1 if kept > self._kept else 0
        self._kept = kept
        if self._growths == _GROWTHS_UNTIL_WARNING:
            log.warning(
                "%s: %d connections of failed attempts stay open, because a global or a task refers to them"
                " (close them yourself when the start fails)",
                *(step, kept),
            )

    def discard(self, service: object) -> None:
        """Let the next `free_all` ignore the references of this object."""
        self._discarded = service

    async def free_all(self, *, has_failed: bool) -> None:
        """Cancel the scope's tasks, and close its transports that are not in use. After a failure, also end
        its processes as `free_unused` does.
        """
        await own_tasks.cancel(own_tasks.of_scope(self.servers))

        transports: list[_Resource] = [*self.servers.transports]
        if transports:
            self._collector.discarded.append(self._discarded)
        self._discarded = None
        if has_failed:
            await self.free_unused()
        else:
            await self._collector.free(transports, has_failed=False)

        if transports:  # a library may reconnect when it loses its connection
            await own_tasks.cancel(own_tasks.of_scope(self.servers))

    async def free_beside_app(self, uncertain_tasks: list[asyncio.Task[Any]], *, has_failed: bool) -> None:
        """Cancel the scope's tasks, and end those of its transports and of `uncertain_tasks` that are not in
        use. Unlike `free_all`, spare the tasks that start meanwhile: the application's pools go on working.
        """
        await own_tasks.cancel(own_tasks.of_scope(self.servers))

        candidates: list[_Resource] = [*uncertain_tasks, *self.servers.transports]
        if candidates:
            self._collector.discarded.append(self._discarded)
        self._discarded = None
        await self._collector.free(candidates, has_failed=has_failed)
        if has_failed:
            await self.free_unused()

    async def free_unused(self) -> None:
        """After a failure of code that may have started tasks for other VPCs, free what is not in use."""
        self._of_failures = self._note_repeated()
        await self._collector.free(self._candidates(), has_failed=True)

    def on_started(self) -> None:
        """Free what the successful attempt has replaced."""
        if self._of_failures:
            self._collector.run_soon(self._collector.free(self._candidates(), has_failed=True))
            self._of_failures = []

    def _note_repeated(self) -> list[_Resource]:
        """Record which kinds the latest attempt has left behind again, and return all resources of
        the scope.
        """
        resources: list[_Resource] = [*own_tasks.of_scope(self.servers), *self.servers.transports]
        resources += filter(_is_open, self.servers.children)

        earlier = Counter(map(_kind, self._of_failures))
        latest = Counter(map(_kind, set(resources).difference(self._of_failures)))
        self._repeated.update(kind for kind, count in earlier.items() if latest[kind] >= count)
        return resources

    def _candidates(self) -> list[_Resource]:
        # A task or process can do its work without a reference to it. If only the first attempt starts it,
        # as under `if not started:`, it must go on.
        kinds = {None, *self._repeated}
        return [resource for resource in self._of_failures if _kind(resource) in kinds]


def held_by(owners: Iterable[object], tasks: list[_T]) -> list[_T]:
    """Return those of `tasks` that `owners` keep in their attributes, at any depth."""
    if not tasks:
        return []
    # Not through futures: a task that only waits for an owner is not one of its parts.
    parts = _reachable(owners, (*_NO_USERS, asyncio.Future, type, ModuleType, FunctionType))
    return [task for task in tasks if _identity(task) in parts]


def awaited_by(waiters: list[asyncio.Task[Any]], tasks: list[asyncio.Task[Any]]) -> list[asyncio.Task[Any]]:
    """Return those of `tasks` whose end wakes one of `waiters`, as with `gather` or a task group."""
    if not (waiters and tasks):
        return []

    ends = (*_NO_USERS, asyncio.Task, Context, type, ModuleType, set)  # as in `tasks.discard`
    excluded = _globals_of_modules()
    wanted = set(map(_identity, waiters))
    return [task for task in tasks if wanted & _reachable(done_callbacks_of(task), ends, excluded)]


def refers_to(value: object, target: object) -> bool:
    """Return whether `value` leads to `target`, for example by a closure, but not by globals."""
    return _identity(target) in _reachable([value], (*_NO_USERS, type, ModuleType), _globals_of_modules())


def _globals_of_modules() -> list[object]:
    return [vars(module) for module in _modules() if type(module) is ModuleType]


def _modules() -> list[object]:
    return list(sys.modules.values())


def _reachable(roots: Iterable[object], ends: tuple[type, ...], excluded: Iterable[object] = ()) -> set[int]:
    """Return the identities of all objects that `roots` refer to, but not through `excluded` or instances
    of `ends`.
    """
    our_modules = (*(f"juneau.{package}." for package in _OUR_PACKAGES), *_TEST_RUNNER)
    is_followed: dict[int, bool] = {}  # by the identity of a class, which need not be hashable

    seen = set(map(_identity, excluded))
    frontier = list(roots)
    while frontier:
        followed = []
        for item in filter(gc.is_tracked, frontier):
            if _identity(item) in seen:
                continue
            seen.add(_identity(item))

            cls = type(item)
            if cls is _CACHED_FUNCTION:
                seen.update(map(_identity, _cache_keys(item)))
            if _identity(cls) not in is_followed:
                is_ours = str(getattr(cls, "__module__", "")).startswith(our_modules)
                is_transparent = issubclass(cls, asyncio.Future | asyncio.StreamWriter | asyncio.StreamReader)
                is_followed[_identity(cls)] = not issubclass(cls, ends) and (is_transparent or not is_ours)
            if is_followed[_identity(cls)]:
                followed.append(item)
        frontier = gc.get_referents(*followed)
    return seen


def _cache_keys(function: object) -> list[object]:
    """Return the arguments that an `lru_cache` has stored. Unlike its results, nobody can get them back.

    FastAPI keeps the endpoints of each application in this way, and with them all that they refer to.
    """
    tables = [part for part in gc.get_referents(function) if type(part) is dict]
    return [key for table in tables for key in list(table) if type(key) is tuple]


def _handles(resource: _Resource) -> Iterator[object]:
    """Yield the objects through which code can use a resource."""
    yield resource
    if not isinstance(resource, asyncio.Task | Popen):
        yield resource.get_protocol()


def _kind(resource: _Resource) -> Hashable:
    """Return the function of a task, the command of a process, or None for a connection."""
    if isinstance(resource, asyncio.Task):
        return own_tasks.function_name(resource)
    if isinstance(resource, Popen):
        return repr(resource.args)
    return None


def _is_open(resource: _Resource) -> bool:
    if isinstance(resource, Popen):
        return resource.returncode is None
    return not (resource.done() if isinstance(resource, asyncio.Task) else resource.is_closing())


async def _end(resources: list[_Resource]) -> None:
    # Tasks first, so that they do not take a closed connection for an outage.
    await own_tasks.cancel([resource for resource in resources if isinstance(resource, asyncio.Task)])
    for resource in resources:
        if isinstance(resource, Popen):
            child_processes.kill(resource)
        elif not isinstance(resource, asyncio.Task) and _is_open(resource):
            resource.close()
    await asyncio.sleep(0)  # for `connection_lost`
