"""Appends `vpc=NAME` to access lines and errors, because a client's address does not identify its tenant."""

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

    if _has_access_formatter(record) and isinstance(record.args, tuple) and record.args:
        client, *others = record.args
        record.args = (f"{client} vpc={vpc}", *others)
    elif isinstance(record.msg, str) and not record.msg.startswith("{"):  # JSON must stay valid
        record.msg = f"{record.msg.rstrip()} vpc={vpc}"
    return True


def _has_access_formatter(record: logging.LogRecord) -> bool:
    """Return whether the formatter of `uvicorn.run` gets the record. It ignores the message."""
    if record.name != "uvicorn.access":
        return False
    handlers = logging.getLogger(record.name).handlers
    return any(type(handler.formatter).__module__ == "uvicorn.logging" for handler in handlers)
