"""Appends `vpc=NAME` to access lines and errors, because a client's address does not identify its tenant.

An access line whose format the program has chosen stays as it is, because a collector may parse it. Each
record gets the attribute `juneau_vpc`, which such a format can use.
"""

from __future__ import annotations

import logging
import sys
from typing import Final

from juneau.sockets.scope import current

_LOGGERS: Final = {
    "uvicorn": ("uvicorn.access", "uvicorn.error"),
    "hypercorn": ("hypercorn.access", "hypercorn.error"),
    "aiohttp": ("aiohttp.access", "aiohttp.server"),
}
_UVICORN_FORMAT: Final = '%(levelprefix)s %(client_addr)s - "%(request_line)s" %(status_code)s'
"""It is not read from uvicorn's LOGGING_CONFIG, because programs change that in place."""
_HYPERCORN_FORMATS: Final = (
    '%(h)s %(l)s %(l)s %(t)s "%(r)s" %(s)s %(b)s "%(f)s" "%(a)s"',
    "%(h)s %(r)s %(s)s %(b)s %(D)s",  # of Quart's `app.run`
)
_AIOHTTP_FORMAT: Final = (
    '{remote_address} {request_start_time} "{first_request_line}" {response_status} {response_size}'
    ' "{request_header[Referer]}" "{request_header[User-Agent]}"'
)
"""aiohttp logs a finished line, and gives the record its parts as attributes."""


def add_to_web_servers() -> None:
    """Name the VPC in all that web servers log, whichever handlers the application has configured.

    Do not call this before the application is imported: `dictConfig` disables the loggers that exist by then.
    """
    for package, names in _LOGGERS.items():
        if package in sys.modules:
            for name in names:
                logging.getLogger(name).addFilter(_name_vpc)


def add_to_errors(handler: logging.Handler) -> None:
    """Name the VPC in the errors that `handler` writes. Flask and Django log those of a view themselves."""
    handler.addFilter(_name_vpc_of_error)


def _name_vpc_of_error(record: logging.LogRecord) -> bool:
    if record.levelno >= logging.ERROR and not record.name.startswith("juneau."):  # ours name it already
        _name_vpc(record)
    return True


def _name_vpc(record: logging.LogRecord) -> bool:
    router = getattr(current.get(), "router", None)
    if router is None or hasattr(record, "juneau_vpc"):
        return True
    vpc = router.vpc.name
    record.juneau_vpc = vpc

    formats = _uvicorn_formats(record)
    if formats == {_UVICORN_FORMAT} and isinstance(record.args, tuple) and record.args:
        client, *others = record.args  # this format ignores the message
        record.args = (f"{client} vpc={vpc}", *others)
    elif not any(formats) and _may_extend_message(record):
        record.msg = f"{str(record.msg).rstrip()} vpc={vpc}"
    return True


def _uvicorn_formats(record: logging.LogRecord) -> set[str | None]:
    """Return the format of each handler of uvicorn's access line, or None if it has no `AccessFormatter`."""
    if record.name != "uvicorn.access":
        return set()

    access_formatter = sys.modules["uvicorn.logging"].AccessFormatter
    formatters = [handler.formatter for handler in logging.getLogger(record.name).handlers]
    return {each._fmt if isinstance(each, access_formatter) else None for each in formatters}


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
    return not (isinstance(text, str) and text.startswith("{"))  # JSON must stay valid
