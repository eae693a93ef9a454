"""Appends `vpc=NAME` to a service's log lines, because a client's address does not identify its tenant.

A line whose format the program has chosen stays as it is, because a collector may parse it. Each record gets
the attribute `juneau_vpc`, which such a format can use.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator
from functools import wraps
from typing import Any, Final

from juneau.base.import_patches import Patch
from juneau.sockets.scope import current
from juneau.worker.servers.uvicorn_internals import access_log as uvicorn_log

_LOGGERS: Final = {
    "uvicorn": uvicorn_log.LOGGERS,
    "hypercorn": ("hypercorn.access", "hypercorn.error"),
    "aiohttp": ("aiohttp.access", "aiohttp.server"),
}
_HYPERCORN_FORMATS: Final = (
    '%(h)s %(l)s %(l)s %(t)s "%(r)s" %(s)s %(b)s "%(f)s" "%(a)s"',
    "%(h)s %(r)s %(s)s %(b)s %(D)s",  # of Quart's `app.run`
)
_AIOHTTP_FORMAT: Final = (
    '{remote_address} {request_start_time} "{first_request_line}" {response_status} {response_size}'
    ' "{request_header[Referer]}" "{request_header[User-Agent]}"'
)
"""aiohttp logs a finished line, and gives the record its parts as attributes."""
_filtered_loggers: Final[set[str]] = set()


def patch_logging(module: Any) -> Iterator[Patch]:
    """Give each record that a service logs for a VPC the attribute `juneau_vpc`, whichever handlers it has.

    A record factory cannot do that: a program may replace the factory, and `logging` raises KeyError if the
    argument `extra` names an attribute that a factory has set.
    """

    def replace(real: Callable[..., logging.LogRecord]) -> Callable[..., logging.LogRecord]:
        @wraps(real)
        def make_record(logger: logging.Logger, *args: object, **options: object) -> logging.LogRecord:
            record = real(logger, *args, **options)
            vpc = _current_vpc()
            # juneau's own messages name the VPC already, and `_name_vpc` handles those of web servers.
            if vpc is not None and not _is_of_juneau(logger) and _name_vpc not in logger.filters:
                vars(record).setdefault("juneau_vpc", vpc)  # the program's own value stays
            return record

        return make_record

    yield module.Logger, "makeRecord", replace


def _is_of_juneau(logger: logging.Logger) -> bool:
    name: object = logger.name  # Python accepts any object, as in the slip `Logger(logging.INFO)`
    return isinstance(name, str) and name.startswith("juneau.")


def add_to_web_servers() -> None:
    """Name the VPC in all that web servers log, whichever handlers the application has configured.

    Do not call this before the application is imported: `dictConfig` disables the loggers that exist by then.
    """
    for package, names in _LOGGERS.items():
        if package in sys.modules:
            for name in names:
                logging.getLogger(name).addFilter(_name_vpc)
                _filtered_loggers.add(name)


def add_to_default_format(handler: logging.Handler) -> None:
    """Name the VPC in all that a service logs through our `handler`, until that gets another formatter."""
    handler.setFormatter(_FormatterWithVpc(handler.formatter._fmt if handler.formatter else None))


class _FormatterWithVpc(logging.Formatter):
    """It leaves the record's message as it is, because the program's own handlers get the same record."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        line = super().formatMessage(record)
        vpc = getattr(record, "juneau_vpc", None)
        if vpc is None or _is_json(record.message):
            return line
        if str(record.name) in _filtered_loggers:  # `_name_vpc` has decided for a web server's line
            return line
        return f"{line.rstrip()} vpc={vpc}"


def _current_vpc() -> str | None:
    router = getattr(current.get(), "router", None)
    return None if router is None else router.vpc.name


def _name_vpc(record: logging.LogRecord) -> bool:
    vpc = _current_vpc()
    if vpc is None or hasattr(record, "juneau_vpc"):
        return True
    record.juneau_vpc = vpc

    formats = uvicorn_log.formats_of(record)
    if formats == {uvicorn_log.DEFAULT_FORMAT} and isinstance(record.args, tuple) and record.args:
        client, *others = record.args  # this format ignores the message
        record.args = (f"{client} vpc={vpc}", *others)
    elif not any(formats) and _may_extend_message(record):
        record.msg = f"{str(record.msg).rstrip()} vpc={vpc}"
    return True


def _may_extend_message(record: logging.LogRecord) -> bool:
    if not isinstance(record.msg, str):
        return False
    if record.name == "hypercorn.access":
        return record.msg in _HYPERCORN_FORMATS
    if record.name == "aiohttp.access":
        try:
            return record.msg == _AIOHTTP_FORMAT.format_map(vars(record))
        except (KeyError, TypeError):
            return False

    text: object = record.msg
    if text == "%s" and isinstance(record.args, tuple) and record.args:
        text = record.args[0]
    return not _is_json(text)


def _is_json(message: object) -> bool:
    """Return whether a message may be a JSON object, which a suffix would make invalid."""
    return isinstance(message, str) and message.startswith("{")
