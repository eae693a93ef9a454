"""One run for a client: start a fresh server, and make the calls of each case. It judges nothing.

A call runs one of the user's functions that use the client library under test, and a round runs each once. A
case is a tuple of faults to inject into the calls.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Sequence
from typing import IO, Final, TypeAlias

from juneau.netstack.types import SECOND
from juneau.testing.fuzz import probes
from juneau.testing.fuzz.clients.driver import (
    DAMAGES,
    Caller,
    CallFault,
    Relay,
    Result,
    Timing,
)
from juneau.testing.fuzz.exceptions import Raised, summarize
from juneau.testing.fuzz.outcome import Outcome
from juneau.testing.fuzz.places import Tracer
from juneau.testing.fuzz.run import PATIENCE_S, Case, Conditions, End, Run, in_process
from juneau.testing.fuzz.session import CUT
from juneau.testing.fuzz.sources import RUNTIME, Profiler
from juneau.testing.fuzz.target import Target
from juneau.testing.network.scheduler.loop import running_boot
from juneau.testing.network.scheduler.uncaught import PROGRAMMING_ERRORS

Faults: TypeAlias = tuple[CallFault, ...]

REST_S: Final = 65.0
"""The seconds of rest before the last round of calls, which outlast a stalled reply. If the client still
fails then, another run rests for the longer `PATIENCE_S`, because its circuit breaker may have been open.
"""
_FRAME: Final = re.compile(r'^  File "(.*)", line (\d+).*\n?(?:    .*\n?)*', re.MULTILINE)


class _CallsRun(Run):
    """A run that makes a new client for each of its cases, and makes that client's calls with the faults."""

    def __init__(
        self, target: Target, cases: Sequence[Faults], given: Conditions, rest_s: float, end: End
    ) -> None:
        super().__init__(target, Case(None), given, end)
        self._cases = cases
        self._rest_s = rest_s
        self._client_boot: object = None

    def _is_watched(self, boot: object) -> bool:
        return super()._is_watched(boot) if self._client_boot is None else boot is self._client_boot

    async def main(self) -> None:
        profiler = Profiler(lambda: True, self.conditions.profiles)
        await self.start()
        for faults in self.within_batch(self._cases):
            results = self.outcome.results
            await self._use_a_client(faults, results)
            if faults and any(each.waits_at for each in results):
                again: list[Result] = []
                await self._use_a_client((), again)
                if any(each.value is None for each in again):
                    self.outcome.has_server_failed = True
                    break
        self.outcome.program = profiler.stop()

    async def _use_a_client(self, faults: Faults, results: list[Result]) -> None:
        def describe(error: BaseException) -> Raised | str:
            is_needed = not faults or is_damaged or isinstance(error, PROGRAMMING_ERRORS)
            if is_needed:
                return summarize(error)
            # A traceback takes time, so only the run that is reported has one.
            return summarize(error).trace if self.conditions.capture else repr(error)

        def on_result(result: Result) -> None:
            if is_damaged or not faults:
                result.background = frozenset(each.kind for each in probes.running(self.bed, client.boot))
            result.raised_in_background = self._take_raised()
            results.append(result)
            if self.conditions.traces and faults and result.call == faults[0].call:
                self._finish()

        def is_traced() -> bool:
            if running_boot() is not client.boot:
                return False
            if not faults:
                return True
            is_faulty_call = relay.result is not relay.idle and relay.result.call == faults[0].call
            return is_faulty_call and not relay.has_struck

        assert self.target.calls is not None
        is_damaged = any(fault.kind in DAMAGES for fault in faults)
        self.watchdog.progress = lambda: id(results) + len(results)
        is_idle = all(fault.kind == "idle" for fault in faults)  # also without faults
        timing = Timing(CUT.duration / SECOND, 0 if is_idle else self._rest_s, PATIENCE_S)
        relay = Relay((self.bed.address, self.bed.port), timing)
        host, address = self.bed.beside_server()
        await host.run(relay.start(address))
        client = self.bed.add_client()
        self._client_boot = client.boot
        self._take_raised()
        if self.conditions.traces:
            Tracer(self.outcome.trace, is_traced)
        await client.run(Caller(relay, on_result, describe).run(self.target.calls, faults))
        host.boot.run(relay.stop)


def run_calls(
    target: Target,
    cases: Sequence[Faults],
    conditions: Conditions,
    output: IO[bytes] | None = None,
    rest_s: float = REST_S,
) -> Outcome:
    return in_process(functools.partial(_CallsRun, target, cases, conditions, rest_s), output)


def failure_of(outcome: Outcome) -> str:
    """Return a message that describes the first call that hangs or raises in a run without faults, or "" if
    all succeed.
    """
    for result in outcome.results:
        if result.waits_at:
            return f"{name_of(result)} hangs:\n{without_runtime(result.waits_at)}"
        if result.error is not None:
            again = " when it is called again" if result.call > result.function else ""
            return f"{name_of(result)} fails{again}:\n{result.error.trace}"
    return ""


def name_of(result: Result) -> str:
    return "calls()" if result.call < 0 else f"call {result.call} (function {result.function})"


def without_runtime(stack: str) -> str:
    return _FRAME.sub(lambda found: "" if found[1].startswith(RUNTIME) else found[0], stack).rstrip()
