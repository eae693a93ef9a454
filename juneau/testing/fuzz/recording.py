"""Runs the ordinary session, and returns it as steps."""

from __future__ import annotations

import errno
import functools
import inspect
import os
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import IO, Any, Final

from juneau.netstack.types import MILLISECOND, SECOND
from juneau.testing.fuzz import process, unobservable
from juneau.testing.fuzz.run import Case, Conditions, Outcome, run
from juneau.testing.fuzz.session import Steps, messages
from juneau.testing.fuzz.target import FuzzError, Target, load_server
from juneau.testing.strategies import Pause, Receive, Send, Shutdown, StartTls, Step

_OUTPUT_CHARS: Final = 2_000
_ANY_SIZE: Final = 32 << 20
_TLS_ALERT: Final = b"\x15"
_TLS_HINT: Final = "pass --tls; for a client certificate, call fuzz() with an SSLContext as tls"
_CREATED_AT_IMPORT: Final = (
    "\nAn event loop or selector that is created at import cannot use the simulated network. Create it inside"
    " your function, and import Twisted's reactor there."
)


def record(target: Target, given: Sequence[bytes | Step] | None, *, tls: bool) -> tuple[Target, Outcome]:
    """Run the ordinary session. Return the target with its port, and the outcome. Raises FuzzError."""
    opening: list[Step] = [StartTls()] * tls
    if given is None:
        return _record(target, None)
    steps = [Send(each) if isinstance(each, bytes) else each for each in given]
    if not all(isinstance(each, bytes) for each in given) or not given:
        if not any(isinstance(step, StartTls) for step in steps):
            steps = opening + steps
        target, outcome = _record(target, tuple(steps))
        return target, replace(outcome, recorded=tuple(steps))
    # Bytes do not say what to wait for. If a message has no reply, a long wait may time the server out.
    opening.append(Pause(200 * MILLISECOND))
    wait, brief = Receive(_ANY_SIZE, SECOND // 2), Pause(50 * MILLISECOND)
    target, outcome = _record(target, (*opening, *(each for step in steps for each in (step, wait))))
    sizes = outcome.replies[0].sizes[len(opening) - 1 :: 2]
    if len(set(sizes)) < len(sizes) and not target.udp:
        quick = (*opening, *(each for step in steps for each in (step, brief)), wait)
        for attempt in (quick, (*quick[:-1], Shutdown(), wait)):
            other = _record(target, attempt)[1]
            if len(other.replies[0].data) > len(outcome.replies[0].data):
                outcome = other
    recorded = tuple(step for step in outcome.recorded or () if not isinstance(step, Pause))
    if b"".join(messages(recorded)) != b"".join(messages(steps)):
        raise FuzzError("the plain session fails: the server closes the connection before the last message")
    return target, replace(outcome, recorded=recorded)


def _record(target: Target, steps: Steps | None) -> tuple[Target, Outcome]:
    def plain(server: Any) -> Outcome:
        start = functools.partial(run, replace(target, server=server), Case(steps))
        return with_imports(start, functools.partial(_failure_of, steps))

    server = target.server
    try:
        outcome = plain(server)
    except FuzzError as error:
        if not inspect.iscoroutinefunction(server):
            raise
        try:  # it may need what only a service has, such as the caller's VPC
            outcome = plain(server := load_server(server, None, None, as_service=True))
        except FuzzError:
            raise error from None
    return replace(target, server=server, port=outcome.port[0], udp=outcome.port[1]), outcome


def _failure_of(steps: Steps | None, outcome: Outcome) -> str:
    reply = outcome.replies[0]
    if steps is not None and outcome.handshake_errors and reply.data[:1] in (b"", _TLS_ALERT):
        return f"the server refuses the TLS handshake: {outcome.handshake_errors[0]} ({_TLS_HINT})"
    if reply.error and (steps is None or not reply.data):
        return "\n".join([reply.error, *(f"In the server:\n{each.trace}" for each in outcome.raised[:1])])
    if outcome.recorded is None:
        return f"the client sends nothing to port {outcome.port[0]} (use the host and port that it gets)"
    return ""


def with_imports(
    start: Callable[[Conditions, IO[bytes]], Outcome], failure_of: Callable[[Outcome], str]
) -> Outcome:
    """Perform a plain run, and import the libraries that each run would import again. Raises FuzzError."""

    def plain(*preload: str) -> Outcome:
        with tempfile.TemporaryFile() as output, process.shims_installed():
            outcome = start(Conditions(records=True, preload=preload), output)
            output.seek(0)
            printed = output.read()[-_OUTPUT_CHARS:].decode(errors="replace").strip()
        if not (failure := outcome.failure):
            why = outcome.crash or (outcome.hang and f"It hangs:\n{outcome.hang}") or failure_of(outcome)
            failure = why and f"the plain session fails:\n{why}"
        if os.strerror(errno.EBADF) in failure:
            failure += _CREATED_AT_IMPORT
        if failure:
            raise FuzzError(failure + f"\nOutput:\n{printed}" * bool(printed))
        return outcome

    if reason := unobservable.monkey_patched():
        raise FuzzError(reason)
    outcome = plain()
    if not outcome.imported:
        return outcome
    try:
        plain(*outcome.imported)
    except FuzzError:  # some work only in the program's order
        return outcome
    process.preload(outcome.imported)
    return plain()
