"""Redirects the stdout of services to the log."""

from __future__ import annotations

import io
import logging
import sys
from typing import Final

log = logging.getLogger("print")
_LONGEST: Final = 8_000
"""Characters of a line; a longer one is split."""


class StdoutLogger(io.TextIOBase):
    """Replaces `sys.stdout`. Each line becomes a record, which has a time and the name of the package."""

    encoding = "utf-8"

    def __init__(self) -> None:
        log.setLevel(logging.INFO)  # whatever the level of other records
        self._unfinished = ""

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return sys.__stdout__.fileno()  # type: ignore[union-attr]

    def write(self, text: str, /) -> int:
        *lines, self._unfinished = (self._unfinished + text).split("\n")
        if len(self._unfinished) > _LONGEST:
            lines, self._unfinished = [*lines, self._unfinished], ""
        for line in lines:
            log.info("%s", line)
        return len(text)
