"""The parts of findings' scripts that judge a server. Each check has a function that returns what is wrong,
or "".

A parameter `clients` is a function that runs the clients which provoke the bug, and returns their
connections. `ordinary` does the same for an ordinary session, the correct exchange that the user has given.
"""

import asyncio
import collections
import contextlib
import faulthandler
import gc
import inspect
import logging
import os
import resource
import socket
import sys
import threading
import time
import traceback
import weakref
from asyncio import selector_events, sslproto
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, TypeAlias

from juneau.testing.fuzz.containers import GrowthWatch
from juneau.testing.fuzz.except_clauses import caught_by_name, parsed
from juneau.testing.fuzz.replies import Pattern
from juneau.testing.fuzz.reproducers.connection import Connection
from juneau.testing.fuzz.reproducers.hosting import State, finish, pause, require_hosting, skip
from juneau.testing.fuzz.short_sends import ShortSend, shortened_sends

Clients: TypeAlias = Callable[[], list[Connection]]

CLEANUP_S = 650
"""The seconds that a server may take to clean up after a client."""
OVERFLOW_WRITES = 8
"""How often a server may write to a transport that has asked for a pause. Only exceeding both this and
`OVERFLOW_BYTES` is an overflow.
"""
OVERFLOW_BYTES = 1 << 20
"""How many bytes a server may write to a transport that has asked for a pause. Only exceeding both this and
`OVERFLOW_WRITES` is an overflow.
"""
LINGER_S = 1
"""The seconds that a server must wait for a slow reader after its last write. If it aborts the connection
sooner, although it has written the whole reply or closed the transport, the truncated reply is a bug.
"""


def becomes_true(condition: Callable[[], object], seconds: float) -> bool:
    for _ in range(round(10 * seconds)):
        if condition():
            return True
        time.sleep(0.1)
    return bool(condition())


def await_timer(seconds: float) -> None:
    if seconds > 1:
        print(f"Waiting {seconds} s for a timer of the server", flush=True)
        pause(seconds)


def watch_logs(on_error: Callable[[BaseException], None]) -> None:
    """Call `on_error` with each exception that is printed, formatted or logged, however the log is set up."""

    def note(error: Any) -> None:
        for each in getattr(error, "exceptions", ()):
            note(each)
        if isinstance(error, BaseException):
            on_error(error)

    def describe(self: Any, *args: Any, **options: Any) -> None:
        if options.get("_seen") is None:  # otherwise it is the cause of another
            note(args[1] if args[1:] else options.get("exc_value"))
        real_describe(self, *args, **options)

    def extract(*args: Any, **options: Any) -> Any:
        note(sys.exception())
        return real_extract(*args, **options)

    def log(logger: Any, level: int, msg: Any, args: Any, exc_info: Any = None, **options: Any) -> None:
        if isinstance(exc_info, tuple | BaseException):
            note(exc_info[1] if isinstance(exc_info, tuple) else exc_info)
        elif exc_info or level >= logging.ERROR:
            note(sys.exception())
        real_log(logger, level, msg, args, exc_info, **options)

    real_describe = traceback.TracebackException.__init__
    real_extract = traceback.extract_tb
    real_log: Any = logging.Logger._log
    traceback.TracebackException.__init__ = describe  # type: ignore[method-assign]
    traceback.extract_tb = extract
    logging.Logger._log = log  # type: ignore[method-assign,assignment]
    logging.Logger.isEnabledFor = lambda self, level: level >= logging.WARNING  # type: ignore[method-assign]
    sys.excepthook = lambda kind, error, trace: traceback.print_exception(error)
    threading.excepthook = lambda hook: traceback.print_exception(hook.exc_value)


def catcher_of(error: BaseException) -> tuple[str, bool] | None:
    """Return the program's function that is handling `error`, and whether its `except` names the class.

    Return None if no function of the program is handling it.
    """
    frame, line = next(traceback.walk_tb(error.__traceback__))
    file = frame.f_code.co_filename
    is_stdlib = file.startswith(os.path.dirname(os.__file__)) and "-packages" not in file
    if is_stdlib or frame.f_globals is globals() or frame not in dict(traceback.walk_stack(sys._getframe())):
        return None
    classes = {kind.__name__ for kind in type(error).__mro__}
    return frame.f_code.co_name, bool(classes & caught_by_name(parsed(file), line))


def raises(clients: Clients, kind: str, function: str, catcher: tuple[str, bool] | None, wait_s: int) -> str:
    """Return what is wrong if `clients()` makes the server raise the exception class `kind` in `function`,
    else "".

    The exception counts if nothing catches it, or if `catcher` still catches and logs it. `catcher` is a
    function's name, and whether its `except` clause names the class. `wait_s` is the time to wait for a timer
    of the server.
    """

    def on_error(error: BaseException) -> None:
        functions = [frame.f_code.co_name for frame, _ in traceback.walk_tb(error.__traceback__)]
        if type(error).__name__ != kind or (function and function not in functions):
            return
        if not functions or catcher_of(error) in (None, catcher):
            seen.append(repr(error)[:400])

    def is_seen() -> bool:
        gc.collect()  # asyncio logs the exception of a task when the task is destroyed
        for task in [each for each in gc.get_objects() if issubclass(type(each), asyncio.Task)]:
            if getattr(task, "_log_traceback", False):
                traceback.print_exception(task.exception())
        return bool(seen)

    seen: list[str] = []
    watch_logs(on_error)
    deadline = time.perf_counter() + (2 if wait_s <= 1 else 0)
    while clients() and State.is_hosted and not is_seen() and time.perf_counter() < deadline:
        pass  # it may depend on the order of tasks, which is random here
    await_timer(0 if seen else wait_s)
    require_hosting()
    return f"the server raises {seen[0]}" if becomes_true(is_seen, 1) else ""


def supervise() -> None:
    """Fork, and continue the script in the child. The parent reports the bug if the child exits while the
    clients run, because the program has then ended the process.
    """
    reading, writing = os.pipe()
    child = os.fork()
    if child:
        os.close(writing)
        progress = b"".join(iter(lambda: os.read(reading, 9), b""))
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        if progress == b"(":
            finish(1, f"The bug occurs: the process ends with status {status}")
        os._exit(status if progress else 2)
    os.environ["SUPERVISOR"] = str(writing)


def ends_process(clients: Clients, wait_s: int) -> str:
    pipe = int(os.environ["SUPERVISOR"])
    if State.is_hosted:
        os.write(pipe, b"(")
    clients()
    await_timer(wait_s)
    require_hosting()
    has_ended = becomes_true(lambda: State.has_ended, 1)
    os.write(pipe, b")")
    return "the server ends" if has_ended else ""


def is_busy_for_a_second() -> bool:
    """Wait a second, and return whether this process has used more than 0.1 s of CPU time, or yielded more
    than 3,000 times. A loop around `time.sleep(0)` does only the latter.
    """
    faulthandler.dump_traceback_later(10, exit=True)  # status 1, if C code never lets this thread run
    cpu_s = time.process_time()
    switches = resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw
    time.sleep(1)
    switches = resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw - switches
    return time.process_time() - cpu_s > 0.1 or switches > 3_000


def spins(clients: Clients, wait_s: int) -> str:
    def run() -> None:
        clients()
        await_timer(wait_s)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    busy_s = 0
    while True:
        is_running = thread.is_alive()
        is_busy = is_busy_for_a_second()
        if busy_s >= 4 or not (is_running or is_busy):
            break
        busy_s = busy_s + 1 if is_busy else 0
    require_hosting()
    if busy_s < 4 and not is_running:
        return ""
    faulthandler.dump_traceback()
    return "the server is busy for 4 s without a break"


def count_left(kind: str, function: str) -> int:
    """Count the resources of one `kind` in this process.

    For "task" and "thread", those that run `function` count. "connection" counts the sockets at the server's
    address, and "own-connection" all other sockets.
    """
    if kind == "thread":
        stacks = map(traceback.walk_stack, sys._current_frames().values())
        return sum(any(frame.f_code.co_qualname == function for frame, _ in stack) for stack in stacks)
    # As in the fuzzer, a collection may close a socket, but not a transport that the server has left open.
    transports = [each for each in gc.get_objects() if issubclass(type(each), asyncio.BaseTransport)]
    gc.collect()
    transports.clear()
    count = 0
    for each in gc.get_objects():
        if kind == "task" and issubclass(type(each), asyncio.Task) and not each.done():
            count += getattr(each.get_coro(), "__qualname__", "") == function
        elif kind.endswith("connection") and issubclass(type(each), socket.socket) and each.fileno() >= 0:
            is_of_client = each.getsockname() == State.address
            if is_of_client == (kind == "connection"):
                count += 1
    return count


def leaks(clients: Clients, kind: str, function: str = "") -> str:
    if kind != "connection":  # the first client may start a pool
        clients()
        time.sleep(0.5)
    gc.disable()  # only `count_left` collects
    before = count_left(kind, function)
    clients()
    require_hosting()
    time.sleep(0.5)
    skip(CLEANUP_S)
    if becomes_true(lambda: count_left(kind, function) <= before, 2):
        return ""
    return f"each such client leaves one more {kind} {function}".rstrip()


def accumulates(clients: Clients, files: tuple[str, ...], name: str) -> str:
    """Return a verdict if the container `name`, of the code in `files`, grows with each client."""
    clients()
    require_hosting()
    skip(CLEANUP_S)
    watch = GrowthWatch(files, State.server)

    for _ in range(2):
        count = len(clients())
        skip(CLEANUP_S)
        if name not in [growth.name for growth in watch.after(count)]:
            return ""
    return f"each such client leaves one more item in {name}"


def watch_writes(is_watched: Callable[[], bool], on_overflow: Callable[[int], object], *kinds: Any) -> None:
    """Patch asyncio's socket and TLS transports, and the transport classes `kinds`, to detect overflows while
    `is_watched()` is true.

    `on_overflow` gets the buffer's size in bytes at each write, once the program has exceeded both
    `OVERFLOW_WRITES` and `OVERFLOW_BYTES` above the high-water mark.
    """
    excess: dict[int, tuple[int, int]] = {}
    """For each transport above its high-water mark, by its `id`: the number of writes since it has exceeded
    the mark, and its buffer's size before the first of them.
    """

    def watched(write: Callable[[Any, Any], None]) -> Callable[[Any, Any], None]:
        def check_and_write(transport: Any, data: Any) -> None:
            if is_watched() and not transport.is_closing():
                size = transport.get_write_buffer_size()
                writes, before = excess.pop(id(transport), (0, size))
                if size > transport.get_write_buffer_limits()[1]:
                    excess[id(transport)] = writes + 1, before
                    if writes >= OVERFLOW_WRITES and size - before > OVERFLOW_BYTES:
                        on_overflow(size)
            write(transport, data)

        return check_and_write

    plain = selector_events._SelectorSocketTransport  # type: ignore[attr-defined]
    for kind in (*kinds, sslproto._SSLProtocolTransport, plain):
        for name in ("write", "writelines"):
            setattr(kind, name, watched(getattr(kind, name)))


def overflows(clients: Clients, largest_cap: int) -> str:
    """Return a verdict if the server buffers without limit for a client that does not read, or "" if not.

    It may buffer up to `largest_cap` bytes, if it then drops the client.
    """
    sizes = [0]
    watch_writes(lambda: True, sizes.append)
    is_dropped = any("Error" in client.end for client in clients())
    require_hosting()
    if max(sizes) > (largest_cap if is_dropped else 0):
        return f"the server buffers {max(sizes):,} bytes for a client that does not read"
    return ""


class Loss(NamedTuple):
    """The state of a transport that was aborted with data in its buffer."""

    unsent: int
    """The number of bytes in the buffer."""
    written: int
    """The number of bytes that the program has passed to `write` in all."""
    is_after_close: bool
    """Whether the program has first closed the transport, which would have sent the rest."""
    silent_s: float
    """The seconds since the program's latest write."""


def watch_losses(
    is_programs_call: Callable[[], bool],
    now: Callable[[], float],
    on_loss: Callable[[Loss], None],
    *kinds: Any,
) -> None:
    """Patch asyncio's socket and TLS transports, and the transport classes `kinds`, to call `on_loss` when
    one is aborted with data in its buffer.

    `is_programs_call()` says whether a `close` comes from the program, and `now()` returns the time in
    seconds.
    """
    # The keys are weak, because a reference would keep a socket open that the program has dropped.
    written: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
    written_at: weakref.WeakKeyDictionary[Any, float] = weakref.WeakKeyDictionary()
    closed: weakref.WeakSet[Any] = weakref.WeakSet()

    def write(transport: Any, data: Any) -> None:
        written[transport] = written.get(transport, 0) + len(data)
        written_at[transport] = now()

    def writelines(transport: Any, lines: Any) -> None:
        written_at[transport] = now()

    def close(transport: Any) -> None:
        if not transport.is_closing() and is_programs_call():
            closed.add(transport)

    def abort(transport: Any) -> None:
        if transport not in written_at:
            return
        unsent = transport.get_write_buffer_size()
        if unsent:
            silent_s = now() - written_at[transport]
            on_loss(Loss(unsent, written.get(transport, 0), transport in closed, silent_s))

    def observed(real: Callable[..., None], observe: Callable[..., None]) -> Callable[..., None]:
        def method(*arguments: Any) -> None:
            with contextlib.suppress(AttributeError, TypeError):  # the real method reports misuse
                observe(*arguments)
            real(*arguments)

        return method

    plain = selector_events._SelectorSocketTransport  # type: ignore[attr-defined]
    for kind in (*kinds, sslproto._SSLProtocolTransport, plain):
        for observe in (write, writelines, close, abort):
            setattr(kind, observe.__name__, observed(getattr(kind, observe.__name__), observe))


def discards_reply(clients: Clients) -> str:
    losses: list[Loss] = []
    watch_losses(lambda: True, time.monotonic, losses.append)
    clients()
    require_hosting()
    for loss in losses:
        if loss.silent_s < LINGER_S:
            return f"the server closes, and discards the last {loss.unsent:,} bytes of its reply"
    return ""


def reply_is_reset(clients: Clients, ordinary: Clients) -> str:
    for pattern, client, reply in compared(clients, ordinary):
        if pattern.is_cut_short(reply) and "Reset" in client.end:
            return f"the connection is reset after {len(reply):,} of {len(pattern.example):,} bytes"
    return ""


def ordinary_replies(ordinary: Clients, pattern: Pattern | None = None) -> Pattern:
    """Run two ordinary sessions, and return the pattern of their replies, with gaps for dates and the like.
    With `pattern`, run one, and add its differences to that pattern.
    """
    replies = (bytes(ordinary()[0].received) for _ in range(1 if pattern else 2))
    pattern = pattern or Pattern(next(replies))
    for reply in replies:
        if not pattern.is_cut_short(reply):
            pattern.learn(reply)
    return pattern


def compared(clients: Clients, ordinary: Clients) -> Iterator[tuple[Pattern, Connection, bytes]]:
    """Run `clients()`, and yield each client whose reply differs from that of ordinary sessions before and
    after.

    Each item has the pattern of the ordinary replies, the client's connection, and its reply.
    """
    pattern = ordinary_replies(ordinary)
    done = clients()
    ordinary_replies(ordinary, pattern)
    for client in done:
        reply = bytes(client.received)
        if not pattern.matches(reply):
            yield pattern, client, reply


def reply_differs(clients: Clients, ordinary: Clients, is_pipelined: bool) -> str:
    """Return a verdict if a client's reply differs from the ordinary one, or "" if none does.

    A server may answer pipelined requests in any order, or close.
    """
    for pattern, client, reply in compared(clients, ordinary):
        is_closed_early = client.end and pattern.is_cut_short(reply)
        is_excused = is_pipelined and (is_closed_early or pattern.is_reordered(reply))
        if not is_excused:
            return f"expected {pattern.example[:400]!r}, received {reply[:400]!r}"
    return ""


def loses_rest_of_send(clients: Clients, ordinary: Clients) -> str:
    def with_short_sends() -> list[Connection]:
        with shortened_sends(lambda sock: True, unfinished):  # the clients call only `sendall`
            return clients()

    require_hosting()
    unfinished: list[ShortSend] = []
    verdict = reply_differs(with_short_sends, ordinary, is_pipelined=False)
    return verdict if unfinished else ""


def last_reply_differs(clients: Clients, ordinary: Clients) -> str:
    """Return a verdict if the last request gets another reply than usual. The server may close instead."""

    def last_reply(client: Connection) -> bytes:
        return bytes(client.received[client.last_reply_start :])

    pattern = Pattern(last_reply(ordinary()[0]))
    pattern.ignore_numbers()
    [client] = clients()
    pattern.learn(last_reply(ordinary()[0]))

    reply = last_reply(client)
    if pattern.matches(reply) or (client.end and not reply):
        return ""
    return f"expected {pattern.example[:400]!r}, received {reply[:400]!r}"


def reply_is_missing(clients: Clients, ordinary: Clients) -> str:
    for pattern, client, reply in compared(clients, ordinary):
        if pattern.is_cut_short(reply) and not client.end:
            return f"the reply stops after {len(reply):,} of {len(pattern.example):,} bytes"
    return ""


def next_is_not_served(clients: Clients, ordinary: Clients, any_difference: bool) -> str:
    pattern = Pattern(bytes(ordinary()[0].received))
    pattern.ignore_numbers()
    second = bytes(ordinary()[0].received)
    if not pattern.is_cut_short(second):
        pattern.learn(second)
    clients()
    time.sleep(0.5)
    skip(CLEANUP_S)
    [client] = ordinary()
    reply = bytes(client.received)
    is_missing = "Refused" in client.end or pattern.is_cut_short(reply)
    if is_missing or (any_difference and not pattern.matches(reply)):
        return f"the next client receives {reply[:400]!r} instead of {pattern.example[:400]!r} {client.end}"
    return ""


def stays_silent(clients: Clients, before_last_request: Clients) -> str:
    [earlier] = before_last_request()
    [client] = clients()
    pattern = Pattern(bytes(earlier.received))
    pattern.learn(bytes(before_last_request()[0].received))
    return "neither a reply nor an end" if pattern.matches(bytes(client.received)) and not client.end else ""


def fails_check(clients: Clients, check: Callable[[Any], Any]) -> str:
    conversation = collections.namedtuple("conversation", "sent received complete")
    for client in clients():
        try:
            result = check(conversation(bytes(client.sent), bytes(client.received), client.is_complete))
            if inspect.iscoroutine(result):
                result = asyncio.run(result)
            if result is False:
                return "the check returns False"
        except BaseException as error:  # noqa: BLE001 (also `pytest.fail`)
            return f"the check raises {error!r}"
    return ""
