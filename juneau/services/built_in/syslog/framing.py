"""Framing of syslog messages in a TCP stream: octet counting or line ends (RFC 6587 section 3.4)."""

from __future__ import annotations

import re
from typing import Final

_LENGTH: Final = re.compile(rb"[1-9]\d{0,6} ")
"""The octet count in front of a message: up to seven digits and a space. A longer number is the beginning of
a line, such as a date.
"""
_LINE_END: Final = re.compile(rb"[\n\0]")
"""The end of a message without an octet count. Python's SysLogHandler ends its messages with a zero byte."""


def counted(message: bytes) -> bytes:
    return b"%d %b" % (len(message), message)


def line(message: bytes) -> bytes:
    return escaped(message) + b"\n"


def escaped(message: bytes) -> bytes:
    """Return the message with line feeds written as `#012` and zero bytes as `#000`, as rsyslog does."""
    return message.replace(b"\n", b"#012").replace(b"\0", b"#000")


class FrameSplitter:
    """Splits a stream into messages. Each one may have its length in front, or a line end behind it."""

    def __init__(self, keep: int) -> None:
        """Create a splitter that keeps only the first `keep` bytes of each message."""
        self._keep = keep
        self._data = bytearray()
        self._searched = 0
        """The number of bytes at the start of `_data` that are known to have no line end."""
        self._skipped = 0
        """The number of bytes of the current message that were not kept."""

    def __bool__(self) -> bool:
        return bool(self._data)

    def feed(self, data: bytes) -> None:
        self._data += data

    def take(self) -> bytes | None:
        """Remove the next message and return it without its octet count or line end, cut to `keep` bytes.
        Return None if it is not complete.
        """
        data = self._data
        start = 0
        length = _LENGTH.match(data)
        if length:
            start = length.end()
            end = start + int(length[0]) - self._skipped
            after = end
        else:
            found = _LINE_END.search(data, self._searched)
            end = found.start() if found else len(data)
            after = end + 1
        kept = start + self._keep
        if after > len(data):
            self._skipped += max(len(data) - kept, 0)
            del data[kept:]
            self._searched = len(data)
            return None
        message = bytes(data[start : min(end, kept)])
        del data[:after]
        self._searched = 0
        self._skipped = 0
        return message

    def rest(self) -> tuple[bytes, bool]:
        """Remove and return the unfinished last message at the end of the stream, or empty bytes, and whether
        it is shorter than its octet count has announced. That is False for a message without a count.
        """
        data = bytes(self._data)
        self._data = bytearray()
        length = _LENGTH.match(data)
        return (data[length.end() :], True) if length else (data, False)
