"""Runs a blocking function, such as `def main(): asyncio.run(…)`, as a task of the event loop.

Most programs start their server with a function that creates an event loop and blocks in it. But a worker
has one loop for all VPCs, and it is already running. A thread for each program would not do: objects such as
a connection of sqlite3 must stay in the thread that has made them.

So the function runs in a greenlet of the loop's thread. While it runs, the functions that create or get an
event loop are replaced, and return a `_ProgramLoop`. That proxy passes most calls on to the real loop. Its
`run_until_complete` switches back to the task, which awaits the result and then resumes the function.

A change must keep this: the replacements are installed only while the function itself runs, and act only in
its greenlet. Nothing that the function does to its loop may stop or reconfigure the real one.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar, copy_context
from functools import partial, wraps
from typing import Any, Final, NoReturn, TypeAlias, TypeVar, cast

from greenlet import getcurrent, greenlet

from juneau.base.attribute_patch import AttributePatch
from juneau.netstack.aio import asyncio_internals
from juneau.services.framework import USE_ASYNCIO, USE_DAEMONSET, CannotRun
from juneau.worker.servers import own_tasks

_T = TypeVar("_T")

Replacements: TypeAlias = Mapping[str, Callable[..., object]]
"""Replacements for functions, by `MODULE:NAME`. Each gets the replaced function as its first argument. A
module that was not imported is not patched.
"""
PROGRAM_LOOP: Final[ContextVar[asyncio.AbstractEventLoop | None]] = ContextVar("program_loop", default=None)
"""The proxy that a blocking function and its tasks use as their event loop. It is None in all other code."""


class _Program(greenlet):  # type: ignore[misc]
    def __init__(self, function: Callable[[], object], loop: asyncio.AbstractEventLoop | None) -> None:
        super().__init__(function)
        self.gr_context = copy_context()
        self.loop = _ProgramLoop(loop)  # type: ignore[abstract]
        self.gr_context.run(PROGRAM_LOOP.set, self.loop)

    def resume(self, step: Callable[[], object], more: Replacements) -> Any:
        """Let the blocking function run until it ends or waits. `step` switches to this greenlet. Meanwhile,
        the replacements of the event loop functions, and those in `more`, are installed.

        Return the function's result if it has ended, and otherwise the awaitable that it waits for.
        """
        with asyncio_internals.as_running_loop(None), _replaced({**_REPLACED, **more}):
            return step()


def wait(work: Awaitable[_T]) -> _T:
    """Suspend the blocking function while its task awaits `work`, and return the result. Call this only in
    that function.
    """
    task = cast(greenlet, getcurrent().parent)
    return cast(_T, task.switch(work))


async def call(function: Callable[[], object], more: Replacements) -> object:
    """Run the blocking `function` in a greenlet, and return its result. `more` has further functions to
    replace while it runs, by `MODULE:NAME`.

    If this coroutine is cancelled, the function's `run_until_complete` raises the CancelledError. Its
    `run_forever` returns instead, and this coroutine raises the error when the function has ended.
    """
    program = _Program(function, asyncio.get_running_loop())
    result = program.resume(program.switch, more)
    while not program.dead:
        try:
            with own_tasks.hidden():
                step = partial(program.switch, await result)
        except GeneratorExit:
            raise
        except BaseException as error:  # noqa: BLE001 (the function gets it)
            step = partial(program.throw, error)
        try:
            result = program.resume(step, more)
        except SystemExit:
            if program.loop.cancellation is None:
                raise
    if program.loop.cancellation is not None:
        raise program.loop.cancellation
    return result


class WouldBlock(BaseException):
    """Aborts a function that juneau calls on trial (`call_unless_it_blocks`), to see whether it only returns
    an application. It is raised inside that function when the function begins to use an event loop.
    """


def call_unless_it_blocks(function: Callable[[], object], more: Replacements) -> object:
    """Call `function`, with the event loop functions and those in `more` replaced, and return its result. If
    it begins to use an event loop, WouldBlock is raised inside it, and reaches the caller.
    """
    program = _Program(function, None)
    return program.resume(program.switch, more)


class _ProgramLoop(asyncio.AbstractEventLoop):  # the rest of its methods are added below
    def __init__(self, loop: asyncio.AbstractEventLoop | None) -> None:
        self._running = loop
        self.program_tasks: set[asyncio.Task[object]] = set()
        self._stop: asyncio.Future[None] | None = None
        self._is_waiting = False
        self.cancellation: asyncio.CancelledError | None = None
        """The CancelledError that `run_forever` has caught, or None. `call` raises it when the blocking
        function has ended.
        """

    def _real(self, *args: object) -> asyncio.AbstractEventLoop:
        if self._running is None:
            for coroutine in filter(asyncio.iscoroutine, args):
                coroutine.close()
            raise WouldBlock
        return self._running

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[_T]:
        task: asyncio.Task[_T] = self._real(coro).create_task(coro, **options)
        self.program_tasks.add(task)
        task.add_done_callback(self.program_tasks.discard)
        return task

    def run_until_complete(self, future: Awaitable[_T]) -> _T:  # type: ignore[override]
        future = asyncio.ensure_future(future, loop=self._real(future))
        self._is_waiting = True
        try:
            return wait(future)
        finally:
            self._is_waiting = False

    def run_forever(self) -> None:
        """Wait until `stop` is called. A cancellation acts like `stop` from a signal handler, so that the
        code after this call tidies up.
        """
        if self.cancellation is not None:
            raise self.cancellation
        self._stop = self._real().create_future()
        try:
            self.run_until_complete(self._stop)
        except asyncio.CancelledError as error:
            self.cancellation = error

    def stop(self) -> None:
        if self._stop is not None and not self._stop.done():
            self._stop.set_result(None)

    def close(self) -> None:
        for task in self.program_tasks:
            task.cancel()

    def is_running(self) -> bool:
        return self._is_waiting

    def is_closed(self) -> bool:
        return False

    def get_debug(self) -> bool:
        return False

    def _ignore(self, *args: object, **kwargs: object) -> None:
        """Do nothing, because a program must not configure the real loop, which has other users."""

    set_debug = set_default_executor = set_exception_handler = set_task_factory = _ignore

    def _done(self, *args: object, **kwargs: object) -> Coroutine[object, object, None]:
        return asyncio.sleep(0)

    shutdown_asyncgens = shutdown_default_executor = _done


def _delegate(name: str) -> Callable[..., object]:
    return lambda self, *args, **kwargs: getattr(self._real(), name)(*args, **kwargs)


for _name in vars(asyncio.AbstractEventLoop).keys() - vars(_ProgramLoop).keys():
    if not _name.startswith("_"):
        setattr(_ProgramLoop, _name, _delegate(_name))


def own_loop(*args: object, **kwargs: object) -> _ProgramLoop:
    """Return the proxy that the running blocking function uses as its event loop. Call this only in such a
    function.
    """
    return cast(_Program, getcurrent()).loop


def _init_runner(real: Callable[..., None], runner: asyncio.Runner, **options: object) -> None:
    real(runner, loop_factory=own_loop)


def refuse(what: str, advice: str = USE_ASYNCIO) -> Callable[..., NoReturn]:
    def method(*args: object, **kwargs: object) -> NoReturn:
        raise CannotRun(f"{what} ({advice})")

    return method


_REPLACED: Replacements = {
    **{
        f"{module}:{name}": own_loop
        for module in ("asyncio", "asyncio.events", "uvloop")
        for name in ("new_event_loop", "get_event_loop", "_get_event_loop")
    },
    "asyncio:set_event_loop": lambda real, loop: None,
    "asyncio.events:set_event_loop": lambda real, loop: None,
    "asyncio:Runner.__init__": _init_runner,
    "uvloop:run": lambda real, main, **options: asyncio.run(main),
    "signal:signal": lambda real, number, handler: signal.SIG_DFL,
    "asyncio:BaseEventLoop.run_forever": refuse(
        "it runs an event loop of its own", f"call asyncio.run, or {USE_DAEMONSET}"
    ),
    "socketserver:BaseServer.serve_forever": refuse("socketserver uses blocking sockets"),
    "trio:run": refuse("trio has an event loop of its own"),
    "twisted.internet.base:ReactorBase.startRunning": refuse("Twisted has an event loop of its own"),
}


def _find(place: str) -> tuple[object, str] | None:
    """Return the module or class that has the attribute at `place` (`MODULE:NAME` or `MODULE:CLASS.NAME`),
    and the attribute's name. Return None if it does not exist or the module was not imported yet.
    """
    module, _, path = place.partition(":")
    *owners, name = path.split(".")
    owner: object = sys.modules.get(module)
    with suppress(AttributeError):
        for each in owners:
            owner = getattr(owner, each)
        if owner is not None and name in vars(owner):
            return owner, name
    return None


@contextmanager
def _replaced(replacements: Replacements) -> Iterator[None]:
    with ExitStack() as undo:
        for place, new in replacements.items():
            found = _find(place)
            if found is not None:
                patch = AttributePatch(*found, partial(_only_for_programs, new=new))
                patch.apply()
                undo.callback(patch.undo)
        yield


def _only_for_programs(real: Callable[..., object], new: Callable[..., object]) -> Callable[..., object]:
    """Return a function that calls `new(real, …)` in the greenlet of a blocking function, and `real(…)`
    everywhere else.

    The check is needed because other threads run while the replacement is installed, and a module that is
    imported meanwhile keeps a reference to the replacement.
    """

    @wraps(real)
    def either(*args: object, **kwargs: object) -> object:
        if isinstance(getcurrent(), _Program):
            return new(real, *args, **kwargs)
        return real(*args, **kwargs)

    return either
