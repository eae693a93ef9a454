"""The exceptions of a server: how they are observed in any kind of log, and which of them are defects."""

from __future__ import annotations

import asyncio
import contextlib
import dis
import functools
import inspect
import logging
import os
import re
import ssl
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from types import FrameType, TracebackType
from typing import Any, Final

from juneau.base.import_patches import ImportPatches, Patch
from juneau.testing.fuzz import ids
from juneau.testing.fuzz.except_clauses import caught_by_name, parsed
from juneau.testing.fuzz.sources import RUNTIME, file_of, is_cython, is_juneaus, is_stdlib, is_users
from juneau.testing.fuzz.target import Testbed
from juneau.testing.network.scheduler.loop import running_boot
from juneau.testing.network.scheduler.uncaught import PROGRAMMING_ERRORS, is_lost_connection
from juneau.testing.services import LOGS

_LOST_TEXT: Final = re.compile(
    r"connection (\w+ ){0,2}(closed|lost|reset)|disconnected|\bEOF\b", re.IGNORECASE
)
"""The messages of a lost connection. Some libraries raise a plain RuntimeError, so only its text tells."""
_RAISES: Final = "RAISE_VARARGS", "SEND", "YIELD_VALUE", "RESUME"
"""The names of the bytecode instructions at which an exception counts as deliberate: that of `raise`, and
those at which an awaited future delivers an exception that the program has set.
"""
_LEVELS: Final = logging.getLevelNamesMapping() | {"EXCEPTION": logging.ERROR}
_MAX_RAISED: Final = 100
_FRAMES: Final = 12
_TracebackException: Final = traceback.TracebackException
_describe: Final = _TracebackException.__init__


@dataclass
class Raised:
    """A summary of an exception that the program has raised. Unlike the exception, it can be pickled."""

    summary: str
    kind: str
    """The name of the exception's class."""
    root: tuple[str, str, int, str]
    """The name of the exception's class, and the program's innermost file, line and function. If the
    exception only wraps a bug, these are of the wrapped exception.
    """
    function: str
    """The name of the program's innermost function that the exception has passed through."""
    message: str
    trace: str
    at: float
    is_uncaught: bool
    """Whether nothing has caught the exception. If something has, it was logged or printed."""
    is_programming_error: bool
    is_expected: bool
    """Whether the exception is no finding for any input: a lost connection, a timeout, a cancellation, a TLS
    error, or a successful exit outside a handler.
    """
    is_deliberate: bool
    """Whether the exception comes from a `raise` of the program, or has a class from outside the standard
    library. A failed `assert` and an error of the interpreter or the standard library are not deliberate.
    """
    classes: frozenset[str]
    places: list[tuple[str, int]]
    """The files and lines of the traceback, from where the exception was caught to where it was raised."""

    catcher: str
    """The name of the function that has caught the exception."""

    # The judge asks for the following, and not the run, because they read files.

    @functools.cached_property
    def origin(self) -> str:
        """The exception's class and the statement that raised it. Exceptions with the same origin are one
        finding.
        """
        kind, file, line, function = self.root
        if is_cython(file):  # its statements cannot be parsed, but the function's name is a full one
            return ids.as_origin(kind, function)
        return ids.as_origin(kind) + (f":{ids.statement_at(file, line)}" if file else "")

    def at_users_statement(self) -> Raised:
        """Return a copy whose location is the innermost statement of the user's own code in the traceback.

        A failed check is then named after the user's line, and not after a helper such as `pytest.fail`.
        """
        own = [(file, line) for file, line in self.places if is_users(file) and not is_juneaus(file)]
        if not own or is_users(self.root[1]):
            return self
        file, line = own[-1]
        summary = f"{self.kind} at {os.path.basename(file)}:{line}"
        return replace(self, summary=summary, root=(self.kind, file, line, ""))

    @property
    def is_caught_by_name(self) -> bool:
        return any(self.classes & caught_by_name(parsed(file), line) for file, line in self.places[:1])

    @property
    def is_caught_by_user(self) -> bool:
        return not self.is_uncaught and any(is_users(f) and not is_juneaus(f) for f, _ in self.places[:1])

    @property
    def is_defect(self) -> bool:
        """Whether the program did not expect the exception, so that it may be a bug even for bad input.

        That is so if no `except` clause names its class, and it either is not `is_deliberate` or has escaped
        from the user's code into a library.
        """
        if not self.places or self.is_caught_by_name:
            return False
        caught_by_user, *passed_by_user = (is_users(file) and not is_juneaus(file) for file, _ in self.places)
        is_crashed_handler = any(passed_by_user) and not caught_by_user
        return is_crashed_handler or not self.is_deliberate

    def refuses_bad_input(self, *, is_answered: bool, has_client_left: bool) -> bool:
        """Return whether this exception is only the server's way to refuse bad input. An uncaught one never
        is.

        `is_answered` says whether a client has received data since it was raised, and `has_client_left`
        whether the client had ended the connection by then.
        """
        if self.is_uncaught:
            return False
        if self.is_defect:
            return is_answered and self.is_caught_by_user
        return is_answered or has_client_left or not self.is_programming_error


def summarize(error: BaseException, at: float = 0.0, *, is_uncaught: bool = True) -> Raised:
    leaf = error
    while isinstance(leaf, BaseExceptionGroup):
        leaf = min(leaf.exceptions, key=_is_expected)
    frames = list(traceback.walk_tb(leaf.__traceback__))
    places = [(file_of(frame), line) for frame, line in frames]
    file, line, function = _innermost(leaf)
    root = _root(leaf)
    trace = _TracebackException.__new__(_TracebackException)  # `watch_exceptions` observes the constructor
    _describe(trace, type(error), error, error.__traceback__, lookup_lines=False)
    chain = [trace]
    for each in chain:  # the chain grows within the loop
        each.stack[:] = [frame for frame in each.stack if not frame.filename.startswith(RUNTIME)][-_FRAMES:]
        chain += filter(None, [each.__cause__, each.__context__, *(each.exceptions or ())])
    return Raised(
        f"{type(leaf).__name__} at {os.path.basename(file)}:{line}" if file else type(leaf).__name__,
        type(leaf).__name__,
        (type(root).__name__, *_innermost(root)),
        function,
        "".join(trace.format_exception_only()).partition(": ")[2].strip(),
        "".join(trace.format()).rstrip(),
        at,
        is_uncaught,
        isinstance(leaf, PROGRAMMING_ERRORS) or type(leaf).__module__ == "struct",
        _is_expected(leaf),
        _is_deliberate(leaf),
        frozenset(kind.__name__ for kind in type(leaf).__mro__),
        places,
        frames[0][0].f_code.co_name if frames else "",
    )


def _root(error: BaseException) -> BaseException:
    """Return the direct cause (`raise … from`) of `error` if only that cause is a programming error, such as
    a TypeError; otherwise return `error`.

    A library may wrap each exception in one class at one place. That must not make all bugs one finding.
    """
    cause = error.__cause__
    is_bug = isinstance(cause, PROGRAMMING_ERRORS) and not isinstance(error, PROGRAMMING_ERRORS)
    return cause if cause is not None and is_bug and _innermost(cause)[0] else error


def _innermost(error: BaseException) -> tuple[str, int, str]:
    """Return the innermost file, line and function of a traceback that are the program's.

    Without such a frame, return those of the standard library, and without any ("", 0, "").
    """
    calls = [(file_of(f), line, f.f_code.co_name) for f, line in traceback.walk_tb(error.__traceback__)]
    shown = [each for each in calls if not each[0].startswith(RUNTIME)]
    of_program = [each for each in shown if not is_stdlib(each[0])]
    if of_program:
        return of_program[-1]
    return shown[-1] if shown else ("", 0, "")


def _is_expected(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_expected, error.exceptions))
    cause = error.__context__ if error.__suppress_context__ else None  # `raise … from`, also from None
    if cause is not None and not isinstance(error, PROGRAMMING_ERRORS) and _is_expected(cause):
        return True
    return (
        is_lost_connection(error)
        or isinstance(error, TimeoutError | asyncio.CancelledError | GeneratorExit | ssl.SSLError)
        or "Timeout" in type(error).__name__
        or (isinstance(error, SystemExit) and not error.code and not _has_left_a_handler(error))
        or (not isinstance(error, PROGRAMMING_ERRORS) and mentions_lost_connection(error))
    )


def mentions_lost_connection(error: BaseException) -> bool:
    return bool(_LOST_TEXT.search(str(error.args[:1])))


def _has_left_a_handler(error: BaseException) -> bool:
    """Return whether the SystemExit `error` has escaped from a request handler, which wanted to end the
    process.

    In a thread, `sys.exit()` only ends that thread, and does not count.
    """
    if error.__traceback__ is None:
        return False
    catcher = error.__traceback__.tb_frame
    is_async = bool(catcher.f_code.co_flags & inspect.CO_COROUTINE)  # as in uvicorn
    return is_async or catcher.f_globals.get("__name__", "").startswith(
        ("juneau.services.", "juneau.worker.")
    )


def _is_deliberate(error: BaseException) -> bool:
    last = error.__traceback__
    if last is None or type(error).__module__.partition(".")[0] not in sys.stdlib_module_names:
        return True
    while last.tb_next is not None:
        last = last.tb_next
    code = last.tb_frame.f_code
    if isinstance(error, AssertionError) or is_stdlib(code.co_filename):
        return False
    if is_cython(code.co_filename):  # it has no instructions to tell a `raise` from a failed conversion
        return False
    return dis.opname[code.co_code[last.tb_lasti]] in _RAISES


def own_frames(frame: FrameType | None) -> list[tuple[FrameType, int]]:
    """Return the frames in the stack of `frame` with their line numbers, the innermost first.

    Code that only runs the program (`RUNTIME`), such as asyncio, is left out, and so are the callers of the
    event loop. The rest of the standard library stays.
    """
    frames = []
    for each, line in traceback.walk_stack(frame) if frame is not None else ():
        if each.f_code.co_name in ("_run_once", "forked"):
            break
        if not each.f_code.co_filename.startswith(RUNTIME):
            frames.append((each, line))
    return frames


def stack_of(frame: FrameType | None) -> str:
    """Return the innermost `_FRAMES` calls in the stack of `frame`, formatted as in a traceback, without
    those of asyncio and the test kit.
    """
    return "".join(traceback.StackSummary.extract(reversed(own_frames(frame)[:_FRAMES])).format()).rstrip()


def place_of(frames: Iterable[tuple[FrameType, int]]) -> tuple[str, int] | None:
    """Return the file and line of the first frame outside the standard library, or None if there is none."""
    places = ((frame.f_code.co_filename, line) for frame, line in frames)
    return next((place for place in places if not is_stdlib(place[0])), None)


def watch_exceptions(bed: Testbed, raised: list[Raised], is_watched: Callable[[object], bool]) -> None:
    """Append to `raised` each exception that the program does not catch, logs as a warning or error, or
    formats, while the list has fewer than `_MAX_RAISED`. `is_watched` gets the `Boot` of its host.

    This permanently patches logging libraries and `traceback`, so call it only in a forked process. The
    patches act before handlers, filters and levels, so that no logging configuration hides an exception.
    """
    seen: dict[tuple[type, int, float], Raised] = {}

    def add(error: object, boot: Any, is_uncaught: bool = True) -> None:
        if isinstance(error, BaseException) and is_watched(boot) and len(raised) < _MAX_RAISED:
            key = type(error), id(error), bed.net.now  # a reference would keep the frames' sockets open
            if is_uncaught and raised and seen.get(key) is raised[-1] and not raised[-1].is_uncaught:
                raised.pop()  # a log has formatted it first
            if is_uncaught or key not in seen:
                seen[key] = summarize(error, bed.net.now, is_uncaught=is_uncaught)
                raised.append(seen[key])

    def logged(level: int | str, exc_info: Any, is_uncaught: bool = False) -> None:
        """Add the exception of a log record with `logging`'s `exc_info`, or the one that is being handled."""
        number = level if isinstance(level, int) else _LEVELS.get(level.upper(), 0)
        if isinstance(exc_info, tuple):
            exc_info = exc_info[1]
        elif not isinstance(exc_info, BaseException) and (exc_info or number >= logging.ERROR):
            exc_info = sys.exception()
        if number >= logging.WARNING:
            add(exc_info, running_boot(), is_uncaught)

    def log(logger: Any, level: int, msg: Any, args: Any, exc_info: Any = None, *_: Any, **__: Any) -> None:
        logged(level, exc_info, is_uncaught=logger in LOGS)
        with contextlib.suppress(TypeError, ValueError):
            print(str(msg) % args if args else msg, file=sys.stderr)

    bed.net.loop.uncaught.report = add
    logging.Logger._log = log  # type: ignore[method-assign,assignment]
    logging.Logger.isEnabledFor = lambda self, level: level >= logging.WARNING  # type: ignore[method-assign]
    sys.excepthook = lambda kind, error, trace: logged(logging.ERROR, error)
    ImportPatches({name: functools.partial(each, logged) for name, each in _LOGS.items()}).__enter__()


_Logged = Callable[[int | str, Any], None]


def _before(observe: Callable[..., object]) -> Callable[[Any], Any]:
    def replace(real: Callable[..., Any]) -> Callable[..., Any]:
        def observed(*args: Any, **kwargs: Any) -> Any:
            observe(*args)
            return real(*args, **kwargs)

        return observed

    return replace


def _traceback(logged: _Logged, module: Any) -> Iterator[Patch]:
    """Yield the patches for the module `traceback`, with which nearly every log formats an exception."""

    def of_frames(trace: TracebackType | None = None, *_: Any) -> None:
        if trace is not None and trace is getattr(sys.exception(), "__traceback__", None):
            logged(logging.ERROR, True)

    def of_error(self: Any, kind: Any = None, error: Any = None, *_: Any, **options: Any) -> None:
        if options.get("_seen") is None:  # otherwise it is the cause of another, or part of a group
            logged(logging.ERROR, (kind, error))
        _describe(self, kind, error, *_, **options)

    yield module.TracebackException, "__init__", lambda real: of_error
    yield module, "extract_tb", _before(of_frames)


def _loguru(logged: _Logged, module: Any) -> Iterator[Patch]:
    def log(logger: Any, level: int | str, from_decorator: bool, options: Any, *_: Any) -> None:
        logged(level, options[0])

    yield module.Logger, "_log", _before(log)


def _structlog(logged: _Logged, module: Any) -> Iterator[Patch]:
    def log(logger: Any, level: str, event: Any, fields: Any) -> None:
        logged(level, fields.get("exc_info"))

    yield module.BoundLoggerBase, "_process_event", _before(log)


def _twisted(logged: _Logged, module: Any) -> Iterator[Patch]:
    def log(publisher: Any, event: Any) -> None:
        failure = event.get("log_failure") or event.get("failure")
        if failure is not None:
            logged(getattr(event.get("log_level"), "name", "error"), getattr(failure, "value", None))

    yield module.LogPublisher, "__call__", _before(log)


_LOGS: Final = {
    "traceback": _traceback,
    "loguru._logger": _loguru,
    "structlog._base": _structlog,
    "twisted.logger._observer": _twisted,
}
