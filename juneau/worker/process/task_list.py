"""Where the tasks and threads of a process's services wait: for `juneau tasks`, and for the metrics.

A request must not pay for this, so nothing registers it. When somebody asks, this module goes through all
tasks of the event loop, in time slices, and reads the frames of their coroutines. Only what cannot be found
out later is noted beforehand, by `task_exits`: when a task was created, and by which other task.

The outermost function of a task tells whether it is a request or a handler, and a variable of that function
tells the client. Some of these names are private to a web server. tests/servers/test_task_list.py tries each.
If a name is gone, the task is still listed, but without its client.

Variables hold secrets and payloads, so no row may contain the value of one, except the client's IP address.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
import time
import traceback
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from itertools import dropwhile
from types import AsyncGeneratorType, CodeType, CoroutineType, FrameType, GeneratorType
from typing import Any, Final, NamedTuple, TypeAlias, cast

from juneau.base.time_slices import paced
from juneau.model.cluster import ClusterView
from juneau.model.ids import TenantId
from juneau.netstack.aio.asyncio_internals import done_callbacks_of, unfinished_tasks
from juneau.services.metrics import Labels
from juneau.services.tcp_handler_runner import SERVE_CODE
from juneau.worker.host.scope_binder import ScopeBinder
from juneau.worker.servers import own_tasks, routing
from juneau.worker.servers.open_servers import OpenServers
from juneau.worker_protocol.task_rows import MAX_CLIENTS, MAX_FRAMES, Kind, Row, oldest_first

Task: TypeAlias = asyncio.Task[Any]
_Stack: TypeAlias = tuple[tuple[str, int, str], ...]
"""The file, line and function of each frame, the outermost first."""

_CALLERS_OF_SERVICES: Final = frozenset(
    {"juneau", "asyncio", "concurrent", "contextlib", "queue", "threading"}
    | {"aiohttp", "anyio", "asgiref", "hypercorn", "uvicorn", "websockets"}
    | {"django", "falcon", "fastapi", "flask", "quart", "starlette", "werkzeug"}
)
"""The packages that call an author's code. A stack begins at its first frame outside them."""
_LAST_FRAMES: Final = 3
"""So many frames are shown of a request that is not in the author's code."""
_MAX_ANCESTORS: Final = 8

_CALLS_IN_THREADS: Final = {
    "Wsgi.__call__": "environ",
    "AsyncIOBackend.run_sync_in_worker_thread": "future",
    "to_thread": "func_call",
}
_CALLED_IN_THREADS: Final = {
    "Wsgi.__call__.<locals>.call": "environ",
    "WorkerThread._run_job": "future",
    "WorkerThread.run": "future",  # in older versions of anyio
    "run_in": "func",
}
"""The functions with which a task passes a call to a thread, and those with which the thread runs it. Each
has a variable that holds the same object on both sides.
"""

_package_by_file: Final[dict[str, str]] = {}


class Origin(NamedTuple):
    """For whom a task works."""

    kind: Kind
    labels: Labels
    """The id of its VPC or Subnet is 0 if that is unknown."""
    client: IPv4Address | None = None


class _Call(NamedTuple):
    """One function of a stack.

    Python makes a coroutine's frame object at its first use, and keeps it until the coroutine ends. All those
    of a FastAPI request would take 5 KiB, so only the frames that are needed are used.
    """

    code: CodeType
    owner: object
    """A coroutine or generator, or the frame of a thread."""
    attribute: str = ""

    @property
    def frame(self) -> FrameType:
        return cast(FrameType, getattr(self.owner, self.attribute) if self.attribute else self.owner)


# Rows


async def groups(view: ClusterView, vpc: str = "") -> AsyncIterator[Row]:
    """Yield a row for each place at which tasks of one service and VPC wait, in all VPCs or only in `vpc`."""
    found: dict[tuple[str, int, Kind, _Stack], _Group] = {}

    def add(origin: Origin, calls: list[_Call], age_s: float | None) -> None:
        stack = _stack(calls, origin.kind)
        if stack:
            key = origin.labels.service, origin.labels.tenant.vpc_id, origin.kind, stack
            found.setdefault(key, _Group()).add(origin.client, age_s)

    threads = _Threads()
    async for task in paced(unfinished_tasks()):
        calls = list(_calls_of(task))
        origin = origin_of(task, view) or _inherited_origin(task, view)
        add(origin, calls + threads.take_called_by(calls), age_of(task))
    async for calls in paced(threads.take_rest()):
        add(Origin(Kind.THREAD, _labels_of(_local(calls, "run_in", "scope"), view)), calls, None)

    async for (service, vpc_id, kind, stack), group in paced(found.items()):
        vpc_name = view.vpc_by_id[vpc_id].name if vpc_id in view.vpc_by_id else ""
        if vpc in ("", vpc_name):
            clients = [
                {"pod": pod_name(view, vpc_id, ip), **tally.row()} for ip, tally in group.clients.items()
            ]
            yield {
                "service": service,
                "vpc": vpc_name,
                "kind": kind,
                **group.total.row(),
                "clients": oldest_first(clients)[:MAX_CLIENTS],
                "stack": [{"file": file, "line": line, "function": name} for file, line, name in stack],
            }


async def in_progress(view: ClusterView) -> AsyncIterator[Row]:
    """Yield the number of running requests and handlers, and the oldest's age, by service and Subnet."""
    found: dict[Labels, _Tally] = {}
    async for task in paced(unfinished_tasks()):
        origin = origin_of(task, view)
        if origin is not None:
            found.setdefault(origin.labels, _Tally()).add(age_of(task))

    for (tenant, service), tally in found.items():
        yield {"service": service, "subnetId": tenant.subnet_id, **tally.row()}


def pod_name(view: ClusterView, vpc_id: int, ip: IPv4Address) -> str:
    """Return NAMESPACE/NAME of the Pod that has this address, or the address if no Pod has it any more."""
    pod = view.pod_at(vpc_id, ip)
    return f"{pod.namespace}/{pod.name}" if pod else str(ip)


@dataclass(slots=True)
class _Tally:
    count: int = 0
    oldest_s: float | None = None

    def add(self, age_s: float | None) -> None:
        self.count += 1
        if age_s is not None:
            self.oldest_s = max(age_s, self.oldest_s or 0)

    def row(self) -> Row:
        return {"count": self.count, "ageSeconds": None if self.oldest_s is None else round(self.oldest_s, 3)}


@dataclass(slots=True)
class _Group:
    total: _Tally = field(default_factory=_Tally)
    clients: dict[IPv4Address, _Tally] = field(default_factory=dict)

    def add(self, client: IPv4Address | None, age_s: float | None) -> None:
        self.total.add(age_s)
        if client is not None:
            self.clients.setdefault(client, _Tally()).add(age_s)


# The origin and the age of a task


def origin_of(task: Task, view: ClusterView) -> Origin | None:
    """Return for whom a task runs a request or a handler, or None if it does something else."""
    if task.done():
        return None
    name = own_tasks.function_name(task)

    def local(variable: str) -> Any:
        return _local(_calls_of(task), name, variable)

    # Built-in services have no scope, so the port of a handler tells its service and Subnet.
    if name == SERVE_CODE.co_qualname and (connection := local("self")):
        labels = Labels(*connection._binding.reporter.labels)
        return Origin(Kind.HANDLER, labels, routing.parse(connection.client_ip))
    if name == "JobQueue._work" and (job := local("job")):
        host, _ = _captured(job.done, "addr")
        labels = Labels(*_captured(job.done, "self")._reporter.labels)
        return Origin(Kind.HANDLER, labels, routing.parse(host))

    kind = Kind.REQUEST
    address: Sequence[object] | None
    if name.endswith(".run_asgi"):  # uvicorn's requests and WebSockets
        address = _client_in(getattr(local("self"), "scope", None))
    elif name == "RequestHandler._handle_request" or name.endswith(".for_http_1_0"):  # aiohttp
        address = [getattr(local("request"), "remote", None)]
    elif name == "_handle" and local("sync_spawn"):  # hypercorn
        address = _client_in(local("scope"))
    elif writer := _writer_of_own_server(task, name):
        kind = Kind.HANDLER
        address = writer.get_extra_info("peername")
    else:
        return None

    client = routing.parse(address[0]) if address else None
    return Origin(kind, _labels_of(own_tasks.scope_of(task), view, client), client)


def _client_in(scope: object) -> Sequence[object] | None:
    """Return the client's address in an ASGI scope. Middleware may have put anything there."""
    client = scope.get("client") if isinstance(scope, dict) else None
    return client if isinstance(client, tuple | list) else None


def _writer_of_own_server(task: Task, name: str) -> asyncio.StreamWriter | None:
    """Return the writer of a handler that `asyncio.start_server` has started, and None for other tasks."""
    if name == "worker_serve.<locals>._server_callback":  # hypercorn's requests have tasks of their own
        return None
    for callback in done_callbacks_of(task):
        if getattr(callback, "__qualname__", "") == "_start_handler.<locals>.on_done":
            writer: asyncio.StreamWriter = _captured(callback, "writer")
            return writer
    return None


def _inherited_origin(task: Task, view: ClusterView) -> Origin:
    """Return the origin of a task that is no request or handler. It works for the client of a running one
    that has started it, as `gather` and some web frameworks do.
    """
    ancestor: Task | None = task
    for _ in range(_MAX_ANCESTORS):
        parent = getattr(ancestor, "juneau_parent", None)
        ancestor = None if parent is None else parent()
        if ancestor is None:
            break
        origin = origin_of(ancestor, view)
        if origin is not None:
            return origin._replace(kind=Kind.TASK)
    return Origin(Kind.TASK, _labels_of(own_tasks.scope_of(task), view))


def _labels_of(scope: object, view: ClusterView, client: IPv4Address | None = None) -> Labels:
    if not (isinstance(scope, OpenServers) and isinstance(scope.binder, ScopeBinder)):
        return Labels(TenantId(0, 0), "")
    if scope.router is None:  # its code runs for all VPCs
        return Labels(TenantId(0, 0), scope.binder.service_name)

    # A request whose client is unknown must count too, so it counts for the first Subnet.
    vpc = scope.router.vpc
    subnet = None if client is None else view.subnet_at(vpc.name, client)
    subnet = subnet or next(iter(view.subnets_by_vpc.get(vpc.name, {}).values()), None)
    return Labels(TenantId(vpc.vpc_id, subnet.vni if subnet else 0), scope.binder.service_name)


def age_of(task: Any) -> float:
    """Return the seconds since a task was created.

    Our task factory notes that time, except for a TCP handler, whose connection has it. From Python 3.12 on,
    aiohttp's requests bypass the factory, but they keep the time in a variable. Any other task that bypasses
    it counts from the first call of this function.
    """
    now = time.monotonic()
    if not hasattr(task, "juneau_created_at"):
        if connection := _local(_calls_of(task), SERVE_CODE.co_qualname, "self"):
            return now - float(connection.started_at)
        task.juneau_created_at = (
            _local(_calls_of(task), "RequestHandler._handle_request", "start_time")
            or _local(_calls_of(task), "AiohttpSite._handle", "began_at")
            or now
        )
    return max(now - float(task.juneau_created_at), 0)


# Frames


def _calls_of(task: Task) -> Iterator[_Call]:
    """Yield the chain of awaits, the outermost first. `Task.get_stack` has only the first frame."""
    awaited: object = None if task.done() else task.get_coro()
    while awaited is not None:
        if isinstance(awaited, CoroutineType):
            yield _Call(awaited.cr_code, awaited, "cr_frame")
            awaited = awaited.cr_await
        elif isinstance(awaited, GeneratorType):
            yield _Call(awaited.gi_code, awaited, "gi_frame")
            awaited = awaited.gi_yieldfrom
        elif isinstance(awaited, AsyncGeneratorType):
            yield _Call(awaited.ag_code, awaited, "ag_frame")
            awaited = awaited.ag_await
        else:
            awaited = _wrapped_by(awaited)


def _wrapped_by(awaitable: object) -> object:
    """Return what a wrapper of Python runs, as in `async for`. Only the garbage collector can see that."""
    wrappers = ("anext_awaitable", "async_generator_asend", "async_generator_athrow", "coroutine_wrapper")
    return next(iter(gc.get_referents(awaitable)), None) if type(awaitable).__name__ in wrappers else None


def _stack(calls: list[_Call], kind: Kind) -> _Stack:
    """Return the frames from the author's first on. Return none for juneau's and servers' own tasks and
    threads, unless they are requests or handlers.
    """
    first = next((index for index, call in enumerate(calls) if not _calls_services(call)), None)
    if first is not None:
        shown = calls[first:][-MAX_FRAMES:]
    elif kind in (Kind.REQUEST, Kind.HANDLER):
        shown = calls[-_LAST_FRAMES:]
    else:
        shown = []
    return tuple((each.code.co_filename, each.frame.f_lineno or 0, each.code.co_qualname) for each in shown)


def _calls_services(call: _Call) -> bool:
    file = call.code.co_filename
    if file not in _package_by_file:
        names = call.frame.f_globals
        _package_by_file[file] = str(names.get("__package__") or names.get("__name__")).partition(".")[0]
    return _package_by_file[file] in _CALLERS_OF_SERVICES


def _local(calls: Iterable[_Call], function: str, variable: str) -> Any:
    """Return a variable of the outermost frame of `function`, or None."""
    for call in calls:
        if call.code.co_qualname == function:
            return call.frame.f_locals.get(variable)
    return None


def _captured(closure: Any, variable: str) -> Any:
    return closure.__closure__[closure.__code__.co_freevars.index(variable)].cell_contents


class _Threads:
    """The stacks of the other threads. That of a thread for which a task waits continues the task's stack."""

    def __init__(self) -> None:
        self._innermost = sys._current_frames()
        del self._innermost[threading.get_ident()]
        self._by_shared: dict[int, int] = {}
        """The id of a thread, by the id of the object that it shares with its task."""
        for thread, innermost in self._innermost.items():
            for shared in _shared_objects(_callers_of(innermost), _CALLED_IN_THREADS):
                self._by_shared[shared] = thread

    def take_called_by(self, calls: list[_Call]) -> list[_Call]:
        """Return the frames of the thread for which a task waits, from the author's first on."""
        for shared in _shared_objects(calls, _CALLS_IN_THREADS):
            with suppress(KeyError):
                of_thread = _callers_of(self._innermost.pop(self._by_shared[shared]))
                return list(dropwhile(_calls_services, of_thread))
        return []

    def take_rest(self) -> Iterator[list[_Call]]:
        while self._innermost:
            yield _callers_of(self._innermost.popitem()[1])


def _callers_of(innermost: FrameType) -> list[_Call]:
    return [_Call(frame.f_code, frame) for frame, _ in traceback.walk_stack(innermost)][::-1]


def _shared_objects(calls: list[_Call], variables: dict[str, str]) -> Iterator[int]:
    for call in calls:
        variable = variables.get(call.code.co_qualname)
        if variable is not None and (shared := call.frame.f_locals.get(variable)) is not None:
            yield id(shared)
