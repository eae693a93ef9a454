"""The network of one example of a `NetworkMachine`, which is in the test's own process.

The network runs only during a *step*: a rule, an invariant, `__init__` or `teardown`. All patches of the
standard library end with each step, so Hypothesis draws and shrinks in an unchanged process.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import sys
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from types import SimpleNamespace
from typing import Any, Final

from hypothesis.errors import HypothesisException, StopTest

from juneau.base.attribute_patch import AttributePatch
from juneau.netstack.tcp import TcpConnection
from juneau.netstack.types import SECOND
from juneau.testing.fuzz.async_rules import leaks, real_network_guard
from juneau.testing.fuzz.async_rules.faults import Faults
from juneau.testing.fuzz.async_rules.interruptions import InterruptedRule
from juneau.testing.fuzz.async_rules.reports import StepCancelled, capture_path, interruptible
from juneau.testing.fuzz.exceptions import summarize
from juneau.testing.fuzz.run import FLIGHT_S
from juneau.testing.fuzz.target import FuzzError, Target, Testbed, patch_process
from juneau.testing.network import Host, OutOfTime, Stuck
from juneau.testing.network.fixture_task import FixtureTask
from juneau.testing.network.hosts.capture import CaptureLog, Recording
from juneau.testing.network.scheduler.loop import CURRENT_BOOT, OUTLASTS_RUN, TaskOwner, running_boot
from juneau.testing.network.scheduler.uncaught import PROGRAMMING_ERRORS, is_lost_connection
from juneau.testing.services import LOGS

_LONG_STALL_S: Final = 0.1
"""The virtual seconds from which a blocked event loop may explain a failure. A threaded server answers a
blocking call sooner.
"""
_CLIENT_ADDRESS: Final = "192.0.2.2"
"""The address from which the rules reach hosts outside 127.0.0.0/8, such as the relay to a real server."""


class Example:
    def __init__(
        self,
        name: str,
        target: Target,
        vpcs: Sequence[str],
        *,
        date: datetime | None,
        may_raise: type[BaseException] | tuple[type[BaseException], ...],
        timeout_s: float,
        checks_leaks: bool,
    ) -> None:
        """Start the server, and add the hosts of its clients. `name` is that of the machine's class."""
        self._name = name
        self._may_raise = may_raise
        self._timeout_s = timeout_s
        self._has_started = False
        self.is_in_step = False
        self._uncaught: list[BaseException] = []
        """The exceptions of the server and of background tasks that have failed the example."""
        self._lost_upstream: BaseException | None = None
        """An upstream server's uncaught error for a lost connection, which asyncio is about to log. That
        would give a traceback for each of our resets.
        """
        self._rules_run = 0
        self._caught: list[str] = []
        """A line for each rule that a stall or a cancellation has ended."""
        self.clients: list[Host] = []
        """The hosts on which rules run. The first is the default."""
        self.pods: dict[str, Host] = {}
        """The Pod on which rules run in each VPC, by the VPC's name."""

        real_network_guard.refuse_port(None)  # an earlier machine's `teardown` may not have been called
        with patch_process():
            self.bed = Testbed(target, 0, date=date, capture=None, first_vpc=vpcs[0] if vpcs else "")
        self.net = self.bed.net
        self.net.loop.uncaught.report = self._on_uncaught
        self._packets = self._record_packets()
        try:
            with self._patched():
                self.net.complete(self._start_server(vpcs), on=self.net.host("fuzzer", "192.0.2.1"))
                self.clients = self._add_clients(vpcs)
        except BaseException:
            self.close(has_failed=True)
            raise

        self._has_started = True
        self.faults = Faults(self.bed, self.clients)
        self._leak_check = leaks.LeakCheck(self.bed, self.clients) if checks_leaks else None
        self.net.loop.on_created = self._on_created
        # All async steps share one task, because a task group must end in the task that began it.
        self._task = FixtureTask(self.clients[0], name, {})
        real_network_guard.refuse_port(self.bed.port)

    def _record_packets(self) -> Recording:
        if not isinstance(self.net._capture, Recording):  # juneau's pytest plugin may record already
            self.net._capture = Recording()
            self.net.wire.log = CaptureLog(self.net.capture_packet)
        return self.net._capture

    def _on_created(self, created: asyncio.Task[Any] | TcpConnection) -> None:
        if self._leak_check is not None:
            self._leak_check.record_origin(created)
        if isinstance(created, TcpConnection) and (boot := running_boot()) is not None:
            self.faults.on_opened(boot.host, created)

    async def _start_server(self, vpcs: Sequence[str]) -> None:
        # The exception of a server's task then counts at once, and not only when the task is destroyed.
        OUTLASTS_RUN.set(True)
        await self.bed.start()
        for name in vpcs:
            assert self.bed.vpcs is not None
            await self.bed.vpcs.add(name)

    def _add_clients(self, vpcs: Sequence[str]) -> list[Host]:
        if self.bed.vpcs is None:
            return [self.bed.add_client(outer_address=_CLIENT_ADDRESS)]

        net = self.bed.vpcs.net
        of_setup = [host for host in net.hosts.values() if host.vpc]
        for name in vpcs or [self.bed.vpcs.first.name]:
            pod = next((host for host in of_setup if host.vpc == name), None)
            self.pods[name] = pod or net.pod(name, namespace=name if vpcs else "default")
        return list(dict.fromkeys([*self.pods.values(), *of_setup]))

    # Steps

    def run_step(
        self, name: str, step: Callable[[], Any], *, has_faults: bool = False, waits_s: float = 0
    ) -> Any:
        """Call `step` on the first client's host, await it if it is async, and return its result.

        With `has_faults`, the planned faults apply to it, and the result may be an `InterruptedRule`.
        `waits_s` is added to its time limit.
        """
        __tracebackhide__ = True
        if self.is_in_step:  # one rule calls another
            return step() if self.net.loop.is_running() else self._awaited(step())

        self.net.threads.stalls.clear()
        if has_faults:
            self._rules_run += 1
            waits_s += self.faults.interruptions.planned_stall_s
        try:
            return self._run_on_host(name, step, has_faults, self._timeout_s + waits_s)
        except (HypothesisException, StopTest, KeyboardInterrupt):  # no failure of the example, as `assume`
            raise
        except BaseException as error:
            self._explain_mistakes(name, error)
            self._add_notes(error)
            raise

    def wait(self, seconds: float) -> None:
        """Let virtual time pass, as a step of its own."""
        __tracebackhide__ = True
        if self.net.loop.is_running():
            raise FuzzError(
                "let_time_pass: an async rule cannot call it (use `await asyncio.sleep(seconds)`)"
            )
        self.run_step("let_time_pass", lambda: asyncio.sleep(seconds), waits_s=seconds)

    def check_leaks(self) -> None:
        """Raise AssertionError if the model checks for leaks, and something is not released."""
        __tracebackhide__ = True
        if self._leak_check is not None:
            self.run_step("teardown", self._leak_check.run, waits_s=leaks.LONGEST_S)

    def _run_on_host(self, name: str, step: Callable[[], Any], has_faults: bool, limit_s: float) -> Any:
        __tracebackhide__ = True
        faults = self.faults.during_rule() if has_faults else contextlib.nullcontext(False)
        # The step's error is kept, and not handled while the network runs on. It would become the context of
        # the server's exception, and Hypothesis would report that again for each symptom that a client has.
        failure: Exception | None = None
        self.is_in_step = True
        try:
            with self._patched(), self.net.entered(self.clients[0]), _as_current_loop(self.net.loop):
                try:
                    with faults as may_be_held_up, self._time_limit(name, limit_s):
                        if has_faults:
                            result = self.faults.interruptions.run_rule(step, self._awaited)
                            self._note_interruption(name, result)
                        else:
                            result = self._awaited(step())
                except HypothesisException:
                    raise
                except Exception as error:  # noqa: BLE001 (it is raised below)
                    failure = error
                if failure is None:
                    self._task.run(lambda: self._let_server_react(may_be_held_up))
                elif not isinstance(failure, Stuck) and not self._is_uncaught(failure):
                    # A server may close the connection before it raises the exception that is the cause.
                    self._task.run(lambda: asyncio.sleep(FLIGHT_S))
        except asyncio.CancelledError as error:
            raise StepCancelled(
                f"{self._name}.{name} was cancelled (if a task group has done that, leave the group in an"
                " async `teardown`, which then shows the exception of its task)"
            ) from error
        except Exception as cause:
            if failure is None:
                raise
            if not self._is_uncaught(failure):  # otherwise the earlier exception is the cause
                summary = f"{type(failure).__name__}: {failure}".removesuffix(": ")
                cause.add_note(f"{self._name}.{name} has failed too, with {summary}")
                raise
        finally:
            self.is_in_step = False
            self.faults.excuses.end_step()
        if failure is not None:
            raise failure
        return result

    def _note_interruption(self, name: str, result: object) -> None:
        if isinstance(result, InterruptedRule):
            self._caught.append(f"  {result.error} in rule {self._rules_run} of the example, {name}")

    def _awaited(self, returned: Any) -> Any:
        """Return `returned`, or its result if it is a coroutine. That runs on the caller's host."""
        __tracebackhide__ = True
        boot = CURRENT_BOOT.get()

        async def on_callers_host() -> Any:
            __tracebackhide__ = True
            with running_on(boot):
                return await returned

        return self._task.run(on_callers_host) if inspect.iscoroutine(returned) else returned

    async def _let_server_react(self, may_be_held_up: bool) -> None:
        """Let the packets of a step arrive, so that the server's exception fails the step that causes it."""
        if may_be_held_up:
            await self.faults.wait_for_delivery()
        await asyncio.sleep(FLIGHT_S)

    @contextlib.contextmanager
    def _time_limit(self, name: str, limit_s: float) -> Iterator[None]:
        __tracebackhide__ = True
        deadline = self.net.clock.now + round(limit_s * SECOND)
        try:
            with self.net._deadline(limit_s):
                yield
            # A blocking client gets OutOfTime from its socket, and may take it for a timeout of its own.
            if self.net.clock.now >= deadline:
                raise OutOfTime(self.net.loop.parked(), self.net.now)
        except Exception as error:
            step = f"{self._name}.{name}"
            if self.net.clock.now >= deadline:
                error.add_note(f"{step} has not finished in {limit_s:g} virtual seconds (timeout_s).")
            elif isinstance(error, Stuck):
                error.add_note(f"{step} can never finish.")
            raise

    def close(self, *, has_failed: bool) -> None:
        """Stop the server. Raise its exception, unless that would hide why the example has failed."""
        __tracebackhide__ = True
        real_network_guard.refuse_port(None)
        try:
            with self._patched():
                if self._has_started:
                    self._task.close()
                self.bed.close()
        except Exception as error:
            if not has_failed:
                self._add_notes(error)
                raise

    def is_from_cancellation(self, failure: BaseException) -> bool:
        """Return whether `failure` follows a cancellation of the task in which the async steps run."""
        if isinstance(failure, StepCancelled):
            return True
        return self._task.was_cancelled_between_steps and not self._is_uncaught(failure)

    def _explain_mistakes(self, name: str, error: BaseException) -> None:
        """Add a note to `error` if the step has used an async client as a blocking one, or the reverse."""
        if isinstance(error, RuntimeError) and str(error) == "no running event loop":
            error.add_note(
                f"{self._name}.{name} needs an event loop, which runs only in an `async def`. Create async"
                " clients in an async method with @initialize()."
            )
        blocked_s = sum(self.net.threads.stalls[host.name] for host in self.clients) / SECOND
        if blocked_s >= _LONG_STALL_S:
            error.add_note(
                f"A blocking call in async code of {self._name}.{name} has stopped the event loop for"
                f" {blocked_s:g} virtual seconds, and so an async server too. Call a blocking client from a"
                " plain `def`, or with asyncio.to_thread."
            )

    def _add_notes(self, error: BaseException) -> None:
        if self._caught:
            advice = (
                "The calls of such a rule may or may not have reached the server. If that explains this"
                f" failure, bring your model up to date in {self._name}.on_cancel."
            )
            error.add_note("\n".join(["Before this failure, the machine has caught:", *self._caught, advice]))
        path = capture_path(self._name, error)
        self._packets.save(path)
        error.add_note(f"Packets: {path}")

    # Exceptions

    @contextlib.contextmanager
    def _patched(self) -> Iterator[None]:
        def observed(real: Callable[..., Any]) -> Callable[..., Any]:
            return lambda logger, record: self._on_log(logger, record) and real(logger, record)

        # A handler of ours would miss the records of loggers that do not propagate, such as uvicorn's.
        patch = AttributePatch(logging.Logger, "filter", observed)
        with interruptible(), real_network_guard.suspended(), patch_process() as undo:
            patch.apply()
            undo.callback(patch.undo)
            yield

    def _on_log(self, logger: logging.Logger, record: logging.LogRecord) -> bool:
        """Fail the example if the record shows that a request handler or a client library has crashed,
        because libraries catch and log that. Return whether the record is to be logged.

        An exception that fails the example is not logged, or shrinking would log it hundreds of times.
        """
        boot = running_boot()
        error = record.exc_info[1] if isinstance(record.exc_info, tuple) else sys.exception()
        if error is not None and error is self._lost_upstream:
            self._lost_upstream = None
            return False
        if boot is None or not boot.alive or boot.host.network is not self.net:
            return True
        if error is None:
            return True
        is_bug = self._is_logged_bug(logger, record, error)
        if is_bug:
            self.faults.excuses.on_logged(error)
        elif record.levelno < logging.ERROR:
            return True

        # `ServiceNetwork` fails the run for each error that reaches these loggers.
        if logger in LOGS and record.levelno >= logging.ERROR:
            self._uncaught.append(error)
            return not self._is_allowed(error)

        # What asyncio logs has passed `_on_uncaught` already, or is a future of an earlier example that the
        # garbage collector destroys now.
        if record.exc_info and logger.name != "asyncio" and (is_bug or boot.host not in self.clients):
            raised = summarize(error, is_uncaught=False)
            if raised.is_defect and not raised.is_caught_by_user:
                self._on_uncaught(error, boot)
        return error is not self.net._failure

    def _is_logged_bug(self, logger: logging.Logger, record: logging.LogRecord, error: BaseException) -> bool:
        """Return whether the record shows a programming error that no `except` clause has expected."""
        if not self._has_started or logger.name == "asyncio" or not isinstance(error, PROGRAMMING_ERRORS):
            return False
        is_shown = bool(record.exc_info) or record.levelno >= logging.WARNING
        return is_shown and not self._is_allowed(error) and not summarize(error).is_caught_by_name

    def _on_uncaught(self, error: BaseException, boot: Any) -> None:
        if not self._is_allowed(error):
            error.add_note(f"Uncaught on the host {boot.host.name}, at {self.net.now:.6f} virtual seconds.")
            self._uncaught.append(error)
            self.net.fail(error)
        elif is_lost_connection(error) and boot.host in self.faults.upstream_hosts():
            self._lost_upstream = error

    def _is_uncaught(self, error: BaseException) -> bool:
        return any(error is each for each in self._uncaught)

    def _is_allowed(self, error: BaseException) -> bool:
        """Return whether `error` is expected, such as a lost connection. None is while the server starts."""
        return self._has_started and (isinstance(error, self._may_raise) or summarize(error).is_expected)


@contextlib.contextmanager
def running_on(boot: TaskOwner | None) -> Iterator[None]:
    """Run the block on the host with this `Boot`, to which its new sockets and tasks then belong."""
    before = CURRENT_BOOT.get()
    CURRENT_BOOT.set(boot)
    try:
        yield
    finally:
        CURRENT_BOOT.set(before)


@contextlib.contextmanager
def _as_current_loop(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """During the block, let `asyncio.get_event_loop` return `loop` in plain functions too.

    Some clients, such as grpclib's, store that loop when they are created. `set_event_loop` cannot be undone,
    because asking for the previous loop would create one.
    """
    get_policy = getattr(asyncio.events, "_get_event_loop_policy", None) or asyncio.get_event_loop_policy
    of_thread: Any = getattr(get_policy(), "_local", SimpleNamespace(_loop=None))
    before, of_thread._loop = of_thread._loop, loop
    try:
        yield
    finally:
        of_thread._loop = before
