"""Decides whether the results of a client's calls show a bug.

A call may fail after a fault; that is no bug. But it must not hang or return a wrong result, and the client
must recover. The fuzzer does not know what a right result is, so it learns from runs without faults what each
function returns, and from a run with a refusing server how each function reports a failure.

Many wrong results have an innocent cause. A failed call may never have reached the server, a new connection
has a new session, and a client may back off. So before a check yields a problem, it asks a control run
(`_control`) whether that cause alone gives the same result.

A change must keep those excuses, or correct clients get findings. It must also keep the origins of problems,
because they are the ids in users' files of accepted findings.
"""

from __future__ import annotations

import functools
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from juneau.testing.fuzz.checks import HANG_S
from juneau.testing.fuzz.clients.driver import (
    DAMAGES,
    DELAYS_S,
    DROPS,
    TRICKLED,
    CallFault,
    Result,
    copies,
)
from juneau.testing.fuzz.clients.run import REST_S, Faults, name_of, run_calls, without_runtime
from juneau.testing.fuzz.exceptions import Raised
from juneau.testing.fuzz.ids import Key, function_at
from juneau.testing.fuzz.outcome import Outcome
from juneau.testing.fuzz.places import COMBINED, Trace
from juneau.testing.fuzz.problems import Problem, problem_of_send
from juneau.testing.fuzz.replies import Pattern
from juneau.testing.fuzz.run import PATIENCE_S, Conditions
from juneau.testing.fuzz.search import first_of, is_new
from juneau.testing.fuzz.sources import Program
from juneau.testing.fuzz.target import FuzzError, Target

CUTS: Final = "cut", "trickle"
SLOW_S: Final = 0.5
"""The seconds that a call may take beyond twice the time of the longest call without faults. A call that
takes longer counts as slow.
"""
_CAUSES: Final = {
    "cancellation": "a cancellation",
    "network": "a fault of the network",
    "idle": "idle time",
    "idle-close": "the server has ended an idle connection",
    "restart": "a restart of the server",
    "damage": "a wrong reply",
}
_CAUSE_OF_KIND: Final = {
    **dict.fromkeys(("cancel", "cancel-suspended", "cancel-resumed", "cancel-scope"), "cancellation"),
    **dict.fromkeys(("idle-end", "idle-reset"), "idle-close"),
    **dict.fromkeys(DAMAGES, "damage"),
    "idle": "idle",
    "restart": "restart",
}
"""Maps a kind of fault to the broader cause that a finding's id names, such as "cancellation" for
"cancel-scope". For the kinds that are missing here, the cause is "network".
"""
_GARBAGE: Final = b"\1qz"
_PACKET_S: Final = 0.002
"""The CPU seconds that one packet takes on a slow machine. A run with the fault "trickle" gets this much more
time for each byte before it counts as hanging.
"""
_SHOWN: Final = 400
_AROUND_OFFSET: Final = 40
_IF_AN_ERROR: Final = (
    "\nIf the client reports an error with this value, let your function raise an exception for it."
)
_WHAT_HAPPENS: Final = {
    "cut": "its replies are cut at offset {at}",
    "trickle": "its replies arrive byte by byte",
    **{kind: f"its replies pause for {seconds:g} s at offset {{at}}" for kind, seconds in DELAYS_S.items()},
    "idle": "the client has been idle for {idle_s:g} s",
    "end": "its connection is closed at offset {at} of its replies",
    "reset": "its connection is reset at offset {at} of its replies",
    "cancel": "it is cancelled at offset {at} of its replies",
    "cancel-suspended": "it is cancelled when its suspension {at} begins",
    "cancel-resumed": "it is cancelled when its suspension {at} ends",
    "cancel-scope": "its anyio scope is cancelled when its suspension {at} begins",
    "idle-end": "the server has closed its idle connections {idle_s:g} s earlier",
    "idle-reset": "the server has reset its idle connections {idle_s:g} s earlier",
    "restart": "the server restarts, and refuses connections for {idle_s:g} s",
    "mutate": "{length} bytes at offset {at} of its replies are replaced by {data}",
    "insert": "the reply {data} is inserted at offset {at} of its replies",
    "repeat": "its replies arrive twice",
    "short-send": "each `send` takes only half of its data",
}
KINDS: Final = tuple(_WHAT_HAPPENS)


class _Expected:
    """The results that one of the client's call functions may correctly return, each as its `repr`."""

    def __init__(self, value: str) -> None:
        self.example = value
        self.values = {value}
        self.pattern: Pattern | None = None
        """The pattern of the results, if they vary with time, chance or the number of calls; otherwise None.
        """

    def vary(self, value: str) -> None:
        if self.pattern is None:
            self.pattern = Pattern(self.example.encode())
            self.pattern.ignore_numbers()
        self.pattern.learn(value.encode())

    def allows(self, value: str) -> bool:
        return value in self.values or (self.pattern is not None and self.pattern.matches(value.encode()))


class CallsJudge:
    """Runs a client's calls with faults, and the control runs that they need, and finds their problems."""

    def __init__(self, target: Target, plain: Outcome, skip: Collection[str], *, strict: bool) -> None:
        self.target = target
        self.skip = set(skip)
        self.strict = strict
        self.known: set[Key] = set()
        self.doubts: dict[Key, Problem] = {}
        self.runs = self.work = self.server_failures = 0
        self._cpu_s = plain.cpu_s
        self._suspicious_s = 0.3
        self._certain_s = HANG_S
        self._controls: dict[tuple[Faults, float], list[Result]] = {}
        self._traces: dict[Faults, Trace] = {}
        self._requests: dict[int, tuple[dict[bytes, int], int]] = {}
        self.count = 1 + max(each.function for each in plain.results)
        self.plain = {each.call: each for each in plain.results}
        self.expected = [_Expected(self.plain[self.count + n].value or "") for n in range(self.count)]
        for function, expected in enumerate(self.expected):
            expected.values.add(self.plain[function].value or "")
        self._learn_what_varies(seed=0)
        self._learn_what_varies(seed=1, other_date=True)
        refused = self._control(CallFault(self.count, "refuse"))[-self.count :]
        self.failure_values = [
            {each.value for each in refused if each.function == function and each.call > self.count}
            - self.expected[function].values
            for function in range(self.count)
        ]

    def _run(
        self, faults: Faults, hang_s: float = HANG_S, *batch: Faults, rest_s: float = REST_S, **changes: Any
    ) -> Outcome:
        self.runs += 1
        if any(fault.kind == "trickle" for case in (faults, *batch) for fault in case):
            hang_s += min(TRICKLED, max(each.size for each in self.plain.values())) * _PACKET_S
        conditions = Conditions(hang_s=hang_s + 3 * self._cpu_s, **changes)
        outcome = run_calls(self.target, (faults, *batch), conditions, rest_s=rest_s)
        self.work += outcome.work
        if outcome.failure:
            raise FuzzError(f"in run {self.runs}, {outcome.failure}")
        return outcome

    def _control(self, *faults: CallFault, rest_s: float = REST_S) -> list[Result]:
        if (faults, rest_s) not in self._controls:
            self._controls[faults, rest_s] = self._run(faults, self._suspicious_s, rest_s=rest_s).results
        return self._controls[faults, rest_s]

    def _learn_what_varies(self, **changes: Any) -> None:
        for result in self._run((CallFault(self.count, "none"),), **changes).results[1:]:
            if result.value is not None and result.value not in self.expected[result.function].values:
                self.expected[result.function].vary(result.value)

    def program(self, case: Faults) -> Program:
        return self._run(case, HANG_S + 10 * self._cpu_s, profiles=True).program

    def screen(self, cases: Sequence[Faults]) -> dict[Faults, bool]:
        first = self._run(cases[0], self._suspicious_s, *cases[1:])
        if not first.cpu_s:  # the process has died, at any case
            return dict.fromkeys(cases, True)
        problems = {c: self.verdict(c, o) for c, o in zip(cases, [first, *first.batch], strict=False)}
        return {case: bool(problem and is_new(self, case, problem)) for case, problem in problems.items()}

    def verdict(self, case: Faults, outcome: Outcome | None = None) -> Problem | None:
        outcome = outcome or self._run(case, self._suspicious_s)
        problem = first_of(self._problems(case, outcome), self)
        if problem is None:
            return None

        problem = problem._replace(details=f"{self._story(case, outcome.results)}\n{problem.details}")
        return self._with_cause(problem, outcome.results)

    def _with_cause(self, problem: Problem, results: list[Result]) -> Problem:
        """Add the exceptions of the client's tasks and threads. A hang is named after the one that has ended
        its reader, so that two bugs in one reader are two findings.
        """
        if problem.evidence is None:
            return problem

        usual = {error.root for result in self.plain.values() for error in result.raised_in_background}
        so_far = [result for result in results if result.call <= problem.evidence.call]
        raised = [error for each in so_far for error in each.raised_in_background if error.root not in usual]
        causes = [error for error in raised if error.is_uncaught]
        if problem.origin.startswith("reader"):  # it may have logged the exception, and then returned
            causes += reversed(raised)

        problem = problem.with_tracebacks(causes + raised, "In the background, the client")
        if problem.check != "hangs" or not causes:
            return problem
        origin = f"ended:{causes[0].origin}"
        summary = f"{problem.summary}, because of {causes[0].summary}"
        return problem._replace(origin=origin, summary=summary, same_cause=(), symptom=problem)

    def rerun(self, case: Faults, problem: Problem, capture: Path | None = None) -> Problem | None:
        outcome = self._run(case, self._certain_s, capture=capture)
        self._learn_what_varies()  # files and a real server outlast a run
        again = self.verdict(case, outcome)
        if again is not None and outcome.hang:  # further runs need not wait as long
            self._suspicious_s = 0.1
            self._certain_s = HANG_S / 4
        return again

    def on_reported(self, case: Faults, problem: Problem) -> None:
        self.known.add(problem.key)
        if problem.symptom is not None:  # other problems name it as their cause
            self.known.add(problem.symptom.key)

    def place(self, case: Faults, problem: Problem) -> str:
        if (
            problem.evidence is None
            or problem.symptom
            or problem.check in ("exceptions", "reconnects", "short-send")
        ):
            return ""
        if len(case) != 1 or case[0].kind == "trickle":
            return COMBINED
        [fault] = case
        if fault.kind.startswith("cancel-"):
            return self._trace(CallFault(fault.call, fault.kind, fault.at)).of_exchange()
        if problem.check == "segmentation" or problem.origin == "own-call:network":
            return self._trace(CallFault(fault.call, "cut", fault.at)).of_parser(self._trace())
        return self._trace(CallFault(fault.call, "cut")).of_exchange()

    def _trace(self, *faults: CallFault) -> Trace:
        if faults not in self._traces:
            self._traces[faults] = self._run(faults, 1 + 10 * self._cpu_s, traces=True).trace
        return self._traces[faults]

    def allows_concurrent_calls(self) -> bool:
        controls = [CallFault(call, "none", beside="after") for call in range(self.count + 1)]
        outcomes = (self._run((each,), self._suspicious_s) for each in controls)
        return all(not each.hang and all(map(self._is_plain, each.results)) for each in outcomes)

    @functools.cached_property
    def _reconnects(self) -> bool:
        faults = CallFault(self.count, "reset"), CallFault(self.count, "end")
        runs = (self._control(fault, rest_s=rest_s) for rest_s in (REST_S, PATIENCE_S) for fault in faults)
        return any(self._is_plain(each) for results in runs for each in results if each.call > self.count)

    def _survives(self, rest_s: float) -> bool:
        """Return whether all calls succeed in a run without faults that rests `rest_s` seconds before its
        last round. The server may drop a client that is idle for so long.
        """
        return all(map(self._is_plain, self._control(CallFault(self.count, "none"), rest_s=rest_s)))

    def _is_plain(self, result: Result) -> bool:
        """Return whether a call has returned what it returns without faults."""
        return result.value is not None and (
            result.call < 0 or self.expected[result.function].allows(result.value)
        )

    def _has_failed(self, result: Result) -> bool:
        return result.value is None or result.value in self.failure_values[result.function]

    def _problems(self, case: Faults, outcome: Outcome) -> Iterator[Problem]:
        if outcome.hang:
            origin = function_at(*outcome.hang_place) if outcome.hang_place else "loop"
            summary = "a call is in an endless loop or a busy wait"
            yield Problem("hangs", origin, summary, outcome.hang, is_out_of_time=True)
        if outcome.crash:
            self.server_failures += 1
        if outcome.hang or outcome.crash:
            return
        results = outcome.results
        if any(fault.kind == "short-send" for fault in case):
            yield from self._after_short_sends(case, results)
            return
        if all(fault.kind == "idle" for fault in case):
            yield from self._after_idle_time(case, results)
            return
        if not self._survives(REST_S):
            last_round = max(fault.call for fault in case) + 1 + self.count
            results = [each for each in results if each.call < last_round]
        damages = [fault for fault in case if fault.kind in DAMAGES]
        if damages:
            yield from self._after_damage(case, damages[0], results)
            return
        yield from self._of_results(case, results)
        yield from self._unusable(case, results)
        if len(case) == 1 and case[0].kind in DROPS:
            yield from self._after_drop(case[0], results)
        yield from self._waits_for_timeout(case, results)
        yield from self._of_later_calls(case, results)

    def _after_short_sends(self, case: Faults, results: list[Result]) -> Iterator[Problem]:
        """Yield a problem if a call goes wrong, and the client has dropped the rest of a `send`.

        If it has sent all, the server has failed to cope with a request in pieces.
        """
        last_call = max(fault.call for fault in case) + self.count
        wrong = [result for result in results if result.call <= last_call and not self._is_plain(result)]
        unfinished = [send for result in results for send in result.unfinished_sends]
        if wrong and unfinished:
            yield problem_of_send(unfinished[0], self._both(wrong[0]))._replace(evidence=wrong[0])

    def _after_idle_time(self, case: Faults, results: list[Result]) -> Iterator[Problem]:
        for result in results:
            if result.is_dropped or not case:
                return
            if self._has_failed(result) and not self._is_plain(result):
                # The server may have answered that a session or a key has expired.
                is_other_size = result.size not in (0, self._usual(result).size)
                is_other_reply = is_other_size and result.connected_s is None
                if not (is_other_reply or (result.value is not None and result.size)):
                    summary = "a call fails after idle time, although the server has kept the connection open"
                    yield Problem("idle", "", summary, self._both(result), evidence=result)
                return
        yield from self._of_later_calls(case, results)

    def _after_drop(self, fault: CallFault, results: list[Result]) -> Iterator[Problem]:
        """Yield a problem if more than `allowed_failures` calls fail after the server has ended the idle
        connections.

        A client cannot know that a connection has ended until it uses it, so at least one call may fail. A
        client that never reconnects is left to another check.
        """
        failed = self._failed_after(fault, results)
        allowed = self.allowed_failures(fault, results)
        if len(failed) <= allowed or not self._reconnects:
            return
        if fault.kind == "restart":  # a circuit breaker may have opened
            rested = self._control(fault, rest_s=PATIENCE_S)
            if len(self._failed_after(fault, rested)) <= allowed:
                return
        result = failed[allowed]
        summary = "more than one call fails"
        problem = _problem((fault,), result, "idle", "", summary, self._both(result))
        if fault.kind != "restart" and self._reconnects_by_itself(fault):
            summary = "calls fail while the client reconnects in the background"
            yield problem._replace(origin="reconnecting", summary=summary, may_be_meant=True)
        else:
            yield problem._replace(same_cause=(("leaks", problem.origin),))

    def _reconnects_by_itself(self, fault: CallFault) -> bool:
        """Return whether the client reconnects in the background after `fault` has ended its idle
        connections.

        It does if a call that comes much later succeeds without opening a connection.
        """
        later = self._control(CallFault(fault.call, fault.kind, round(1000 * REST_S)))
        return any(e.call == fault.call and self._is_plain(e) and e.connected_s is None for e in later)

    def _failed_after(self, fault: CallFault, results: list[Result]) -> list[Result]:
        """Return the results of the calls that fail from `fault.call` through the next call of the same
        function.

        For a restart, `fault.call` itself is left out, because the server refuses connections then.
        """
        first = fault.call + 1 if fault.kind == "restart" else fault.call
        later = [each for each in results if first <= each.call <= fault.call + self.count]
        return [each for each in later if self._has_failed(each) and not self._is_plain(each)]

    def allowed_failures(self, fault: CallFault, results: list[Result]) -> int:
        """Return how many calls may fail after the server has ended the idle connections.

        That is one for each ended connection, or as many as fail after a reset during a call, whichever is
        more, and at least 1. A client may refuse calls while it reconnects.
        """
        reset = CallFault(fault.call, "reset")
        usual = self._failed_after(reset, self._control(reset))
        return max(1, len(usual), *(each.lost for each in results))

    def _after_damage(self, case: Faults, fault: CallFault, results: list[Result]) -> Iterator[Problem]:
        """Yield the problems after a damaged reply, such as a hang, or a client that does not recover.

        A wrong result is no problem as long as the client cannot know that the reply is wrong.
        """
        for result in results:
            if result.waits_at and " in sleep\n" not in result.waits_at:  # a mutated number may ask for that
                yield _problem(case, result, "hangs", "", "a call hangs", self._both(result))
        later = [each for each in results if fault.call <= each.call <= fault.call + self.count]
        if len(later) <= self.count or any(each.waits_at for each in results):
            return
        yield from self._ended_reader(case, later)
        noticed = next((each for each in later if self._has_failed(each)), None)
        if noticed is not None and self._has_noticed(fault, noticed):
            yield from self._after_noticing(case, noticed, [e for e in later if e.call > noticed.call])
        closed = self._control(CallFault(fault.call + 1, "idle-end", 100))
        if self._is_plain(closed[-1]):
            yield from self._unusable(case, results)

    def _ended_reader(self, case: Faults, later: list[Result]) -> Iterator[Problem]:
        lasting = frozenset.intersection(*(self.plain[self.count + n].background for n in range(self.count)))
        last = later[-1]
        ended = sorted(lasting - last.background)
        is_left_open = last.size and last.ended_s is None and last.connected_s is None
        if ended and is_left_open and self._has_failed(last) and self._has_timed_out(last, last.seconds):
            details = f"The {ended[0]} has ended, but its connection is still used.\n{self._both(last)}"
            problem = _problem(case, last, "hangs", "reader", "the client stops reading", details)
            yield problem._replace(same_cause=(("hangs", "damage"),))

    def _has_noticed(self, fault: CallFault, result: Result) -> bool:
        """Return whether the client itself has raised an exception because the reply is malformed.

        A mutation may also yield a well-formed error reply, or a value that only the caller rejects.
        """
        raised = result.error
        if not isinstance(raised, Raised) or raised.is_expected or result.ended_s is not None:
            return False
        if self._is_callers(raised, result):
            return False
        if not raised.is_deliberate:
            return fault.kind == "mutate"
        garbage = CallFault(fault.call, "mutate", data=_GARBAGE)
        errors = [each.error for each in self._control(garbage) if each.call == fault.call]
        own = [each.kind for each in errors if isinstance(each, Raised) and not each.is_expected]
        return fault.kind != "mutate" or not own or raised.kind in own

    def _is_callers(self, raised: Raised, result: Result) -> bool:
        """Return whether the exception was raised in a function that the user has defined inside `calls`, the
        function that creates the client, rather than in the client library.

        Such a function counts as the library if it does the exchange with the server itself.
        """
        code = getattr(self.target.calls, "__code__", None)
        _, file, line, _ = raised.root
        if code is None or file != code.co_filename:
            return False
        function = function_at(file, line)
        is_inside = f".{code.co_name}." in function
        return is_inside and function != self._trace(CallFault(result.call, "cut")).of_exchange()

    def _after_noticing(self, case: Faults, noticed: Result, later: list[Result]) -> Iterator[Problem]:
        story = f"The client notices it in {name_of(noticed)}: {noticed.error.summary}\n"
        for result in later:
            if not (self._is_plain(result) or self._has_failed(result)):
                summary = "a later call returns a wrong result"
                problem = _problem(case, result, "results", "later-call", summary, story + self._both(result))
                if result.value not in set(self._after_lost_calls(case, result, [noticed, *later])):
                    yield problem
        # The server answers as usual on the same connection, so only the client is at fault.
        is_same = all(e.size and e.connected_s is None and e.ended_s is None for e in later)
        if len(later) > 1 and is_same and all(map(self._has_failed, later)) and self._reconnects:
            summary = "later calls fail on a connection that the client keeps"
            yield _problem(case, later[-1], "results", "later-call", summary, story + self._both(later[-1]))

    def _of_results(self, case: Faults, results: list[Result]) -> Iterator[Problem]:
        is_only_cut = all(fault.kind in CUTS for fault in case)
        for result in results:
            if result.waits_at:
                yield _problem(case, result, "hangs", "", "a call hangs", self._both(result))
            elif self._is_plain(result):
                pass
            elif is_only_cut:
                summary = "a result depends on where the reply is cut"
                yield Problem("segmentation", "", summary, self._both(result), evidence=result)
            elif not self._has_failed(result):
                yield from self._wrong_value(case, result, results)
            elif self.strict and isinstance(result.error, Raised):
                raised = result.error
                summary = f"a call fails with {raised.summary}"
                yield Problem("exceptions", raised.origin, summary, raised.trace, evidence=result)

    def _unusable(self, case: Faults, results: list[Result]) -> Iterator[Problem]:
        def all_fail(of: list[Result]) -> bool:
            return all(
                each.call >= 0 and not each.waits_at and self._has_failed(each) for each in of[-self.count :]
            )

        if not all_fail(results) or all(fault.kind in CUTS for fault in case):
            return
        details = self._both(results[-1])
        if not self._reconnects:
            summary = "the client never reconnects"
            yield Problem("reconnects", "", summary, details, may_be_meant=True, evidence=results[-1])
            return
        details += f"\n{PATIENCE_S:.0f} s have passed. After a single reset, it does reconnect."
        problem = _problem(case, results[-1], "leaks", "", "the client stays unusable", details)
        if not is_new(self, case, problem) or (
            all_fail(self._control(*case, rest_s=PATIENCE_S)) and self._survives(PATIENCE_S)
        ):
            yield problem

    def _waits_for_timeout(self, case: Faults, results: list[Result]) -> Iterator[Problem]:
        for fault in case:
            for result in results:
                if result.call != fault.call or result.ended_s is None or fault.times > 1:
                    continue
                waited_s = result.seconds - result.ended_s
                if waited_s > self._limit_s(case) and self._has_timed_out(result, result.seconds):
                    summary = "a call waits for its timeout although its connection has ended"
                    details = f"{self._both(result)}\nIt has waited for {waited_s:.1f} s after the end."
                    same = ("hangs", "network"), ("leaks", "network")
                    yield Problem("latency", "timeout", summary, details, same_cause=same, evidence=result)

    def _has_timed_out(self, result: Result, waited_s: float) -> bool:
        """Return whether a call has run into the client's timeout: its error says so, or `waited_s` is as
        long as that call takes when its reply stalls.

        The latter detects a client that hides the timeout, by a value or by a retry.
        """
        call = min(result.call, result.function + self.count)
        stalled = (each for each in self._control(CallFault(call, "stall")) if each.call == call)
        return result.is_timeout or any(abs(each.seconds - waited_s) < 0.01 for each in stalled)

    def _of_later_calls(self, case: Faults, results: list[Result]) -> Iterator[Problem]:
        """Yield the problems of calls without a fault of their own: slowness, or a duplicate request."""
        faulty = {fault.call for fault in case if fault.kind != "idle"}
        may_back_off = False
        for result in results:
            if result.call in faulty:
                may_back_off |= any(f.call == result.call and "cancel" not in f.kind for f in case)
            elif result.call >= 0 and not (result.is_behind_a_pause or result.is_dropped or result.waits_at):
                parts, usual = self.request_parts(result.function)
                if copies(parts, result.sent) > usual:
                    details = f"Then {name_of(result)} sends: {result.sent[:_SHOWN]!r}"
                    yield _problem(
                        case, result, "duplicates", "", "a later call sends its request twice", details
                    )
                if self._is_slow(case, result, may_back_off=may_back_off):
                    details = f"{self._both(result)}\nIt has taken {result.seconds:.1f} s."
                    problem = _problem(case, result, "latency", "later-call", "a later call is slow", details)
                    worse = [(check, cause) for check in ("hangs", "leaks") for cause in _causes(case)]
                    if "network" in _causes(case):
                        worse.append(("latency", "timeout"))
                    yield problem._replace(same_cause=(*problem.same_cause, *worse))
                may_back_off &= not self._is_plain(result)

    def _is_slow(self, case: Faults, result: Result, *, may_back_off: bool) -> bool:
        """Return whether a call has taken too long.

        `may_back_off` says that no call has succeeded since a connection has failed, so that the client may
        wait before it connects.
        """
        if result.seconds <= SLOW_S or result.seconds <= self._limit_s(case):
            return False
        if not may_back_off:
            return True
        if result.connected_s is None:
            return self._has_timed_out(result, result.seconds)
        is_slow_when_connected = result.seconds - result.connected_s > self._limit_s(case)
        return is_slow_when_connected or self._has_timed_out(result, result.connected_s)

    def _limit_s(self, case: Faults) -> float:
        """Return the seconds above which a call is slow: twice the time of the longest call without faults,
        plus `SLOW_S`.

        The limit is relative, because the server may be slow, and the client may limit its rate.
        """
        is_simple = all(fault.times == 1 and not fault.beside for fault in case)
        usual = self._control(*_without_faults(case).values()) if not is_simple else self.plain.values()
        return 2 * max((each.seconds for each in usual if each.call >= 0), default=0) + SLOW_S

    def request_parts(self, function: int) -> tuple[dict[bytes, int], int]:
        """Return the arguments for detecting a duplicate request of the call function with this index.

        The first maps each fixed part of its request to how often that part occurs in one request, as
        `driver.copies` takes it. The second is the number of copies that a call may send without that being a
        duplicate.
        """
        if function not in self._requests:
            sent = [each.sent for call, each in self.plain.items() if call >= 0 and each.function == function]
            pattern = Pattern(sent[-1])
            for each in self._control(CallFault(self.count, "none")):
                is_alike = (each.connected_s is None) == (self.plain[self.count].connected_s is None)
                is_alike &= each.call >= self.count and each.function == function
                if is_alike and self._is_plain(each):
                    pattern.learn(each.sent)
            parts = {part: sent[-1].count(part) for part in pattern.fixed_parts}
            if 2 * sum(map(len, pattern.fixed_parts)) < len(sent[-1]):  # it is encrypted
                parts = {}
            at_connect = copies(parts, self.plain[-1].sent)
            self._requests[function] = parts, at_connect + max(copies(parts, each) for each in sent)
        return self._requests[function]

    def _usual(self, result: Result) -> Result:
        return self.plain[min(result.call, result.function + self.count)]

    def _wrong_value(self, case: Faults, result: Result, results: list[Result]) -> Iterator[Problem]:
        if self._usual(result).has_seen_eof and any((f.call, f.kind) == (result.call, "end") for f in case):
            return  # a reply that ends with its connection looks the same if it is truncated
        others = [n for n, each in enumerate(self.expected) if result.value in each.values]
        is_first = all(map(self._is_plain, results[: results.index(result)]))
        if others:
            origin = "later-call"
            summary = "a call gets the result of another"
        elif any(fault.call == result.call and (is_first or fault.times == 1) for fault in case):
            origin = "own-call"
            summary = "a call returns a wrong result instead of failing"
        else:
            origin = "later-call"
            summary = "a later call returns a wrong result"
        details = self._both(result)
        if not others:
            details += _IF_AN_ERROR
        problem = _problem(case, result, "results", origin, summary, details)
        if origin == "own-call" and not is_first:
            stale = tuple(("results", f"later-call:{cause}") for cause in _causes(case))
            problem = problem._replace(same_cause=problem.same_cause + stale)
        explained = (value == result.value for value in self._after_lost_calls(case, result, results))
        if not is_new(self, case, problem) or not any(explained):
            yield problem

    def values_after_lost_calls(self, case: Faults, result: Result) -> set[str]:
        values = set(self._after_lost_calls(case, result, self._control(*case)))
        return values - self.expected[result.function].values

    def _after_lost_calls(self, case: Faults, result: Result, results: list[Result]) -> Iterator[str]:
        """Yield the values that the function of `result` returns if earlier calls are left out.

        These are legitimate: a failed call may not have reached the server, and a new connection has a new
        session.
        """
        failed = {each.call for each in results if 0 <= each.call < result.call and self._has_failed(each)}
        for lost in (set(), failed, *({call} for call in range(result.call)), set(range(result.call))):
            faults = _without_faults(case) | {call: CallFault(call, "omit") for call in lost}
            same = (each for each in self._control(*faults.values()) if each.function == result.function)
            yield from (each.value for each in same if each.value is not None)

    def _both(self, result: Result) -> str:
        """Return the text for a report that shows a call's expected result and its actual value or exception,
        or the stack at which it hangs.
        """
        error = result.error.trace if isinstance(result.error, Raised) else result.error
        expected = self.expected[result.function].example if result.call >= 0 else "a client"
        if result.waits_at:
            frames = without_runtime(result.waits_at)
            return f"Then {name_of(result)} still waits after {PATIENCE_S:.0f} virtual seconds:\n{frames}"
        got = f"returned: {result.value[:_SHOWN]}" if result.value is not None else f"raised:   {error}"
        return f"Then, from {name_of(result)}:\nexpected: {expected[:_SHOWN]}\n{got}"

    def _story(self, case: Faults, results: list[Result]) -> str:
        lines = []
        for fault in case:
            name = name_of(Result(fault.call, fault.call % self.count))
            what = _WHAT_HAPPENS[fault.kind]
            data = repr(fault.data[:_SHOWN])
            if len(fault.data) > _SHOWN:
                data += "…"
            what = what.format(at=fault.at, idle_s=fault.at / 1000, length=fault.length, data=data)
            if fault.beside:
                what += f", while another call starts just {fault.beside} it"
            if fault.times > 1:
                what += f", {fault.times} times"
            lines.append(f"In {name}, {what}.")

            if "offset" in _WHAT_HAPPENS[fault.kind]:
                replies = (result.received for result in results if result.call == fault.call and result.size)
                usual = self._usual(Result(fault.call, fault.call % self.count))
                lines += _bytes_at(next(replies, usual.received), fault.at)
        return "\n".join(lines)


def _bytes_at(replies: bytes, offset: int) -> list[str]:
    """Return the line that shows the server's bytes around `offset`, unless they were not kept."""
    if offset > len(replies):
        return []
    before = replies[max(0, offset - _AROUND_OFFSET) : offset]
    return [f"Offset {offset} is between {before!r} and {replies[offset : offset + _AROUND_OFFSET]!r}."]


def _causes(case: Faults) -> list[str]:
    """Return the distinct causes of a case's faults, such as "cancellation", "network" or "restart", in the
    fixed order of `_CAUSES`.

    The first is blamed for a problem, unless another is known to cause it.
    """
    present = {_CAUSE_OF_KIND.get(fault.kind, "network") for fault in case}
    return [cause for cause in _CAUSES if cause in present]


def _problem(case: Faults, result: Result, check: str, origin: str, what: str, details: str) -> Problem:
    causes = _causes(case)
    first, *others = [(check, f"{origin}:{cause}" if origin else cause) for cause in causes]
    return Problem(
        *first, f"{what} after {_CAUSES[causes[0]]}", details, same_cause=tuple(others), evidence=result
    )


def _without_faults(case: Faults) -> dict[int, CallFault]:
    return {each.call: CallFault(each.call, "none", 0, each.beside, each.times) for each in case}
