"""What `vpc_in_log` must know of uvicorn's access lines, to add the VPC to them."""

from __future__ import annotations

import logging
import sys
from typing import Final

from juneau.worker.servers.uvicorn_internals.protections import Protection

VPC_IN_LINES: Final = Protection(
    "that access lines name the client's VPC", {"uvicorn.logging:AccessFormatter": "formatMessage()"}
)
LOGGERS: Final = ("uvicorn.access", "uvicorn.error")
DEFAULT_FORMAT: Final = '%(levelprefix)s %(client_addr)s - "%(request_line)s" %(status_code)s'
"""It ignores the record's message, and takes the client from the first of its `args`. It is not read from
uvicorn's LOGGING_CONFIG, because programs change that in place.
"""


def formats_of(record: logging.LogRecord) -> set[str | None]:
    """Return the format of each handler of uvicorn's access line, or None if it has no `AccessFormatter`."""
    if record.name != "uvicorn.access" or not VPC_IN_LINES.is_possible:
        return set()

    access_formatter = sys.modules["uvicorn.logging"].AccessFormatter
    formatters = [handler.formatter for handler in logging.getLogger(record.name).handlers]
    return {each._fmt if isinstance(each, access_formatter) else None for each in formatters}
