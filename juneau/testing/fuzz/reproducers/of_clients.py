"""Writes the part of a script that makes the calls of a client with faults, and chooses its verdict."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from juneau.testing.fuzz.clients.checks import CallsJudge
from juneau.testing.fuzz.clients.driver import DAMAGES, DELAYS_S, DROPS, CallFault, Result
from juneau.testing.fuzz.clients.run import REST_S, Faults
from juneau.testing.fuzz.exceptions import Raised
from juneau.testing.fuzz.problems import Problem
from juneau.testing.fuzz.reproducers.assembly import Draft
from juneau.testing.fuzz.reproducers.hosting import LONG_PAUSE_S
from juneau.testing.fuzz.run import PATIENCE_S
from juneau.testing.fuzz.script import Function, code_of


def drafts(judge: CallsJudge, case: Faults, problem: Problem, calls: Function) -> Iterator[Draft]:
    """Yield drafts of a script that reproduces `problem` with the faults `case`, the quickest first.

    The drafts also cancel a call at neighbouring suspensions, because it may suspend less often on kernel
    sockets than on the simulated network, as when it connects.
    """
    for shift in (0, -1, -2, 1):
        shifted = (replace(f, at=max(0, f.at + shift)) if f.kind.startswith("cancel-") else f for f in case)
        yield _draft(judge, tuple(shifted), problem, calls, skips_pauses=True)
    yield _draft(judge, case, problem, calls, skips_pauses=False)


def _draft(
    judge: CallsJudge, case: Faults, problem: Problem, calls: Function, *, skips_pauses: bool
) -> Draft:
    pauses = [seconds for fault in case for seconds in [_pause_s(fault)] * fault.times]
    settings = []
    if skips_pauses and max(pauses, default=0) > LONG_PAUSE_S:
        settings.append(
            "State.skips_pauses = True  # set it to False if the client's timers use another clock"
        )
        pauses = [2 if seconds > LONG_PAUSE_S else seconds for seconds in pauses]
    if problem.origin == "crash":
        settings.append("supervise()")
    code = f"def main():\n    faults = [{', '.join(map(code_of, case))}]\n    make = {calls.loaded()}\n"
    if any(fault.kind in DAMAGES for fault in case):
        code += "    reach_only_the_server()  # a mutated reply may name another host\n"
    code += "".join(f"    {line}\n" for line in _statements(judge, case, problem))
    return Draft(code, sum(seconds + 0.2 for seconds in pauses), tuple(settings))


def _pause_s(fault: CallFault) -> float:
    return fault.at / 1000 if fault.kind in ("idle", *DROPS) else DELAYS_S.get(fault.kind, 0)


def _statements(judge: CallsJudge, case: Faults, problem: Problem) -> Iterator[str]:
    result: Result | None = problem.evidence
    if result is None:
        verdict = "call_ends_process" if problem.origin == "crash" else "call_spins"
        yield f"return {verdict}(Calls(make, rest_s={REST_S:g}, hang_s={PATIENCE_S:g}), faults)"
        return
    rest_s = REST_S
    hang_s = PATIENCE_S
    skips_waiting = problem.check == "hangs"
    failures = sorted(filter(None, judge.failure_values[result.function]))
    this_call = f"result.call == {result.call}"
    is_damaged = any(fault.kind in DAMAGES for fault in case)
    skips_waiting |= is_damaged
    match problem.check:
        case "leaks" | "reconnects":
            rest_s = PATIENCE_S
            yield f"calls = Calls(make, {rest_s=:g}, {hang_s=:g})"
            yield f"last = calls.with_faults(faults, skips_waiting=True)[-{judge.count}:]"
            yield 'return "" if any(map(calls.is_plain, last)) else f"much later, {show(last[-1])}"'
            return
        case "idle" if case[0].kind in DROPS:
            first = case[0].call + 1 if case[0].kind == "restart" else case[0].call
            yield f"calls = Calls(make, {rest_s=:g}, {hang_s=:g})"
            yield "results = calls.with_faults(faults, skips_waiting=True)"
            yield f"later = [result for result in results if {first} <= result.call <= {result.call}]"
            most = judge.allowed_failures(case[0], [])
            yield "failed = [result for result in later if not calls.is_plain(result)]"
            yield f"allowed = max({most}, *(result.lost for result in results))"
            yield 'return f"even {show(failed[-1])}" if len(failed) > allowed else ""'
            return
        case "hangs" if problem.origin.startswith("reader"):
            is_wrong = f"{this_call} and result.size and (result.is_timeout or result.seconds > 1)"
            is_wrong += " and not calls.is_plain(result)"
        case "results" if is_damaged:
            is_wrong = f"{this_call} and not calls.is_plain(result)"
            is_wrong += " and result.value is not None" if result.value else " and result.size"
        case "hangs":
            is_wrong = "result.waits_at"
        case "short-send":
            hang_s = round(5 + 2 * max(usual.seconds for usual in judge.plain.values()))
            is_wrong = "any(each.unfinished_sends for each in results) and not calls.is_plain(result)"
        case "segmentation":
            is_wrong = "not calls.is_plain(result)"
        case "idle":
            is_wrong = f"result.call <= {result.call} and not (calls.is_plain(result) or result.is_dropped)"
        case "latency" if problem.origin == "timeout" and result.is_timeout:
            skips_waiting = True  # a repaired client may also take a while, if it polls its connection
            is_wrong = f"{this_call} and (result.is_timeout or result.waits_at)"
        case "latency":
            limit_s = min(0.75 * (result.seconds - (result.ended_s or 0)), 5)
            hang_s = round(limit_s + (result.ended_s or 0) + 1, 1)
            is_wrong = f"{this_call} and result.seconds - (result.ended_s or 0) > {limit_s:.2f}"
        case "duplicates":
            parts, usual = judge.request_parts(result.function)
            is_wrong = f"{this_call} and copies({parts!r}, result.sent) > {usual}"
        case "exceptions":
            assert isinstance(result.error, Raised)
            is_wrong = f"str(result.error).startswith('{result.error.kind}(')"
        case _:
            allowed = [None, *failures, *sorted(judge.values_after_lost_calls(case, result))]
            is_wrong = f"result.function == {result.function} and result.value not in {allowed!r}"
            is_wrong += " and not calls.is_plain(result)"
    yield f"calls = Calls(make, {rest_s=:g}, {hang_s=:g})"
    yield f"results = calls.with_faults(faults, {skips_waiting=})"
    yield f"return first_wrong(results, lambda result: {is_wrong})"
