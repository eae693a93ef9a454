"""Log entries that name the tenant.

Their rate and size are limited: a Pod can make a handler fail often, and may choose the exception's text.
"""

from __future__ import annotations

import logging
import time
from traceback import TracebackException
from typing import Final

from juneau.base.rate_limit import RateLimit
from juneau.model.ids import ServiceSpec

ERRORS_PER_SECOND: Final = 10
"""The most errors per second that are logged for one port of a service in one Subnet. The next entry says how
many were left out.
"""
_WARNING_INTERVAL_S: Final = 60.0
# The limits for the traceback of one error, with all chained exceptions.
MAX_CHARS: Final = 8_000
MAX_LINES: Final = 80
# The limits for each part of a traceback: a stack frame, or the message of an exception.
_PART_CHARS: Final = 500
_PART_LINES: Final = 10


class ErrorReporter:
    """Logs the errors and warnings of one port of a service in one Subnet, at a limited rate."""

    def __init__(
        self,
        logger: logging.Logger,
        name: str,
        spec: ServiceSpec,
        *,
        vpc: object = None,
        subnet: object = None,
    ) -> None:
        """`vpc` and `subnet` are their names. Without them, entries have their ids."""
        logger.addFilter(_shorten_traceback)
        self._tenant = f"vpc={vpc or spec.tenant.vpc_id} subnet={subnet or spec.tenant.subnet_id}"
        self.labels = spec.tenant, name
        self._logger = logger
        self._name = name
        self._spec = spec
        self._limit = RateLimit(ERRORS_PER_SECOND)
        self.suppressed = 0
        self._warning_limit = RateLimit(1, _WARNING_INTERVAL_S)
        self._suppressed_warnings = 0

    def warning(self, what: str, *, client: str) -> None:
        """Log what any client can cause. It has a limit of its own, so that it displaces no error."""
        if not self._warning_limit.take(time.monotonic()):
            self._suppressed_warnings += 1
            return

        self._log(logging.WARNING, what, client, self._suppressed_warnings)
        self._suppressed_warnings = 0

    def error(self, what: str, *, client: str = "", error: BaseException | None = None) -> None:
        if not self._limit.take(time.monotonic()):
            self.suppressed += 1
            return

        if error is not None:
            message = str(TracebackException(type(error), error, None, limit=0, compact=True))
            what += f": {type(error).__name__}({_cut(message, _PART_CHARS, _PART_LINES)!r})"

        self._log(logging.ERROR, what, client, self.suppressed, error)
        self.suppressed = 0

    def _log(
        self, level: int, what: str, client: str, suppressed: int, error: BaseException | None = None
    ) -> None:
        more = f" ({suppressed} more were not logged)" if suppressed else ""
        self._logger.log(
            level,
            "service %s at %s: %s: %s client=%s%s",
            *(self._name, self._spec.addr, what, self._tenant, client or "-", more),
            exc_info=error,
        )


def _shorten_traceback(record: logging.LogRecord) -> bool:
    """Give formatters a limited text of a record's exception. Error trackers still get the exception."""
    if record.exc_info and record.exc_info[1] is not None:
        record.exc_text = _text(TracebackException.from_exception(record.exc_info[1], compact=True))
    return True


def _text(trace: TracebackException) -> str:
    parts = "".join(_cut(part, _PART_CHARS, _PART_LINES) for part in trace.format())
    return _cut(parts, MAX_CHARS, MAX_LINES).rstrip()


def _cut(text: str, chars: int, lines: int) -> str:
    """Return the text with its middle cut out if it has more than `lines` lines or `chars` characters. A note
    that says how much was cut is added, and does not count towards the limits.
    """
    kept = text.splitlines(keepends=True)
    if len(kept) > lines:
        half = lines // 2
        text = "".join((*kept[:half], f"... ({len(kept) - lines:,} lines cut)\n", *kept[-half:]))
    if len(text) > chars:
        half = chars // 2
        text = f"{text[:half]} ... ({len(text) - chars:,} characters cut) ... {text[-half:]}"
    return text
