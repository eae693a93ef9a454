"""The event loop of services: with asyncio's own functions, their code opens sockets in its VPC.

A server listens at the service's virtual address in every Subnet of that VPC, or of all VPCs if `start` opens
it. Connections and datagrams go to a client of the service, or to the node's network: see `routing`.

Non-blocking sockets work too, with methods such as `loop.sock_accept` and `loop.add_reader`.

All VPCs share this loop, but a program may tidy up as if it had its own. So these calls concern only the VPC
in which the code runs. A thread that the service starts itself belongs to no VPC, and must not make them.

- `asyncio.all_tasks` has the service's tasks in that VPC.
- While the default executor is busy, a call gets a thread of its VPC (`vpc_threads`).
- `set_default_executor` and `shutdown_default_executor` set and end an executor for that VPC. One that a
  `VirtualService.start` sets is for all VPCs.
- `stop` ends `run_forever` of a `def main()`. Elsewhere it is ignored, with a warning.
- `shutdown_asyncgens` does nothing.
- `set_exception_handler` and `set_task_factory` concern only this VPC's tasks and callbacks, and other errors
  are logged. What a `VirtualService.start` or a `@shared` method sets is for the whole worker. On the loop
  that a `def main()` makes, both are ignored.

When a `def main()` is cancelled, `run_forever` returns as after `stop`, and `asyncio.run` raises
CancelledError. Its other tasks and timers go on. When the worker stops, it cancels the remaining tasks after
all hooks, and gives them 1 s.
"""

from __future__ import annotations

import asyncio
import logging
import signal
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from functools import partial
from importlib.util import find_spec
from typing import Any, TypeVar

from juneau.netstack.aio.server import ProtocolFactory
from juneau.netstack.aio.streams import use_own_reader
from juneau.sockets.loop import DatagramEndpoint, ScopedLoop, in_callers_scope, run_in
from juneau.sockets.scope import Connection, current, in_start
from juneau.worker.servers import own_tasks, unscoped_sockets
from juneau.worker.servers.blocking_main import PROGRAM_LOOP
from juneau.worker.servers.complete_uvloop import CompleteUvloop
from juneau.worker.servers.kernel_tls import KernelTls
from juneau.worker.servers.open_servers import OpenServers
from juneau.worker.servers.task_exits import RestartingLoop
from juneau.worker.servers.vpc_threads import copy_outcome

log = logging.getLogger(__name__)

_T = TypeVar("_T")
_Opened = TypeVar("_Opened", bound=tuple[asyncio.BaseTransport, object])


class ServiceLoop(RestartingLoop, ScopedLoop):
    """A mixin for an event loop class that keeps each service's use of the loop within its VPC.

    Code that belongs to no service uses the loop unchanged.
    """

    _has_executor_for_all = False
    _default_calls = 0
    """The unfinished calls of services in the loop's own default executor."""

    # A scope knows its transports, so that they can be closed if its code fails.

    async def create_connection(  # type: ignore[override]
        self, protocol_factory: ProtocolFactory, host: Any = None, port: Any = None, **options: Any
    ) -> Connection:
        servers = _servers()
        if servers is None:  # as in a coroutine that a service's own thread has scheduled
            unscoped_sockets.report(host)
        transport, protocol = _noted(await super().create_connection(protocol_factory, host, port, **options))
        if servers is not None:
            use_own_reader(protocol, is_in_kernel=True)  # a connection to a Pod has our reader already

        # A pool that `start` has opened reconnects in a handler's task, and must reach the same server.
        if servers is not None and in_start.get() and transport.get_extra_info("tenant") is None:
            servers.binder.upstreams.add_peer(transport.get_extra_info("peername"))
        return transport, protocol

    async def create_datagram_endpoint(self, *args: Any, **options: Any) -> DatagramEndpoint:  # type: ignore[override]
        return _noted(await super().create_datagram_endpoint(*args, **options))

    def add_signal_handler(self, sig: int, callback: Callable[..., object], *args: object) -> None:
        """Add the handler, but silently do nothing if a service's code asks for SIGINT or SIGTERM: the node
        decides when a service stops.
        """
        if not _is_stop_of_service(sig):
            super().add_signal_handler(sig, callback, *args)

    def remove_signal_handler(self, sig: int) -> bool:
        return not _is_stop_of_service(sig) and bool(super().remove_signal_handler(sig))

    # A program tidies up as if it had the loop to itself, but it ends when only one VPC is deleted.

    def stop(self) -> None:
        if _servers() is None:
            super().stop()
            return
        program_loop = PROGRAM_LOOP.get()
        if program_loop is not None:
            program_loop.stop()
        else:
            log.warning("a service's loop.stop() is ignored, because other services and VPCs use that loop")

    async def shutdown_asyncgens(self) -> None:
        if _servers() is None:
            await super().shutdown_asyncgens()

    def set_default_executor(self, executor: Executor) -> None:
        """Set the default executor of the running service in its VPC. In a service's `start`, and outside
        services, set it for the whole loop.
        """
        servers = _servers_of_vpc()
        if servers is not None and isinstance(executor, ThreadPoolExecutor):
            servers.executor = executor
        else:
            super().set_default_executor(executor)  # type: ignore[arg-type]
            self._has_executor_for_all |= _servers() is not None

    async def shutdown_default_executor(self, *args: float | None, **options: float | None) -> None:
        servers = _servers()
        if servers is None:
            await super().shutdown_default_executor(*args, **options)
        elif servers.executor is not None:
            executor = servers.executor
            servers.executor = None
            await asyncio.to_thread(executor.shutdown)

    def run_in_executor(
        self, executor: Executor | None, func: Callable[..., _T], *args: object
    ) -> asyncio.Future[_T]:
        servers = _servers()
        if executor is None and servers is not None:
            executor = servers.executor
        if executor is not None or servers is None or self._has_executor_for_all:
            return super().run_in_executor(executor, func, *args)
        if self._default_calls and servers.router is not None:
            return servers.threads.submit(partial(in_callers_scope(func), *args))

        # Calls that do not overlap get one thread, as in asyncio. A connection of sqlite3 relies on that.
        call = super().run_in_executor(None, func, *args)
        self._default_calls += 1
        call.add_done_callback(self._on_default_call_done)
        if servers.router is None:
            return call

        # The thread stays busy if the caller is cancelled, so the call must go on counting.
        result: asyncio.Future[_T] = self.create_future()
        call.add_done_callback(partial(copy_outcome, result=result))
        return result

    def _on_default_call_done(self, _: object) -> None:
        self._default_calls -= 1

    # The loop has one exception handler and one task factory. If a VPC could set these, it would get the
    # errors and make the tasks of all other VPCs. So each VPC has its own.

    def set_exception_handler(self, handler: Any) -> None:
        servers = _servers_of_vpc()
        if servers is not None and (handler is None or callable(handler)):
            servers.exception_handler = handler
        else:
            super().set_exception_handler(handler)

    def get_exception_handler(self) -> Any:
        servers = _servers_of_vpc()
        if servers is not None:
            return servers.exception_handler
        return super().get_exception_handler()

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        source = context.get("task") or context.get("future") or context.get("handle")
        scope = current.get() if source is None else own_tasks.scope_of(source)
        if isinstance(scope, OpenServers) and scope.exception_handler is not None:
            try:
                run_in(scope, scope.exception_handler, self, context)
            except Exception as error:  # noqa: BLE001 (whatever the handler raises)
                context = {"message": "Error in exception handler", "exception": error, "context": context}
            else:
                return
        super().call_exception_handler(context)

    def set_task_factory(self, factory: Any) -> None:
        if factory is not None and not callable(factory):
            raise TypeError("task factory must be a callable or None")
        installed = super().get_task_factory()
        servers = _servers_of_vpc()
        if servers is not None:
            servers.task_factory = factory
            if not isinstance(installed, _FactoryOfVpc):  # only now, because it slows down each task
                super().set_task_factory(_FactoryOfVpc(installed))
        elif isinstance(installed, _FactoryOfVpc):
            installed.default = factory
        else:
            super().set_task_factory(factory)

    def get_task_factory(self) -> Any:
        installed = super().get_task_factory()
        return installed.choose() if isinstance(installed, _FactoryOfVpc) else installed


class _FactoryOfVpc:
    """A task factory that calls the factory that the running service has set in its VPC, or `default` if it
    has set none.
    """

    def __init__(self, default: Any) -> None:
        self.default = default

    def choose(self) -> Any:
        servers = _servers()
        if servers is not None and servers.task_factory is not None:
            return servers.task_factory
        return self.default

    def __call__(self, loop: asyncio.AbstractEventLoop, coro: Any, **options: Any) -> Any:
        factory = self.choose()
        if factory is None:
            return asyncio.Task(coro, loop=loop, **options)
        return factory(loop, coro, **options)


def _noted(opened: _Opened) -> _Opened:
    servers = _servers()
    if servers is not None:
        servers.transports.add(opened[0])
    return opened


def _servers_of_vpc() -> OpenServers | None:
    """Return the `OpenServers`, which holds the servers, sockets and loop settings, of the running service in
    its VPC. Return None outside a service, and in its `start`, which is for all VPCs.
    """
    servers = _servers()
    return None if servers is None or servers.router is None else servers


def _servers() -> OpenServers | None:
    """Return the `OpenServers`, which holds the servers, sockets and loop settings, of the service whose code
    is running, or None if no service's code is.
    """
    scope = current.get()
    return scope if isinstance(scope, OpenServers) else None


def _is_stop_of_service(sig: int) -> bool:
    return sig in (signal.SIGINT, signal.SIGTERM) and current.get() is not None


def new_loop() -> asyncio.AbstractEventLoop:
    """Return a new event loop for services.

    It is based on uvloop if that and aiohappyeyeballs are installed.
    """
    bases: tuple[type, ...] = (asyncio.SelectorEventLoop,)
    if find_spec("uvloop") and find_spec("aiohappyeyeballs"):
        import uvloop

        bases = CompleteUvloop, uvloop.Loop
    loop: asyncio.AbstractEventLoop = type("Loop", (ServiceLoop, KernelTls, *bases), {})()
    return loop
