"""Writes the part of a script that performs a case for a server, and chooses its verdict."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from juneau.netstack.types import SECOND
from juneau.testing.fuzz.after_refusal import without_refused
from juneau.testing.fuzz.checks import LARGEST_CAP, NOT_SERVED, ONE_OF_TWO, Judge
from juneau.testing.fuzz.containers import Growth
from juneau.testing.fuzz.exceptions import Raised
from juneau.testing.fuzz.problems import Problem
from juneau.testing.fuzz.report import OWN_CHECK
from juneau.testing.fuzz.reproducers.assembly import Draft
from juneau.testing.fuzz.reproducers.hosting import LONG_PAUSE_S
from juneau.testing.fuzz.run import Case
from juneau.testing.fuzz.script import Function, code_of
from juneau.testing.fuzz.session import CUT, Steps
from juneau.testing.fuzz.target import SOCKET_BUFFER
from juneau.testing.strategies import (
    Abort,
    Close,
    Pause,
    Receive,
    Reconnect,
    ResumeReading,
    Send,
    Shutdown,
    StartTls,
    StopReading,
)

_KERNEL_CUT_S: Final = 0.03
"""The seconds of pause after which a server on a kernel socket has read the bytes before it."""
_REPLY_S: Final = 2
_PATIENT_REPLY_S: Final = 10
"""The seconds that the slowest draft waits for a reply. It is as long as on the simulated network, where a
timer of the server may fire meanwhile.
"""


def drafts(judge: Judge, cases: list[Case], problem: Problem, check: Function | None) -> Iterator[Draft]:
    """Yield drafts of a script that reproduces `problem`, the quickest first. `check` is the user's own
    check.

    `cases` holds the shortest case, and then the case from before shrinking. The simulated network may order
    events as the kernel does not. So the longer case, or a client that reads the greeting first, may show
    what the shortest does not.
    """
    shortest = cases[0]
    greeting = judge.session.through(0)
    steps = shortest.steps or ()
    if steps[: len(greeting)] != greeting:
        cases = [shortest, shortest._replace(steps=(*greeting, *steps)), *cases[1:]]
    for case in dict.fromkeys(cases):
        yield _draft(judge, case, problem, check, _REPLY_S, skips_pauses=True)
    yield _draft(judge, shortest, problem, check, _PATIENT_REPLY_S, skips_pauses=False)


def _draft(
    judge: Judge, case: Case, problem: Problem, check: Function | None, reply_s: int, *, skips_pauses: bool
) -> Draft:
    steps = case.steps or ()
    wait_s = 1 if problem.involves_next else judge.delay_s(case, problem)
    verdict, ordinary = _verdict(judge, case, problem, check, wait_s)
    code = code_of_steps("client", steps, reply_s)
    main = f"def main():\n    def clients():\n        return perform(client, {case.clients})"
    if ordinary is not None:
        code += "\n\n" + code_of_steps("ordinary_client", ordinary, _REPLY_S)
        if problem.involves_next:
            main += " + perform(ordinary_client)"
        verdict = verdict.replace("ORDINARY", "lambda: perform(ordinary_client)")
    pauses = [wait_s, *(_seconds(step) for step in steps if isinstance(step, Pause))]
    settings = []
    if skips_pauses and max(pauses) > LONG_PAUSE_S:
        settings.append("State.skips_pauses = True  # set it to False for a server in another process")
        pauses = [2 if seconds > LONG_PAUSE_S else seconds for seconds in pauses]
    if StopReading() in steps:
        settings.append(f"State.buffer_bytes = {SOCKET_BUFFER // 2:_}  # Linux doubles it")
    if judge.session.udp:
        settings.append("State.kind = socket.SOCK_DGRAM")
    if problem.origin == "crash":
        settings.append("supervise()")
    return Draft(f"{code}\n\n{main}\n\n    return {verdict}\n", sum(pauses), tuple(settings))


def _verdict(
    judge: Judge, case: Case, problem: Problem, check: Function | None, wait_s: int
) -> tuple[str, Steps | None]:
    """Return the code with which a script detects `problem`, which calls a function of the module `verdicts`.

    Also return the steps of the ordinary client that this code runs too, or None if it runs none.
    """
    steps = case.steps or ()
    session = judge.session
    evidence = problem.evidence
    shape = session.shape(steps)
    control = session.steps if shape.control is None else shape.control
    match problem.check:
        case "exceptions" if isinstance(evidence, Raised):
            catcher = None if evidence.is_uncaught else (evidence.catcher, evidence.is_caught_by_name)
            call = f"raises(clients, {evidence.kind!r}, {evidence.function!r}, {catcher!r}, {wait_s=})"
            return call, session.steps if problem.involves_next else None
        case "exceptions":
            return f"ends_process(clients, {wait_s=})", None
        case "hangs":
            return f"spins(clients, {wait_s=})", None
        case "short-send":
            return "loses_rest_of_send(clients, ORDINARY)", control
        case "next-request":
            return "last_reply_differs(clients, ORDINARY)", without_refused(steps)
        case "leaks" if isinstance(evidence, Growth):
            return f"accumulates(clients, {judge.accumulation.files!r}, {evidence.name!r})", None
        case "leaks":
            kind = evidence.origin.partition(":")[0]
            function = evidence.kind.partition(" ")[2] if kind in ("task", "thread") else ""
            return f"leaks(clients, {kind!r}, {function!r})", None
        case "buffers" if problem.origin != "stuck":
            return f"overflows(clients, largest_cap={LARGEST_CAP:_})", None
        case "truncation" if problem.origin == "reset":
            return "reply_is_reset(clients, ORDINARY)", control
        case "truncation":
            return "discards_reply(clients)", None
        case "next-client" if problem.summary == NOT_SERVED:
            return f"next_is_not_served(clients, ORDINARY, any_difference={not evidence})", session.steps
        case "segmentation":
            return f"reply_differs(clients, ORDINARY, is_pipelined={shape.is_pipelined})", control
        case "no-reply":
            return "stays_silent(clients, ORDINARY)", steps[:-2]
    if problem.check == OWN_CHECK and check is not None:
        return f"fails_check(clients, {check.loaded()})", None
    assert problem.check in ("pipelining", "buffers") or problem.summary == ONE_OF_TWO
    return "reply_is_missing(clients, ORDINARY)", control


def _seconds(pause: Pause) -> float:
    """Return how long a script waits for this pause of the simulation, or 0 if it does not."""
    if pause.duration < CUT.duration:
        return 0

    # A pause may outlast a timer of the server by only 1 ms, and on a real machine that timer starts late.
    # Another pause is half of a reply's delay, and must still end before the reply.
    seconds = pause.duration / SECOND
    margin_s = min(seconds / 2, _KERNEL_CUT_S)
    return max(seconds + margin_s, _KERNEL_CUT_S)


def code_of_steps(name: str, steps: Steps, reply_s: int) -> str:
    lines = list(_statements(steps, reply_s)) or ["pass  # it only connects and closes"]
    return f"def {name}(connection):\n" + "".join(f"    {line}\n" for line in lines)


def _statements(steps: Steps, reply_s: int) -> Iterator[str]:
    for step in steps:
        match step:
            case Send(data):
                yield f"connection.send({code_of(data)})"
            case Pause() if _seconds(step):
                yield f"connection.wait({_seconds(step):g})"
            case Receive(size, delay):
                yield f"connection.receive({size}, timeout={delay / SECOND + reply_s:g})"
            case StartTls(server_name, alpn):
                yield f"connection.start_tls({server_name!r}, {alpn!r})"
            case StopReading() | ResumeReading():
                yield f"connection.is_reading = {step == ResumeReading()}"
            case Shutdown():
                yield "connection.shutdown()"
            case Abort():
                yield "connection.reset()"
            case Close():
                yield "connection.close()"
            case Reconnect():
                yield "connection.connect()"
