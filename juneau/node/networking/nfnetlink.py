"""Sends changes to netfilter. `netlink_dumps` reads from it.

Everything here blocks and works in the current network namespace.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final

from juneau.linux.netlink_dumps import HEADER, NETFILTER

NESTED: Final = 0x8000
CREATE: Final = 0x400
_REQUEST: Final = 0x1
_ERROR: Final = 2


def message(kind: int, body: bytes, flags: int = 0) -> bytes:
    return HEADER.pack(HEADER.size + len(body), kind, _REQUEST | flags, 0, 0) + body


def send(messages: Iterable[bytes], *, missing_ok: bool = False) -> None:
    """Send the messages with one system call. Raises OSError for the first that fails; `missing_ok` ignores
    ENOENT.

    The kernel handles them during that call, so its errors are queued when the call returns.
    """
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETFILTER) as kernel:
        kernel.send(b"".join(messages))
        for code in _errors(kernel):
            if code and not (missing_ok and code == errno.ENOENT):
                raise OSError(code, os.strerror(code))


def _errors(kernel: socket.socket) -> Iterator[int]:
    with suppress(BlockingIOError):
        while reply := kernel.recv(HEADER.size + 4, socket.MSG_DONTWAIT):
            if HEADER.unpack_from(reply)[1] == _ERROR:
                yield -struct.unpack_from("=i", reply, HEADER.size)[0]
