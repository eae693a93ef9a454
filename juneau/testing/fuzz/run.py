"""One run of the fuzzer: start a fresh server, perform a case, wait, and let the next client come.

A case is what the clients do to provoke a bug, mostly a list of steps such as `Send` and `Pause`. The next
client is a correct one, which shows whether the server still works afterwards. A run only records what
happens, and judges nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gc
import inspect
import signal
import socket
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from math import inf
from pathlib import Path
from types import FrameType
from typing import IO, Any, Final, NamedTuple, NoReturn, TypeAlias, TypeVar

from juneau.netstack.limits import KIB, MIB
from juneau.netstack.types import MILLISECOND
from juneau.testing.conversation import Client, Conversation
from juneau.testing.fuzz import probes, process, sources, unobservable
from juneau.testing.fuzz.exceptions import Raised, own_frames, place_of, stack_of, summarize, watch_exceptions
from juneau.testing.fuzz.interference.others import OtherVpc, RacingClient
from juneau.testing.fuzz.outcome import Outcome, Reply
from juneau.testing.fuzz.places import Tracer
from juneau.testing.fuzz.probes import CONNECTION, Overflow, Resource
from juneau.testing.fuzz.session import Recorder, Steps
from juneau.testing.fuzz.short_sends import shortened_sends
from juneau.testing.fuzz.sources import Profiler
from juneau.testing.fuzz.target import OTHER_DATE, FuzzError, Target, Testbed, call, patch_process
from juneau.testing.network import Host, Livelock, Schedule, Split
from juneau.testing.network.scheduler.loop import running_boot
from juneau.testing.strategies import Abort, Close, ResumeReading, Send, Shutdown, StopReading

T = TypeVar("T")

PATIENCE_S: Final = 650.0
"""The virtual seconds that a server gets to clean up, and the user's client to end. Timeouts of 600 s are
common.
"""
NEXT_BYTES: Final = 256 * KIB
"""The number of received bytes at which the next client, the ordinary one that comes after a case, stops
reading. Only so many are compared.
"""
REPORTED: Final = sys.maxsize
"""A count of resources so large that the server may keep any number. It stands in `Conditions.kept` for a
kind of resource whose leak is already reported.
"""
_GROUP: Final = 8
_BATCH_S: Final = 1.0
"""The CPU seconds of a run's process after which it begins no further case of its batch, the cases that share
its server.
"""
_OWN_ITERATIONS: Final = 2
"""The number of iterations of the event loop that one `asyncio.sleep` takes."""
_FEW_ITERATIONS: Final = 60
"""The number of iterations of the event loop up to which a run keeps waiting for late exceptions, although
the server has already cleaned up. So few cost next to nothing.
"""
_MANY_ITERATIONS: Final = 30_000
"""The number of iterations of the event loop after which the wait for a server's cleanup is cut to a tenth of
`PATIENCE_S`. Frequent timers of the server would make the full wait too costly.
"""
FLIGHT_S: Final = 0.001
"""The virtual seconds within which packets in flight arrive, and the replies to them too."""
_PROMPT_S: Final = 0.5
"""The seconds of silence after which a server that closes has timed out, rather than refused a request."""


class Case(NamedTuple):
    steps: Steps | None
    """The steps that the client performs, or None to run the user's own client."""
    clients: int = 1
    """The number of clients that perform the steps at once."""
    split: int = 0
    """The size to which the link cuts the client's segments, or 0 to leave them whole."""
    reset_after: int = 0
    """The number of sent packets after which the client's host resets its connections, or 0 for never."""
    short_sends: bool = False
    """Whether the server's calls of `send` take only a part of their data."""
    counts_objects: bool = False
    """Whether further clients repeat the steps one after another, to show objects that accumulate."""
    other: OtherVpc | RacingClient | None = None
    """A second client, which performs `other_steps`."""
    other_steps: Steps = ()


class Conditions(NamedTuple):
    """How a case is run, and what the run observes."""

    seed: int = 0
    other_date: bool = False
    renames_vpc: bool = False
    """Whether the VPC that the fuzzer creates for a service has another name, id and uid than usual."""
    hang_s: float = 20.0
    """The CPU seconds without progress after which the run counts as hanging; see `Watchdog`."""
    reply_limit: int = 64 * MIB
    next_client: Case | None = None
    """The case of the next client. With None, `Run.main` lets no such client come, and skips the search for
    leaks and the user's own check.
    """
    is_patient: bool = False
    """Whether the next client comes only after a further `PATIENCE_S`, or a tenth of that if the server has
    frequent timers.
    """
    kept: Mapping[str, int] | None = None
    """How many more tasks, threads and connections the server may keep than it has at its start, by
    `Resource.kind`, such as "task Server.handle". With None, leaks are not looked for.
    """
    batch: tuple[Case, ...] = ()
    """Further cases to perform on the same server after the first. An ordinary client checks the server after
    every `_GROUP` cases, after a case that resets its connection, and at the end.
    """
    profiles: bool = False
    traces: bool = False
    """Whether to record in `Outcome.trace` which lines of the program run until the client has performed its
    steps, or, if a client is fuzzed, until the fault.
    """
    records: bool = False
    preload: tuple[str, ...] = ()
    capture: Path | None = None


End: TypeAlias = Callable[[Outcome], NoReturn]
"""A function that ends a run's process, and sends the outcome to the parent."""


def run(target: Target, case: Case, conditions: Conditions, output: IO[bytes] | None = None) -> Outcome:
    return in_process(functools.partial(Run, target, case, conditions), output)


def in_process(create: Callable[[End], Run], output: IO[bytes] | None) -> Outcome:
    return outcome_of(lambda: process.forked(lambda end: create(end).run(), output))


def outcome_of(wait_for_process: Callable[[], Outcome]) -> Outcome:
    try:
        return wait_for_process()
    except process.Died as died:
        if died.status == -signal.SIGPROF:
            return Outcome(hang="  (in C code)")
        return Outcome(crash=f"The process has ended: {died}.")


class Run:
    bed: Testbed

    def __init__(self, target: Target, case: Case, conditions: Conditions, end: End) -> None:
        self.target = target
        self.case = case
        self.conditions = conditions
        self._end = end
        self.outcome = self._first = Outcome()
        self._raised: list[Raised] = []
        self._modules = set(sys.modules) if conditions.records else set()
        self._overflow = Overflow()
        self._server_sends = 0
        self._has_started = False
        self._has_sent_all = False

    def run(self) -> NoReturn:
        given = self.conditions
        outcome = self._first
        unobservable.watch(self._refuse)
        process.preload(given.preload)
        self.watchdog = process.Watchdog(given.hang_s, self._on_hang)
        try:
            patch_process()  # for good, because this process ends with the run
            self.bed = Testbed(
                self.target,
                given.seed,
                date=OTHER_DATE if given.other_date else None,
                capture=given.capture,
                renames_vpc=given.renames_vpc,
            )
            self.watchdog.network = self.bed.net
            watch_exceptions(self.bed, self._raised, self._is_watched)
            if given.records:
                probes.watch_handshakes(outcome.recording.handshake_errors)
            if StopReading() in (self.case.steps or ()):
                probes.watch_buffers(self.bed, self._overflow)
                probes.watch_sends(self.bed, self._count_send)
                probes.watch_aborts(self.bed, outcome.observed.discarded)
            self.bed.net.complete(self._main_and_finish(), on=self.bed.net.host("fuzzer", "192.0.2.1"))
        except Livelock:
            self._on_hang(None)
        except FuzzError as error:
            traces = [each.trace for each in self._raised if each.is_uncaught]
            outcome.failure = f"the server does not start:\n{traces[0]}" if traces else str(error)
        except BaseException as error:  # noqa: BLE001 (a server's SystemExit also leaves the loop)
            trace = summarize(error).trace
            if not self._has_started:
                outcome.failure = f"the server does not start:\n{trace}"
            elif isinstance(error, SystemExit | MemoryError):
                self.outcome.crash = trace
            else:
                outcome.failure = f"the simulated network has failed:\n{trace}"
        self._finish()

    def _count_send(self) -> None:
        self._server_sends += 1

    def _is_watched(self, boot: object) -> bool:
        """Return whether the exceptions of the host with this `Boot` are recorded."""
        return boot is self.bed.host.boot

    def _finish(self) -> NoReturn:
        self._first.cpu_s = time.process_time()
        net = self.watchdog.network
        if net is not None:
            self._first.work += net.loop.iterations
        if self.conditions.records:
            new_modules = [name for name in sys.modules if name not in self._modules]
            self.outcome.recording.imported = sources.libraries(new_modules)
        if net is not None and net._capture is not None:
            net._capture.close()
        self._end(self._first)

    def _refuse(self, reason: str) -> NoReturn:
        self._end(Outcome(failure=f"{reason}:\n{stack_of(sys._getframe())}"))

    def _on_hang(self, frame: FrameType | None) -> NoReturn:
        """End the run as hanging, with the stack of `frame`, or else those of the busy threads."""
        where = stack_of(frame)
        net = self.watchdog.network
        is_one_callback = net is not None and net.loop.iterations == self.watchdog.earlier_iterations
        looping = [frame] if is_one_callback else []
        if not where and net is not None:
            looping = self._frames_of_busy_threads()
            stacks = dict.fromkeys(map(stack_of, looping))
            where = "\n".join(filter(None, stacks)) or self._describe_tasks_and_threads()
        lasting = (each for top in looping for each in own_frames(top))
        self.outcome.hang_place = place_of(e for e in lasting if e[0] in self.watchdog.earlier_frames)
        self.outcome.hang = where or "  (in a callback)"
        self._finish()

    def _frames_of_busy_threads(self) -> list[FrameType | None]:
        """Return the innermost frame of each thread that runs, or will within a virtual millisecond."""
        frames = sys._current_frames()
        soon = self.bed.net.clock.now + MILLISECOND
        return [
            frames.get(ident)
            for ident, thread in self.bed.net.threads._threads.items()
            if thread._is_running or (thread.deadline or inf) <= soon
        ]

    def _describe_tasks_and_threads(self) -> str:
        is_blocking = not inspect.iscoroutinefunction(self.target.server)
        lines = []
        for each in probes.resources(self.bed):
            only_waits_for_thread = is_blocking and each.kind == "task Testbed._serve"
            if each.kind.startswith(("task ", "thread ")) and not only_waits_for_thread:
                lines.append(f"  {each.description}")
        return "\n".join(lines)

    async def _main_and_finish(self) -> None:
        await self.main()
        self._finish()

    async def main(self) -> None:
        given = self.conditions
        bed = self.bed
        profiler = Profiler(lambda: self._has_started and running_boot() is bed.host.boot, given.profiles)
        if given.traces:
            Tracer(self.outcome.trace, self._is_traced)
        await self.start()
        self._allow_present_resources()
        group: list[Outcome] = []
        for case in self.within_batch((self.case, *given.batch)):
            self.case = case
            await self._observe()
            group.append(self.outcome)
            if self.outcome.observed.leaked or self.outcome.observed.kept:
                break
            if len(group) == _GROUP or Abort() in (case.steps or ()):
                await self._let_next_client_come(group)
                group = []
        await self._let_next_client_come(group)
        self._first.program = profiler.stop()

    def _is_traced(self) -> bool:
        return self._has_started and not self._has_sent_all and running_boot() is self.bed.host.boot

    def within_batch(self, cases: Sequence[T]) -> Iterator[T]:
        """Yield the first case, and further ones while the process has used less than `_BATCH_S` of CPU time.

        Before each further case, set `self.outcome` to a new Outcome, which is added to the first outcome's
        `batch`.
        """
        yield cases[0]
        for case in cases[1:]:
            if time.process_time() > _BATCH_S:
                return
            self.outcome = Outcome()
            self._first.batch.append(self.outcome)
            yield case

    async def start(self) -> None:
        await self.bed.start()
        self.outcome.recording.port = self.bed.port
        self.outcome.recording.udp = self.bed.udp
        self._has_started = True
        self._take_raised()

    def _allow_present_resources(self) -> None:
        self._allowed = Counter(each.kind for each in probes.resources(self.bed))
        self._allowed += Counter(self.conditions.kept)

    async def _observe(self) -> None:
        observed = self.outcome.observed
        given = self.conditions
        with contextlib.ExitStack() as faults:
            if self.case.short_sends:
                faults.enter_context(shortened_sends(self._is_servers, observed.unfinished_sends))
            observed.replies = await self._perform(self.case, given.reply_limit, is_first=True)

        observed.overflow = replace(self._overflow)
        left = await self._settle() if given.next_client is not None else []
        observed.raised = self._take_raised()
        observed.leaked = await self._growing(left)

    def _is_servers(self, sock: socket.socket) -> bool:
        return running_boot() is self.bed.host.boot

    async def _let_next_client_come(self, group: list[Outcome]) -> None:
        case = self.conditions.next_client
        if not group or case is None:
            return
        if self.conditions.is_patient:
            await self._wait(lambda: False)
        [reply] = await self._perform(case, NEXT_BYTES)
        raised = self._take_raised()
        for outcome in group:
            outcome.observed.next = reply
            outcome.observed.raised_later = raised

    def _take_raised(self) -> list[Raised]:
        self.bed.net.loop.uncaught.flush(all_tasks=True)
        taken = self._raised[:]
        self._raised[:] = []
        return taken

    # Clients

    async def _perform(self, case: Case, limit: int, *, is_first: bool = False) -> list[Reply]:
        bed = self.bed
        host = self.bed.add_client()
        counters = host.aio.stack.counters.values
        self.watchdog.progress = lambda: hash((host.name, counters.get("ip.sent")))
        recorder = Recorder(host, bed.address, bed.port, udp=bed.udp) if self.conditions.records else None
        if case.split:
            fault = Split(host.name, bed.host.name, at=bed.net.now, size=case.split, one_way=True)
            bed.net.inject(Schedule(fault))
        if case.reset_after:
            self._reset_after(host, case.reset_after)
        replies = [Reply() for _ in range(case.clients)]
        tasks = []
        for reply in replies:
            work = self._talk(reply) if case.steps is None else self._converse(case.steps, reply, limit)
            tasks.append(host.create_task(work))
            await asyncio.sleep(1e-6)  # so their segments alternate
        await asyncio.wait(tasks)
        conversations = [task.result() for task in tasks if not task.cancelled()]
        recording = self.outcome.recording
        if recorder is not None:
            recording.steps = recorder.steps() if recorder.is_used else None
            recording.is_sequential = recorder.is_sequential
            recording.has_other_port = recorder.has_other_port
            recording.unrecorded_port = recorder.unrecorded_port
            replies[0].data = bytes(recorder.received)
        elif case.steps is None:  # a connection that the client leaves open is no leak of the server
            await asyncio.sleep(FLIGHT_S)
            _reset(host)
        if is_first:
            recording.packets = counters["ip.sent"]
            for conversation in filter(None, conversations):
                await self._check(conversation)
        return replies

    def _reset_after(self, host: Host, packets: int) -> None:
        def count(direction: str, *_: object) -> None:
            nonlocal packets
            if direction == "out":
                packets -= 1
                if packets == 0:
                    self.bed.net.clock.call_later(1, lambda: _reset(host))

        host.aio.observe(count)

    async def _talk(self, reply: Reply) -> None:
        assert self.target.client is not None
        try:
            async with asyncio.timeout(PATIENCE_S) as timeout:
                await call(self.target.client, self.bed.address, self.bed.port)
        except BaseException as error:  # noqa: BLE001 (also `pytest.fail` and `sys.exit`)
            late = f"The client still waits after {PATIENCE_S:.0f} virtual seconds."
            reply.error = late if timeout.expired() else summarize(error).trace

    async def _converse(self, steps: Steps, reply: Reply, limit: int) -> Conversation:
        bed = self.bed
        sent_at = 0.0
        sends_before_resuming = 0
        follows = self.target.has_other_port or self.conditions.records
        client = Client(bed.address, bed.port, udp=bed.udp, tls=self.target.tls, limit=limit, follows=follows)

        def note_end() -> None:
            if client.ended_at is not None:
                reply.is_closed = True
                reply.is_closed_promptly |= client.ended_at - max(sent_at, client.received_at) < _PROMPT_S

        with contextlib.closing(client):
            try:
                await client.connect()
                for step in steps:
                    if isinstance(step, Abort | Close | Shutdown):
                        reply.left_at = bed.net.now
                    elif isinstance(step, Send) and client.ended_at is None:
                        sent_at = bed.net.now
                        reply.left_at = inf
                        reply.sent_while_open += len(step.data)
                    elif isinstance(step, ResumeReading):
                        sends_before_resuming = self._server_sends
                    if len(client.received) < limit:
                        await client.perform(step)
                    reply.sizes.append(len(client.received))
                    note_end()
                await asyncio.sleep(FLIGHT_S)
                self._has_sent_all = True
            except OSError as error:
                client.error = error
                reply.is_refused = not isinstance(error, ConnectionResetError)
            note_end()
        reply.data = bytes(client.received)
        reply.is_abandoned = 0 < sends_before_resuming == self._server_sends
        reply.received_at = client.received_at
        reply.sizes += [len(reply.data)] * (len(steps) - len(reply.sizes))
        reply.left_at = min(reply.left_at, bed.net.now)
        reply.error = str(client.error or "")
        reply.is_refused |= isinstance(client.error, ConnectionRefusedError)
        is_complete = not any(isinstance(step, Abort | Close) for step in steps) and len(reply.data) < limit
        return Conversation(bytes(client.sent), reply.data, is_complete)

    async def _check(self, conversation: Conversation) -> None:
        if self.target.check is None or self.conditions.next_client is None:
            return
        try:
            result = self.target.check(conversation)
            if inspect.isawaitable(result):
                result = await result
            if result is False:
                raise AssertionError("the check has returned False")
        except BaseException as error:  # noqa: BLE001 (also `pytest.fail`)
            self.outcome.observed.failed_check = summarize(error)

    # What the server leaves behind

    async def _wait(self, is_done: Callable[[], bool]) -> None:
        """Let virtual time pass for `PATIENCE_S`, or for a tenth of it after `_MANY_ITERATIONS` of the event
        loop.

        After more than `_FEW_ITERATIONS`, also stop as soon as `is_done()`.
        """
        net = self.bed.net
        delay = FLIGHT_S
        began = net.now
        iterations = net.loop.iterations
        while True:
            spun = net.threads.spun
            before = net.loop.iterations
            await asyncio.sleep(delay)
            waited = net.now - began
            work = net.loop.iterations - iterations
            if waited >= (PATIENCE_S if work < _MANY_ITERATIONS else PATIENCE_S / 10):
                return
            if work > _FEW_ITERATIONS and net.threads.spun == spun and is_done():
                return
            is_idle = net.loop.iterations - before <= _OWN_ITERATIONS
            delay = min((30 if is_idle else 3) * delay, PATIENCE_S + FLIGHT_S - waited)

    async def _settle(self) -> list[Resource]:
        """Give the server up to `PATIENCE_S` to clean up, and return the tasks, threads and connections of
        the kinds of which it still has too many. Return none if leaks are not looked for.
        """
        await self._wait(self._has_cleaned_up)
        if not self._has_cleaned_up():
            gc.collect()  # it closes sockets
        return self._left()

    def _has_cleaned_up(self) -> bool:
        return not self._left()

    def _left(self) -> list[Resource]:
        if self.conditions.kept is None:
            return []
        self.bed.net.loop.uncaught.flush(all_tasks=True)
        found = list(probes.resources(self.bed))
        excess = Counter(each.kind for each in found) - self._allowed
        if any(each.is_uncaught for each in self._raised):
            del excess[CONNECTION]  # whether asyncio closes it then depends on the version of Python
        if any(self._allowed[each.kind] >= REPORTED for each in found):
            del excess[CONNECTION]  # an effect of that leak
        return [each for each in found if each.kind in excess]

    async def _repeat(self) -> None:
        await self._perform(self.case, self.conditions.reply_limit)

    async def _growing(self, left: list[Resource]) -> list[Resource]:
        """Repeat the case up to twice, and return the resources of those kinds in `left` of which each
        repetition leaves more.

        If a client's connection is in `left`, that is a leak for certain, and all of `left` is returned at
        once.
        """
        if any(each.kind == CONNECTION for each in left):
            return left
        for _ in range(2):
            if left:
                before = Counter(each.kind for each in left)
                await self._repeat()
                after = Counter(each.kind for each in await self._settle())
                left = [each for each in self._left() if 0 < before[each.kind] < after[each.kind]]
                stable = Counter({kind: count for kind, count in before.items() if after[kind] <= count})
                self.outcome.observed.kept += stable - self._allowed
        return left


def _reset(host: Host) -> None:
    """Reset the connections of a host, and end its program."""
    if host.up:
        aio: Any = host.aio
        for conn in tuple(aio.stack.tcp.connections()):
            if not conn.detached:
                conn.abort(aio.clock())
        host.boot.settle_kernel()
        host.crash()
