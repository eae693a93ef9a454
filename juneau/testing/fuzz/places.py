"""Which code of the program a fault hits, so that two bugs with the same symptom are two findings.

A wrong result has no traceback. An offset would not do either, because one bug shows at many. So a further
run is traced up to the fault, and the finding is named after the code that would have to handle it.

That code is the statement that has read the incomplete data, or the function that would have to clean up. One
bug may then give a few findings, which is safer than hiding a second bug. A server's symptoms after mutated
input get no place, because each mutation takes another branch.
"""

from __future__ import annotations

import functools
import re
import sys
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from types import FrameType
from typing import Any, Final, TypeAlias

from juneau.testing.fuzz import ids
from juneau.testing.fuzz.exceptions import own_frames
from juneau.testing.fuzz.sources import RUNTIME, is_stdlib

Line: TypeAlias = tuple[str, int]
"""A file, and a line number."""

COMBINED: Final = "combined"
"""The place in a finding's id if no single place in the code can be blamed, as for a case with several
faults.
"""
UNKNOWN: Final = "unknown"
"""The place in a finding's id if the fault hits only the standard library, or compiled code."""
_READS: Final = re.compile("recv|read")
_WRITES: Final = re.compile("send|write")


@dataclass
class Trace:
    """What the program has executed up to the fault. The standard library and juneau are not traced."""

    lines: dict[Line, Line] = field(default_factory=dict)
    """The lines that have run, in the order of their first execution. Each maps to the line that ran before
    it.
    """
    readers: dict[Line, None] = field(default_factory=dict)
    """The lines that have received bytes from a socket or a stream, as an ordered set. The latest comes last.
    """
    requester: Line | None = None
    """A line in the innermost function that has both sent the request and waited for the reply; None if
    unknown.
    """

    def of_exchange(self) -> str:
        """Return the full name of the function that has sent the request and waited for the reply, and so
        would have to clean up after a failure. Return `UNKNOWN` if the trace shows none.
        """
        return ids.function_at(*self.requester) if self.requester else UNKNOWN

    def of_parser(self, plain: Trace) -> str:
        """Return the id of the statement that deals with data which a cut has left incomplete.

        That is the statement that has last read data. If the program reads all data in one place, it is the
        statement after which this trace first departs from `plain`, a trace without faults: a condition, or a
        statement that raises. If neither exists, return `of_exchange()`.
        """
        unusual = [before for line, before in self.lines.items() if line not in plain.lines]
        if unusual and len(plain.readers) < 2:
            return ids.statement_at(*unusual[0])
        if self.readers:
            return ids.statement_at(*next(reversed(self.readers)))
        return self.of_exchange()


class Tracer:
    """Fills in `trace` while `is_wanted()` is true. It traces for good, so create it only in a forked
    process.
    """

    def __init__(self, trace: Trace, is_wanted: Callable[[], bool]) -> None:
        self._trace = trace
        self._is_wanted = is_wanted
        self._previous: Line | None = None
        self._senders: list[FrameType] = []
        """The program's stack at its latest write."""
        sys.settrace(self._on_call)
        threading.settrace(self._on_call)

    def _on_call(self, frame: FrameType, event: str, _: object) -> Any:
        if _is_programs(frame.f_code.co_filename):
            return self._on_line
        caller = frame.f_back
        if caller is None or not _is_programs(caller.f_code.co_filename):
            return None
        if self._is_wanted():
            self._note_requester(frame)
        if not _READS.search(frame.f_code.co_name):
            return None
        frame.f_trace_lines = False
        return self._on_read

    def _on_line(self, frame: FrameType, event: str, _: object) -> Any:
        if event == "line" and self._is_wanted():
            line = _line_of(frame)
            self._trace.lines.setdefault(line, self._previous or line)
            self._previous = line
        return self._on_line

    def _on_read(self, frame: FrameType, event: str, value: object) -> Any:
        has_data = event == "return" and isinstance(value, bytes | bytearray | int) and bool(value)
        if has_data and frame.f_back is not None and self._is_wanted():
            line = _line_of(frame.f_back)
            self._trace.readers.pop(line, None)
            self._trace.readers[line] = None
        return self._on_read

    def _note_requester(self, callee: FrameType) -> None:
        stack = [each for each, _ in own_frames(callee) if _is_programs(each.f_code.co_filename)]
        if _WRITES.search(callee.f_code.co_name):
            self._senders = stack
        for frame in stack:
            if frame in self._senders or not self._senders:
                self._trace.requester = _line_of(frame)
                return


@functools.cache
def _is_programs(file: str) -> bool:
    return not (is_stdlib(file) or file.startswith((*RUNTIME, "<")))


def _line_of(frame: FrameType) -> Line:
    return frame.f_code.co_filename, frame.f_lineno or frame.f_code.co_firstlineno
