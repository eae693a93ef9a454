"""The class `NetworkMachine`, and the decorators for its rules and invariants.

We have our own `rule`, `initialize` and `invariant`, because Hypothesis keeps the function that its decorator
was given. So our decorators wrap the method first, and then call those of Hypothesis. A method with
Hypothesis' own decorator is refused: if it is async, it would pass without running, and otherwise it would
use the real network. To recognise such a method, we read Hypothesis' private markers, but never change them.

The `TestCase` drops Hypothesis' default deadline. A state machine has none, but `@settings(max_examples=…)`
brings it back unnoticed, and an example takes longer than 200 ms on a busy machine. The `TestCase` also drops
the phase `explain`, which traces each line of the simulated network, and then names mostly lines of juneau.
Finding and shrinking a bug of a small server took 16.7 s of CPU time with that phase, and 3.5 s without
(three seeds, Python 3.11).

A plain method has no running event loop, not even `__init__`, because blocking clients must run the network
themselves. `asyncio.get_event_loop` still returns the simulated loop there, as it returns a program's future
loop before `run_until_complete`.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import math
import sys
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from datetime import datetime
from typing import Any, ClassVar, Final, TypeAlias, TypeVar

import hypothesis
from hypothesis import Phase, stateful
from hypothesis.stateful import RuleBasedStateMachine

from juneau.testing.fuzz.async_rules import drawing, shrinking
from juneau.testing.fuzz.async_rules.example import Example, running_on
from juneau.testing.fuzz.async_rules.interruptions import InterruptedRule
from juneau.testing.fuzz.async_rules.reports import Interrupted
from juneau.testing.fuzz.async_rules.upstream import Cut, Place
from juneau.testing.fuzz.options import check_call_runs, check_outside_network, faults_of, steps_of
from juneau.testing.fuzz.run import PATIENCE_S
from juneau.testing.fuzz.target import FuzzError, Target, load_for_tenants, load_server, real_address
from juneau.testing.network import Host, Network
from juneau.testing.network.scheduler.loop import running_boot

_TCP_FAULTS: Final = "split", "loss", "delay", "pause"
"""The default faults, which break no connection."""
_UDP_FAULTS: Final = "delay", "pause"
"""The default faults for a UDP server. UDP repeats no lost datagram, so a model would have to expect loss."""
_END_S: Final = 1.0
"""The virtual seconds that the server gets after `teardown`, in which it may fail on a closed connection."""

_T = TypeVar("_T")
_Decorator: TypeAlias = Callable[[Callable[..., Any]], Callable[..., Any]]


def rule(**arguments: Any) -> _Decorator:
    """Hypothesis' `rule` for a `NetworkMachine`. The method runs on a simulated host, and may be async."""
    has_target = arguments.get("target") is not None or bool(arguments.get("targets"))
    return _on_host(stateful.rule(**arguments), "rule", has_target=has_target)


def initialize(**arguments: Any) -> _Decorator:
    """Hypothesis' `initialize` for a `NetworkMachine`. The method runs on a simulated host, and may be
    async.
    """
    return _on_host(stateful.initialize(**arguments), "initialize")


def invariant(*, check_during_init: bool = False) -> _Decorator:
    """Hypothesis' `invariant` for a `NetworkMachine`. The method runs on a simulated host, and may be async.
    It gets no faults.
    """
    return _on_host(stateful.invariant(check_during_init=check_during_init), "invariant")


def _on_host(of_hypothesis: _Decorator, role: str, *, has_target: bool = False) -> _Decorator:
    """`role` is the name of the decorator. `has_target` says whether a rule's result goes into a bundle."""

    def decorate(method: Callable[..., Any]) -> Callable[..., Any]:
        check_call_runs(method.__qualname__, inspect.unwrap(method), is_awaited=True)
        is_async = inspect.iscoroutinefunction(inspect.unwrap(method))

        @functools.wraps(method)
        def run(self: Any, /, *args: Any, **kwargs: Any) -> Any:
            __tracebackhide__ = True
            step = functools.partial(method, self, *args, **kwargs)
            if not isinstance(self, NetworkMachine):
                if is_async:
                    raise FuzzError(
                        f"{method.__qualname__}: it is async (derive the class from NetworkMachine)"
                    )
                return step()

            example = self._example
            if role == "invariant" or example.is_in_step:
                return example.run_step(method.__name__, step)

            def run_step() -> Any:
                __tracebackhide__ = True
                result = example.run_step(method.__name__, step, has_faults=role == "rule")
                if not isinstance(result, InterruptedRule):
                    return result
                example.run_step("on_cancel", self.on_cancel)
                return stateful.multiple() if has_target else None

            if role == "initialize":
                self._fault_drawer.on_initialized()
            return shrinking.run_recorded(type(self), run, kwargs, run_step)

        # The wrappers of Hypothesis copy these attributes.
        vars(run).update(runs_on_host=role, on_host=run)
        return of_hypothesis(run)

    return decorate


class _StartsServer(stateful.StateMachineMeta):
    """A metaclass that starts the server before `__init__`, and then runs `__init__` on a simulated host."""

    def __call__(cls, *args: Any, **kwargs: Any) -> Any:
        __tracebackhide__ = True
        shrinking.begin_example()
        machine: Any = cls.__new__(cls, *args, **kwargs)  # type: ignore[arg-type]
        example = machine._example = machine._start_example()
        try:
            machine._fault_drawer = drawing.FaultDrawer(machine, _faults_of(cls, is_udp=example.bed.udp))
            example.run_step("__init__", functools.partial(machine.__init__, *args, **kwargs))
        except BaseException:  # Hypothesis calls no `teardown` then
            example.close(has_failed=True)
            raise
        # An override of `teardown` may be async, and need not call `super().teardown()`.
        machine.teardown = machine._on_teardown
        return machine


class NetworkMachine(RuleBasedStateMachine, metaclass=_StartsServer):
    """The base of a state machine that tests a server with a real client library, or tests that client.

    Subclass it, set `server`, and write rules with `rule`, `initialize` and `invariant` of this module. They
    may be async or blocking, and run on a simulated host, as do `__init__` and `teardown`. Connect to
    `address` and `port`. Hypothesis draws faults for each rule, such as lost packets. They also hit the
    server's connections to upstream servers, which are the hosts that `setup_network` adds.

    Each example gets a new network, and starts the server again. An example also fails if the server or a
    client's background task does not catch an exception, or if a rule can never finish. The error then has a
    note with the path of a packet capture. The server is in the test's own process, so its global variables
    outlast an example: reset them in `setup_network`.

    All async methods run in one task, so you can enter a task group in `initialize`, and leave it in
    `teardown`, which then raises the exceptions of its tasks. Blocking methods do not see the context
    variables that async methods set. A rule may listen on 127.0.0.1, where a server that is no service can
    reach it.
    """

    server: ClassVar[Any] = None
    """The server, as for `fuzz`: a handler, a function that starts a server, or whatever `juneau serve`
    takes. "localhost:PORT" names a real TCP server that is already running. Its data outlasts an example, so
    reset that data in `setup_network`, which can reach the real network. Its timers run in real time.
    """
    tcp: ClassVar[int | None] = None
    """The server's TCP port. Without `tcp` and `udp`, the only port on which the server listens is used."""
    udp: ClassVar[int | None] = None
    """The server's UDP port."""
    vpcs: ClassVar[Sequence[str]] = ()
    """The names of the VPCs in which the server runs as a service; see `on`. They have the same addresses
    and settings, and each has a Pod in the namespace of its name, unless `setup_network` creates others.
    """
    faults: ClassVar[Collection[str] | None] = None
    """The names of the faults to draw. The default is "split", "loss", "delay" and "pause", and for a UDP
    server "delay" and "pause". If you add "reset", "outage" or "early_fin", the model must expect failed
    calls; see `excuse_failure` and `excuse_error_answer`. If you add "stall" or "cancel", see `on_cancel`.
    """
    finds_races: ClassVar[bool] = False
    """Whether to add "stall" and "cancel" to `faults`, and to check for leaks."""
    checks_leaks: ClassVar[bool | None] = None
    """Whether an example fails if the clients have a task or a TCP connection left after `teardown`, or if
    the server keeps a connection that they have closed. By default, that is checked if the model has a
    `teardown` or `finds_races`. Threads, listeners, UDP sockets and the server's tasks are not checked.
    """
    pauses_s: ClassVar[Sequence[float]] = 0.1, 7, 61
    """The virtual seconds that the fault "pause" chooses from."""
    stalls_s: ClassVar[Sequence[float]] = 0.06, 1.1, 7
    """The virtual seconds that the fault "stall" chooses from. One must exceed the timeout to be tested."""
    timeout_s: ClassVar[float] = PATIENCE_S
    """The virtual seconds after which a rule counts as one that can never finish."""
    may_raise: ClassVar[type[BaseException] | tuple[type[BaseException], ...]] = ()
    """The classes of uncaught exceptions that fail no example, besides lost connections and timeouts. If such
    an exception is logged, faults still excuse failed calls.
    """
    date: ClassVar[datetime | None] = None
    """The hosts' wall clock at the start of each example, as for `Network`."""

    _example: Example
    _fault_drawer: drawing.FaultDrawer

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        cls.TestCase.setUp = _adjust_default_settings  # type: ignore[method-assign,assignment]
        cls.TestCase.runTest = functools.wraps(cls.TestCase.runTest)(  # type: ignore[method-assign,assignment]
            lambda test: shrinking.run_test(cls, test.settings)
        )

    def check_invariants(self, *args: Any, **kwargs: Any) -> None:
        """Draw the faults for the next rule, and run the invariants. Only Hypothesis calls this."""
        __tracebackhide__ = True
        self._fault_drawer.draw_faults()
        super().check_invariants(*args, **kwargs)

    # For subclasses

    @property
    def network(self) -> Network:
        """The network of this example. For a service, it is a `ServiceNetwork`."""
        return self._example.net

    @property
    def address(self) -> str:
        """The server's IP address, as the host on which the rule is running reaches it."""
        boot = running_boot()
        return self._example.bed.address_for(self._example.clients[0] if boot is None else boot.host)

    @property
    def port(self) -> int:
        """The server's port."""
        return self._example.bed.port

    @property
    def now(self) -> float:
        """The virtual time, in seconds."""
        return self._example.net.now

    def excuse_failure(self, error: BaseException) -> bool:
        """Return whether a fault explains that a call has failed with `error`. Call it once for each failure.

        Only errors of connections and timeouts are excused, and none that wraps a programming error, such as
        an AttributeError, or that follows the log record of one. An outage or a failed upstream connection
        excuses the failures in its rule, and a stall the timeouts in its rule. A stall of 2 s or more also
        excuses lost connections there.

        Each connection that a fault has ended excuses the failures in one rule, which may be a later one.
        That excuse does not apply if the rule has used another connection which the server has then ended, or
        on which the rule may have timed out.
        """
        return self._example.faults.excuses.excuse(error)

    def excuse_error_answer(self) -> bool:
        """Return whether a fault explains that the server has answered with an error, such as a 502.

        That is so only in a rule in which a fault has ended an upstream connection, or which has an upstream
        outage or a stall. Call it only for an answer that reports an error. Compare each other answer with
        your model as usual, because no fault excuses a wrong answer.
        """
        return self._example.faults.excuses.excuse_error_answer()

    async def together(self, *calls: Awaitable[_T]) -> list[_T]:
        """Run `calls` concurrently, wait until all have ended, and return their results. If a call has
        failed, raise its exception.

        The fault "cancel" may hit a single one of the calls. The others then run to their end, and the rule
        counts as cancelled: it gets a `CancelledError`, and `on_cancel` runs. So let each call assert its own
        result.

        The fault "delay" may start the later calls only when the first call's download from an upstream
        server is in progress; see `delay_upstream_answer`.
        """
        __tracebackhide__ = True
        return await self._example.faults.interruptions.together(calls)

    @contextlib.contextmanager
    def on(self, where: str | Host) -> Iterator[Host]:
        """Run the `with` block on the Pod of the VPC named `where`, or on the host `where`. Yield that host.

        Otherwise rules run in the first of `vpcs`. A client may reconnect during any call, so make all calls
        of one client on the same host.
        """
        example = self._example
        host = where if isinstance(where, Host) else example.pods.get(where)
        if host is None:
            raise FuzzError(f"on {where!r}: no such VPC (add it to {type(self).__name__}.vpcs)")
        example.faults.add_client(host)
        with running_on(host.boot):
            yield host

    def setup_network(self, network: Any) -> None:
        """Do nothing. Override this to reset the server's global variables, or to add what the server needs
        to `network`. It runs in each example before the server starts, and before `__init__`.
        """

    def teardown(self) -> Any:
        """Do nothing. Override this to close your clients. The override may be async, and a rule may call
        it. A model with a `teardown` is checked for leaks; see `checks_leaks`.
        """

    def on_cancel(self) -> Any:
        """Do nothing. This runs after a rule was cancelled, or has raised a timeout that a stall has caused.

        The rule's call may or may not have reached the server. Override this to bring your model up to date,
        for example by reconnecting. The override may be async, and gets no faults. If you need the rule's
        arguments, catch `asyncio.CancelledError` in the rule instead. A cancelled rule adds nothing to its
        target bundle.
        """

    # The faults. A test may call these methods itself, as a shrunk example shows.

    def split_segments(self, size: int, *, upstream: bool = False) -> None:
        """During the next rule, let TCP data arrive in pieces of `size` bytes. A large packet gets larger
        pieces, so that it has at most 256.

        Here and in the other methods, `upstream` moves the fault from the clients' connections to those
        between the server and its upstream servers. A "request" is then a packet from the server.
        """
        self._example.faults.plan_split(size, upstream)

    def lose_packets(self, direction: str, *, upstream: bool = False) -> None:
        """For the first 0.1 s of the next rule, lose the packets to the server ("request") or from it
        ("reply"). TCP repeats data after 0.2 s, and a SYN after 1 s. Upstream, no datagram is lost.
        """
        self._example.faults.plan_loss(direction, upstream)

    def delay_packets(self, ms: int, *, upstream: bool = False) -> None:
        """During the next rule, delay each packet by `ms` milliseconds."""
        self._example.faults.plan_delay(ms, upstream)

    def let_time_pass(self, seconds: float) -> None:
        """Let virtual time pass, while the server and the clients' background tasks keep running."""
        __tracebackhide__ = True
        self._example.wait(seconds)

    def reset_connections(self, after_packets: int) -> None:
        """Reset all connections to the server at both ends, once the clients have sent and received
        `after_packets` packets in the next rule. With 0, reset them now.
        """
        __tracebackhide__ = True
        if after_packets:
            self._example.faults.plan_reset(after_packets)
        else:
            self._example.run_step("reset_connections", self._example.faults.reset_connections)

    def begin_outage(self, direction: str, *, upstream: bool = False) -> None:
        """Lose the packets to the server ("request") or from it ("reply") until the next rule has ended, as
        by a client's timeout, but for at most 61 s.
        """
        self._example.faults.plan_outage(direction, upstream)

    def delay_upstream_answer(self, packet: int, after_bytes: int) -> None:
        """In the next rule, hold up an upstream server's answer for 0.1 s, after `after_bytes` bytes of the
        packet with the index `packet`.

        Only the packets with data or a FIN count, of all upstream servers together. `after_bytes` wraps
        around, so -1 is before the packet's last byte. If the rule has fewer packets, nothing is held up.

        Only the first call of `together` starts at once in that rule. The others start when the answer is
        held up or the first call has ended, but after at most 1 s.
        """
        self._plan_cut("delay_upstream_answer", Cut.HOLD, Place(packet, after_bytes))

    def reset_upstream_answer(self, packet: int, after_bytes: int) -> None:
        """In the next rule, reset the connection of an upstream server's answer at both ends. The arguments
        say where, as for `delay_upstream_answer`. The reset may also take the place of a FIN.
        """
        self._plan_cut("reset_upstream_answer", Cut.RESET, Place(packet, after_bytes))

    def end_upstream_answer(self, packet: int, after_bytes: int) -> None:
        """In the next rule, end an upstream server's answer with a FIN, as if that server had crashed. This
        is the fault "early_fin". The arguments say where, as for `delay_upstream_answer`.
        """
        self._plan_cut("end_upstream_answer", Cut.FIN, Place(packet, after_bytes))

    def _plan_cut(self, method: str, cut: Cut, place: Place) -> None:
        if not all(isinstance(each, int) for each in place) or place.packet < 0:
            raise FuzzError(f"{method}: {place} (pass whole numbers, and count the packets from 0)")
        self._example.faults.upstream.plan_cut(cut, place)

    def stall_loop(self, iteration: int, seconds: float) -> None:
        """Block the event loop for `seconds` once it has run `iteration` iterations of the next rule, as if
        the process were busy. The timeouts of the client and of the server that expire meanwhile then fire.

        TCP and threads go on. The iterations in which only the server works count too. If the rule ends
        before that iteration, the fault does not occur.
        """
        _check_iteration("stall_loop", iteration)
        if not 0 < seconds < math.inf:
            raise FuzzError(f"stall_loop: seconds={seconds!r} (pass a finite number above 0)")
        self._example.faults.interruptions.plan_stall(iteration, seconds)

    def cancel_rule(self, iteration: int, call: int | None = None) -> None:
        """Cancel the next rule once the event loop has run `iteration` iterations of it, as `asyncio.timeout`
        would. With 1, that is at its first `await` that waits. A blocking rule is not cancelled.

        With `call`, cancel only the call of `together` with that index, modulo the number of calls. Then only
        the iterations count in which that call starts, begins to wait or is woken. Outside `together`, `call`
        has no effect.
        """
        if call is not None and not isinstance(call, int):
            raise FuzzError(f"cancel_rule: call={call!r} (pass the index of a call of `together`)")
        _check_iteration("cancel_rule", iteration)
        self._example.faults.interruptions.plan_cancel(iteration, call)

    # The start and the end of an example

    def _start_example(self) -> Example:
        __tracebackhide__ = True
        kind = type(self)
        _check_definition(kind)
        check_outside_network()

        real = real_address(kind.server, kind.tcp)
        checks_leaks = kind.checks_leaks
        if checks_leaks is None:
            checks_leaks = kind.finds_races or kind.teardown is not NetworkMachine.teardown

        def start(server: Any) -> Example:
            __tracebackhide__ = True
            port = real.port if real else kind.tcp or kind.udp
            target = Target(server, port, bool(kind.udp), None, None, self.setup_network, None)
            return Example(
                kind.__name__,
                target,
                kind.vpcs,
                date=kind.date,
                may_raise=kind.may_raise,
                timeout_s=kind.timeout_s,
                checks_leaks=checks_leaks,
            )

        # The server is loaded for each example, so that a service is a new object.
        server = real or (load_for_tenants if kind.vpcs else load_server)(kind.server, kind.tcp, kind.udp)
        try:
            example = start(server)
        except Exception as error:
            if not inspect.iscoroutinefunction(server):
                raise
            try:  # as in `fuzz`, the function may need what only a service has, such as its VPC
                example = start(load_server(server, None, None, as_service=True))
            except Exception:  # noqa: BLE001 (the first error is the more likely cause)
                raise error from error.__cause__
        return example

    def _on_teardown(self) -> Any:
        """Stand in for `teardown`. Hypothesis calls it to end the example, but a rule may call it too."""
        __tracebackhide__ = True
        if self._example.is_in_step:  # the rule only wants to close its clients
            return self._example.run_step("teardown", functools.partial(type(self).teardown, self))
        self._end_example()
        return None

    def _end_example(self) -> None:
        __tracebackhide__ = True
        example = self._example
        if example.net.loop.is_closed():
            return

        failure = sys.exception()
        has_failed = failure is not None
        close_clients = functools.partial(type(self).teardown, self)
        try:
            if failure is None:
                example.run_step("teardown", close_clients)
                example.check_leaks()
                example.wait(_END_S)
            elif not isinstance(failure, Interrupted):  # without a time limit, `teardown` could hang too
                _tear_down_after(failure, example, close_clients)
        except BaseException:
            has_failed = True
            raise
        finally:
            example.close(has_failed=has_failed)


def _faults_of(kind: Any, *, is_udp: bool) -> frozenset[str]:
    """Return the names of the faults of a machine's class. Raise FuzzError for an unknown one."""
    if kind.faults is not None:
        names = frozenset(faults_of(kind, drawing.NAMES))
    else:
        names = frozenset(_UDP_FAULTS if is_udp else _TCP_FAULTS)
    return names.union(drawing.INTERRUPTIONS) if kind.finds_races else names


def _check_iteration(method: str, iteration: int) -> None:
    if not isinstance(iteration, int) or iteration < 1:
        raise FuzzError(f"{method}: iteration={iteration!r} (pass a whole number from 1)")


def _tear_down_after(failure: BaseException, example: Example, close_clients: Callable[[], Any]) -> None:
    """Run the `teardown` of an example that has failed. Its own error must not hide `failure`.

    But a task group raises the exceptions of its tasks only when `teardown` leaves it, and they may be the
    cause.
    """
    __tracebackhide__ = True
    is_from_cancellation = example.is_from_cancellation(failure)
    try:
        example.run_step("teardown", close_clients)
    except ExceptionGroup as group:
        group.__context__ = None  # Hypothesis would report it again for each step that it has cancelled
        if is_from_cancellation:
            raise
        failure.add_note(f"`teardown` has then raised {group!r}")
    except Exception:  # noqa: BLE001, S110 (the clients may be broken, or were never created)
        pass


@functools.cache
def _check_definition(kind: type[NetworkMachine]) -> None:
    """Raise FuzzError for a mistake in a machine's class."""
    name = kind.__name__
    if kind.server is None:
        raise FuzzError(f"{name}: it has no server (set the class attribute `server`)")
    if kind.tcp and kind.udp:
        raise FuzzError(f"{name}: it has both `tcp` and `udp` (set one; rules can still use all ports)")
    if real_address(kind.server, kind.tcp) and (kind.udp or kind.vpcs):
        raise FuzzError(
            f"{name}: a running server works only with TCP and without VPCs (remove `udp` and `vpcs`)"
        )
    if isinstance(kind.vpcs, str) or not all(isinstance(each, str) and each for each in kind.vpcs):
        raise FuzzError(f'{name}.vpcs: {kind.vpcs!r} is no list of names (such as ["blue", "green"])')
    if not kind.pauses_s or not all(0 < each < math.inf for each in (kind.timeout_s, *kind.pauses_s)):
        raise FuzzError(f"{name}: `timeout_s` and `pauses_s` need finite numbers of seconds above 0")
    check_call_runs(f"{name}.setup_network", kind.setup_network)
    check_call_runs(f"{name}.teardown", kind.teardown, is_awaited=True)

    # A model without interruptions may use the names that belong to them for its own purposes.
    reserved = [*drawing.NETWORK_FAULTS.values(), *drawing.CUTS.values(), drawing.HOLD_METHOD]
    if not _faults_of(kind, is_udp=False).isdisjoint(drawing.INTERRUPTIONS):
        reserved += drawing.INTERRUPTIONS.values()
        check_call_runs(f"{name}.on_cancel", kind.on_cancel, is_awaited=True)
        if not kind.stalls_s or not all(0 < each < math.inf for each in kind.stalls_s):
            raise FuzzError(f"{name}: `stalls_s` needs finite numbers of seconds above 0")
    for each in reserved:
        if each in steps_of(kind) or inspect.iscoroutinefunction(getattr(kind, each)):
            raise FuzzError(f"{name}.{each}: a fault's method has this name (rename your method)")

    for method_name, step in steps_of(kind).items():
        if method_name != drawing.IDLE_RULE and not hasattr(step.function, "runs_on_host"):
            raise FuzzError(
                f"{name}.{method_name}: with Hypothesis' own decorator, it would open its sockets on the real"
                " network, or never be awaited (import rule, initialize and invariant from"
                " juneau.testing.fuzz)"
            )
        if any(map(inspect.iscoroutinefunction, step.preconditions)):
            raise FuzzError(
                f"{name}.{method_name}: an async precondition is always true (remove its `async`)"
            )

    if not shrinking.users_steps(kind, "rule"):
        raise FuzzError(f"{name}: it has no rule, so it would test nothing (decorate a method with @rule())")


def _adjust_default_settings(test: Any) -> None:
    """Turn off the deadline and the phase `explain` of a machine's `TestCase`, unless the user has chosen
    another deadline or other phases.

    A machine has no deadline by default, but `@settings(max_examples=…)` brings back that of 200 ms. Starting
    the server and a few rules take longer on a busy machine, which says nothing about the server.

    For `explain`, Hypothesis traces each line of the simulated network while it shrinks. That is several
    times slower, and the lines that it then names are mostly juneau's.
    """
    if set(test.settings.phases) == set(Phase):
        test.settings = hypothesis.settings(test.settings, phases=set(Phase) - {Phase.explain})
    if test.settings.deadline == hypothesis.settings().deadline:
        test.settings = hypothesis.settings(test.settings, deadline=None)
