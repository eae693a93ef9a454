"""Runs a test and its async fixtures in one task, so that a fixture can hold a task group or a timeout."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar, Token, copy_context
from typing import Any, Final, TypeAlias, cast

from juneau.netstack.types import SECOND
from juneau.testing.network.errors import Stuck
from juneau.testing.network.hosts.host import Boot, Host
from juneau.testing.network.network import UNWIND, Network
from juneau.testing.network.scheduler.loop import CURRENT_BOOT, OUTLASTS_RUN

Variables: TypeAlias = dict[ContextVar[Any], Any]
_Outcome: TypeAlias = asyncio.Future[tuple[Any, BaseException | None]]
_UNSET: Final = object()


def variables() -> Variables:
    """Return the current context variables with their values, except for `CURRENT_BOOT` and `OUTLASTS_RUN`,
    which the simulation sets itself.
    """
    return {key: value for key, value in copy_context().items() if key not in (CURRENT_BOOT, OUTLASTS_RUN)}


def _changed(before: Variables, after: Variables) -> Variables:
    return {key: value for key, value in after.items() if before.get(key, _UNSET) is not value}


class FixtureTask:
    """The task that runs a test and its async fixtures, one step at a time.

    A step is the test's body, or the setup or teardown of a fixture. Plain fixtures run in pytest's context,
    and the task has its own. Changes of context variables are copied between the two.
    """

    def __init__(self, host: Host, name: str, inherited: Variables) -> None:
        """Prepare a task on `host`. The code that it runs sees the context variables `inherited`, in addition
        to those of pytest's context.
        """
        self._host = host
        self._name = name
        self._inherited = inherited
        self._network = cast("Network", host.network)
        self._task: asyncio.Task[None] | None = None
        self._set_by_step: Variables = {}
        self.was_cancelled_between_steps = False
        """Whether the task has ignored a cancellation, such as that of a task group whose task has failed."""

    def run(self, step: Callable[[], Awaitable[Any]]) -> Any:
        """Run the network until the task has awaited `step()`. Return its result."""
        __tracebackhide__ = True
        network = self._network
        try:
            network._check_run(self._host)
            with network._simulated():
                task = self._running_task()
                outcome: _Outcome = network.loop.create_future()
                self._steps.put_nowait((step, self._inherited | variables(), outcome))
                try:
                    result, error = network._wait(task, outcome)
                finally:
                    if not outcome.done():
                        self._cancel_step(task, outcome)
            if error is not None:
                raise error
        except BaseException as raised:
            network.explain(raised)
            raise
        return result

    @contextlib.contextmanager
    def exported(self) -> Iterator[None]:
        """During the block, give the caller the context variables that the coroutine of the last `run` has
        set.
        """
        with contextlib.ExitStack() as undo:
            for variable, value in self._set_by_step.items():
                undo.callback(variable.reset, variable.set(value))
            yield

    def close(self) -> None:
        task = self._task
        self._task = None
        if task is not None and not self._network.loop.is_closed():
            task.cancel()

    def _running_task(self) -> asyncio.Task[None]:
        boot = self._host.boot
        loop = self._network.loop
        if self._task is None or loop.boot_of(self._task) is not boot:
            self._steps = asyncio.Queue[tuple[Callable[[], Awaitable[Any]], Variables, _Outcome]]()
            context = boot.context.copy()
            context.run(OUTLASTS_RUN.set, True)  # a plain test may call `Network.run`
            serving: Any = self._serve(boot)
            serving.__qualname__ = self._name  # for reports
            self._task = loop.create_task(serving, context=context)
        return self._task

    def _cancel_step(self, task: asyncio.Task[None], outcome: _Outcome) -> None:
        """Cancel the running test body or fixture after a deadlock or a real timeout, so that the task can
        tear the fixtures down. If it has not ended after `UNWIND` of virtual time, the task is abandoned.
        """
        task.cancel()
        try:
            with self._network._deadline(UNWIND / SECOND):
                self._network.loop.run_until_complete(outcome)
        except Stuck:
            self._task = None

    async def _serve(self, boot: Boot) -> None:
        __tracebackhide__ = True
        OUTLASTS_RUN.set(False)
        task = asyncio.current_task()
        steps = self._steps
        imported: Variables = {}
        tokens: dict[ContextVar[Any], Token[Any]] = {}
        while task is not None and self._task is task and boot.alive:
            try:
                step, outer, outcome = await steps.get()
            except asyncio.CancelledError:
                self.was_cancelled_between_steps = True
                continue
            for variable in tokens.keys() - outer.keys():
                variable.reset(tokens.pop(variable))
            for variable, value in _changed(variables(), _changed(imported, outer)).items():
                tokens.setdefault(variable, variable.set(value))
            imported = outer
            before = variables()
            try:
                outcome.set_result((await step(), None))
            except GeneratorExit:
                raise
            except BaseException as error:  # noqa: BLE001 (`run` raises it; pytest.skip raises no Exception)
                outcome.set_result((None, error))
            self._set_by_step = _changed(before, variables())
