"""Runs the ordinary session, and returns it as steps, such as `Send` and `Receive`.

The ordinary session is the correct exchange with the server that the user has given to the fuzzer: as
messages, as steps, or as a client function.
"""

from __future__ import annotations

import errno
import functools
import inspect
import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import IO, Any, Final

from juneau.netstack.types import MILLISECOND, SECOND
from juneau.testing.fuzz import process, unobservable
from juneau.testing.fuzz.outcome import Outcome, Recording
from juneau.testing.fuzz.run import Case, Conditions, run
from juneau.testing.fuzz.session import Steps, messages, positioned
from juneau.testing.fuzz.target import FuzzError, Target, load_server
from juneau.testing.strategies import Pause, Receive, Reconnect, Send, Shutdown, StartTls, Step

_OUTPUT_CHARS: Final = 2_000
_WAIT: Final = Receive(32 << 20, SECOND // 2)
"""A step that waits for a reply of unknown size, by asking for more (32 MiB) than is likely to come."""
_TLS_ALERT: Final = b"\x15"
_TLS_HINT: Final = "pass --tls; for a client certificate, call fuzz() with an SSLContext as tls"
_CREATED_AT_IMPORT: Final = (
    "\nAn event loop or selector that is created at import cannot use the simulated network. Create it inside"
    " your function, and import Twisted's reactor there."
)


def record(target: Target, given: Sequence[bytes | Step] | None, *, tls: bool) -> tuple[Target, Outcome]:
    """Run the ordinary session, and return the target with its port, and the outcome.

    `given` is the session, or None for the user's client. Raise FuzzError if the session fails.
    """

    def perform(steps: Steps | None) -> Outcome:
        nonlocal target
        target, outcome = _record(target, steps, functools.partial(_failure_of, steps))
        return outcome

    if given is None:
        outcome = perform(None)
    elif given and all(isinstance(each, bytes) for each in given):
        outcome = _with_waits(perform, _steps(given, tls=False), tls=tls)
        sent = b"".join(messages(outcome.recording.steps or ()))
        if sent != b"".join(messages(_steps(given, tls=False))):
            raise FuzzError(
                "the plain session fails: the server closes the connection before the last message"
            )
    else:
        steps = _steps(given, tls=tls)
        outcome = perform(steps)
        outcome.recording.steps = steps
    return target, outcome


def start_server(target: Target, *, tls: bool) -> tuple[Target, Outcome]:
    """Start the server, and run a client that only connects. Return the target with its port, and the
    outcome.

    Raise FuzzError if the server does not start, or if it hangs or ends meanwhile. A failure of the client is
    ignored.
    """
    return _record(target, _steps((), tls=tls), lambda outcome: "")


def record_drawn(
    perform: Callable[[Steps], Outcome], given: Sequence[bytes | Step], *, tls: bool
) -> tuple[Steps, Outcome]:
    """Run the session `given`, which a Hypothesis strategy has drawn, by passing steps to `perform`.

    Return the session's steps, with waits for the replies and as far as the server has kept the connection
    open, and the outcome.
    """
    steps = _steps(given, tls=tls)
    if any(isinstance(step, Receive) for step in steps):
        return steps, perform(steps)  # the strategy says itself when to wait

    if given and all(isinstance(each, bytes | Send) for each in given):
        outcome = _with_waits(perform, _steps(given, tls=False), tls=tls)
        recorded = outcome.recording.steps or ()
    else:
        # The steps have their own timing, so the client waits only at the end, for all replies.
        outcome = perform((*steps, _WAIT))
        waits = [step for step in outcome.recording.steps or () if isinstance(step, Receive)]
        recorded = steps
        if waits:
            recorded += (Receive(_reply_size(outcome), waits[-1].delay),)

    if not outcome.observed.replies:  # the server hangs, or its process has ended
        return (*steps, Receive()), outcome

    # A drawn message may make the server close. What is sent after that is no part of the session.
    sent_while_open = outcome.observed.replies[0].sent_while_open
    session = []
    for sent_before, step in positioned(recorded):
        if sent_before < sent_while_open or isinstance(step, Receive | Shutdown):
            session.append(step)
    return tuple(session), outcome


def _steps(given: Sequence[bytes | Step], *, tls: bool) -> Steps:
    steps = tuple(Send(each) if isinstance(each, bytes) else each for each in given)
    return (StartTls(), *steps) if tls and not any(isinstance(step, StartTls) for step in steps) else steps


def _with_waits(perform: Callable[[Steps], Outcome], sends: Steps, *, tls: bool) -> Outcome:
    """Record a session that is given as messages only, and so find out which replies to wait for. Return the
    outcome, whose `recording.steps` have these waits.

    If a message has no reply, a long wait for one may time the client out. Then other ways to send the
    messages are tried, and the one with the longest reply counts.
    """
    opening = _steps([Pause(200 * MILLISECOND)], tls=tls)  # the pause is for a greeting
    best = perform((*opening, *_each_followed_by(_WAIT, sends)))
    if not best.observed.replies:  # the server hangs, or its process has ended
        return best

    # `sizes` has the bytes received so far after each step, and a message has two steps: its Send and a wait.
    sizes = best.observed.replies[0].sizes
    after_opening_and_waits = sizes[len(opening) - 1 :: 2]
    lacks_a_reply = any(before == after for before, after in pairwise(after_opening_and_waits))
    if lacks_a_reply:
        for steps in _other_ways_to_send(opening, sends, best.recording):
            outcome = perform(steps)
            if _reply_size(outcome) > _reply_size(best):
                best = outcome

    # The pauses have served only to find the replies.
    recording = best.recording
    recording.steps = tuple(step for step in recording.steps or () if not isinstance(step, Pause))
    return best


def _other_ways_to_send(opening: Steps, sends: Steps, recording: Recording) -> Iterator[Steps]:
    """Yield sessions that may get more replies than one that waits long after each message."""
    if not recording.udp:
        quick = (*opening, *_each_followed_by(Pause(50 * MILLISECOND), sends))
        yield (*quick, _WAIT)
        yield (*quick, Shutdown(), _WAIT)  # for a server that reads until the end of the stream
    elif recording.has_other_port:
        # The client follows the server to the port of its reply, but that port may only send. A new socket
        # for each message sends to the first port again.
        steps: list[Step] = [sends[0], _WAIT]
        for send in sends[1:]:
            steps += [Reconnect(), send, _WAIT]
        yield tuple(steps)


def _each_followed_by(wait: Step, sends: Steps) -> Iterator[Step]:
    for send in sends:
        yield send
        yield wait


def _reply_size(outcome: Outcome) -> int:
    replies = outcome.observed.replies
    return len(replies[0].data) if replies else 0


def _record(
    target: Target, steps: Steps | None, failure_of: Callable[[Outcome], str]
) -> tuple[Target, Outcome]:
    """Run `steps`, or the user's client if they are None. Return the updated target and the outcome.

    That target has the server's port and protocol. A coroutine function that fails as a plain server is
    tried again as a service, which then replaces it in the target.
    """

    def plain(server: Any) -> Outcome:
        start = functools.partial(run, replace(target, server=server), Case(steps))
        return with_imports(start, failure_of)

    server = target.server
    try:
        outcome = plain(server)
    except FuzzError as error:
        if not inspect.iscoroutinefunction(server):
            raise
        try:  # it may need what only a service has, such as the caller's VPC
            server = load_server(server, None, None, as_service=True)
            outcome = plain(server)
        except FuzzError:
            raise error from None

    recording = outcome.recording
    has_other_port = target.has_other_port or recording.has_other_port
    target = replace(
        target, server=server, port=recording.port, udp=recording.udp, has_other_port=has_other_port
    )
    return target, outcome


def _failure_of(steps: Steps | None, outcome: Outcome) -> str:
    """Return why the ordinary session has failed or cannot be repeated, or "" if all is well."""
    reply = outcome.observed.replies[0]
    recording = outcome.recording
    if steps is not None and recording.handshake_errors and reply.data[:1] in (b"", _TLS_ALERT):
        return f"the server refuses the TLS handshake: {recording.handshake_errors[0]} ({_TLS_HINT})"
    if reply.error and (steps is None or not reply.data):
        traces = [f"In the server:\n{each.trace}" for each in outcome.observed.raised[:1]]
        return "\n".join([reply.error, *traces])
    if recording.steps is None:
        return f"the client sends nothing to port {recording.port} (use the host and port that it gets)"
    if recording.unrecorded_port:
        return (
            f"the client sends a datagram to port {recording.unrecorded_port}, which is not the source of the"
            " latest reply on its socket, so the fuzzer cannot repeat that"
        )
    return ""


def with_imports(
    start: Callable[[Conditions, IO[bytes]], Outcome], failure_of: Callable[[Outcome], str]
) -> Outcome:
    """Run the ordinary session with `start`, and import the libraries that it has imported into this process.

    Each forked run would otherwise import them again. Return the outcome. Raise FuzzError if the run crashes
    or hangs, or if `failure_of(outcome)` returns a reason.
    """
    reason = unobservable.monkey_patched()
    if reason:
        raise FuzzError(reason)

    outcome = _run_plain(start, failure_of)
    imported = outcome.recording.imported
    if not imported:
        return outcome

    # An import cannot be undone, so try them in a fork first: some work only in the program's order.
    try:
        _run_plain(start, failure_of, preload=tuple(imported))
    except FuzzError:
        return outcome

    # Record the session again, as all further runs will see it.
    process.preload(imported)
    return _run_plain(start, failure_of)


def _run_plain(
    start: Callable[[Conditions, IO[bytes]], Outcome],
    failure_of: Callable[[Outcome], str],
    preload: tuple[str, ...] = (),
) -> Outcome:
    """Run the ordinary session once. If it fails, raise FuzzError with the end of the program's output."""
    with tempfile.TemporaryFile() as output, process.shims_installed():
        outcome = start(Conditions(records=True, preload=preload), output)
        output.seek(0)
        printed = output.read()[-_OUTPUT_CHARS:].decode(errors="replace").strip()

    if outcome.failure:
        failure = outcome.failure
    elif outcome.crash:
        failure = f"the plain session fails:\n{outcome.crash}"
    elif outcome.hang:
        failure = f"the plain session fails:\nIt hangs:\n{outcome.hang}"
    elif reason := failure_of(outcome):
        failure = f"the plain session fails:\n{reason}"
    else:
        return outcome

    if os.strerror(errno.EBADF) in failure:
        failure += _CREATED_AT_IMPORT
    if printed:
        failure += f"\nOutput:\n{printed}"
    raise FuzzError(failure)
