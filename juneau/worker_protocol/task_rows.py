"""The rows of `juneau tasks`. A worker runs third-party code, so whoever reads its rows checks them here.

A row describes the tasks of one service and VPC that wait at the same place. A worker of another release may
add fields, which are ignored, and kinds, which are passed on as text.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from typing import Any, Final, TypeAlias

Row: TypeAlias = dict[str, Any]

MAX_FRAMES: Final = 60
"""Of a deeper stack, a row has the innermost frames."""
MAX_CLIENTS: Final = 20
"""A row names the Pods that have waited longest."""
_MAX_CHARACTERS: Final = 500
_MAX_NUMBER: Final = 1 << 32


class Kind(StrEnum):
    REQUEST = "request"
    """A request or a WebSocket of a web application."""
    HANDLER = "handler"
    """The handler of a TCP connection or of a datagram."""
    TASK = "task"
    THREAD = "thread"
    """A thread for which no task is known to wait."""


def checked(rows: object) -> list[Row]:
    """Return the valid rows, the oldest first, with only the fields that this release knows."""
    return oldest_first(row for row in map(checked_row, _objects(rows)) if row is not None)


def checked_row(row: object) -> Row | None:
    """Return a row with only the fields that this release knows, or None if it counts no task."""
    if not isinstance(row, dict) or not number(row.get("count")):
        return None

    clients = _objects(row.get("clients"))[:MAX_CLIENTS]
    frames = _objects(row.get("stack"))[-MAX_FRAMES:]
    return {
        **{key: _text(row.get(key)) for key in ("package", "service", "vpc", "kind")},
        **_count_and_age(row),
        "clients": [{"pod": _text(client.get("pod")), **_count_and_age(client)} for client in clients],
        "stack": list(map(_frame, frames)),
    }


def oldest_first(rows: Iterable[Row]) -> list[Row]:
    return sorted(rows, key=lambda row: -(row["ageSeconds"] or 0))


def number(value: object) -> float | None:
    """Return `value` if it can be a count, a line or an age. NaN and infinity cannot."""
    if isinstance(value, int | float) and not isinstance(value, bool) and 0 <= value < _MAX_NUMBER:
        return value
    return None


def _count_and_age(row: Row) -> Row:
    return {"count": int(number(row.get("count")) or 0), "ageSeconds": number(row.get("ageSeconds"))}


def _frame(frame: Row) -> Row:
    line = int(number(frame.get("line")) or 0)
    return {"file": _text(frame.get("file")), "line": line, "function": _text(frame.get("function"))}


def _objects(value: object) -> list[Row]:
    return [each for each in value if isinstance(each, dict)] if isinstance(value, list) else []


def _text(value: object) -> str:
    """JSON can hold a lone surrogate, which `print` would refuse."""
    return value[:_MAX_CHARACTERS].encode(errors="replace").decode() if isinstance(value, str) else ""
