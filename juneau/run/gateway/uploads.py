"""Delivers what the command has sent before its exit, and finds out whether any of it is lost.

The command's data passes its own kernel socket, the stack or a relay, and a kernel socket of this process. It
is delivered when the peer of that last socket has acknowledged it. Only Linux is supported.

A reset that loses at most 256 bytes does not count, because a server that has closed answers TLS's last
message in that way. A handler of `--serve` may go on reading what has arrived, until it has read nothing for
2 s.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import select
import socket
import sys
import termios
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, Self

from juneau.base import last_data
from juneau.base.splice import acknowledged_bytes
from juneau.run import say

_FAILED_STALL_S: Final = 5.0
"""The stall time after a command that has failed. It has often given up on a server that does not read."""
_NOTICE_S: Final = 10.0
_FIN_WAIT_2: Final = 5
_CLOSE: Final = 7
"""Two of Linux's TCP states. TIME-WAIT shows as `_CLOSE` too."""


def unacknowledged_bytes(sock: socket.socket | None) -> int:
    """Return how much the peer of a kernel's TCP socket has not acknowledged, also after a reset."""
    with suppress(OSError, ValueError):  # it has been closed
        if sock is not None:
            return int.from_bytes(fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4)), sys.byteorder)
    return 0


class Upload:
    """The direction from the command to its peer, of one connection. Forward the connection in its `with`."""

    def __init__(self, on_end: Callable[[Upload], None], has_exited: Callable[[], bool]) -> None:
        self._sock: socket.socket | None = None
        self._has_exited = has_exited
        self.is_lost = False
        self.has_buffered_data: Callable[[], bool] = lambda: False
        """Returns whether a proxy has data that it has not yet written to `sock`."""
        self._on_end = on_end
        self._has_ended = False
        self._copy: socket.socket | None = None
        """After the command's exit, a duplicate of `sock`, which outlives the closing of `sock`."""
        self._acknowledged_at_exit = 0

    @property
    def sock(self) -> socket.socket | None:
        """The socket to the peer, or None while that is being connected."""
        return self._sock

    @sock.setter
    def sock(self, sock: socket.socket | None) -> None:
        self._sock = sock
        if self._has_exited():  # the socket may be reset and closed before the next poll
            self.close()
            self._copy = None
            self._duplicate()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._has_ended = True
        if self._copy is None:
            self._on_end(self)

    def poll(self) -> int | None:
        """Return a number that grows while the peer takes data, or None if there is nothing to wait for."""
        sock = self._copy or self._duplicate()
        if sock is None:
            return 0

        state = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0]
        left = unacknowledged_bytes(sock)
        acknowledged = acknowledged_bytes(sock)
        if self.has_buffered_data():
            return acknowledged
        is_incomplete = bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_LINGER))  # until `splice`'s EOF
        if state == _CLOSE:
            # If the peer has reset the connection before the command's EOF, more data may have been coming.
            at_stake = left + (acknowledged - self._acknowledged_at_exit if is_incomplete else 0)
            self.is_lost = at_stake > last_data.FAREWELL_BYTES
            return None
        if self._has_ended and (is_incomplete or not left):  # the first: the command has reset it
            return None
        return None if state == _FIN_WAIT_2 else acknowledged

    def _duplicate(self) -> socket.socket | None:
        with suppress(OSError, ValueError):  # it has been closed, or there is no free descriptor
            if self.sock is not None:
                self._copy = socket.socket(fileno=os.dup(self.sock.fileno()))
                self._acknowledged_at_exit = acknowledged_bytes(self._copy)
        return self._copy

    def close(self) -> None:
        if self._copy is not None:
            self._copy.close()


class Uploads:
    def __init__(self) -> None:
        self.listeners: list[socket.socket] = []
        """The listeners in whose backlog a connection of the command may wait."""
        self.on_link: Callable[[], Sequence[object]] = list
        """Returns an item for each connection that has not passed all its data through the stack."""
        self._open: dict[Upload, None] = {}
        self._lost = 0
        self._has_exited = False

    def track(self, sock: socket.socket | None = None) -> Upload:
        upload = Upload(lambda ended: self._open.pop(ended, None), lambda: self._has_exited)
        upload.sock = sock
        self._open[upload] = None
        return upload

    def on_loss(self) -> None:
        """Note that a proxy could not pass data on. Before its exit, the command gets that error itself."""
        if self._has_exited:
            self._lost += 1

    async def deliver(self, delay_s: float, *, has_failed: bool) -> bool:
        """After the command's exit, wait as long as its peers take data. Return whether they have got all of
        it, and print a line if not. `delay_s` is the link's delay, and `has_failed` is about the command.
        """
        stall_s = (_FAILED_STALL_S if has_failed else last_data.STALL_S) + 8 * delay_s
        notice = "the command has ended, but its data is still being delivered (Ctrl-C gives up)"
        timer = asyncio.get_running_loop().call_later(_NOTICE_S, say, notice)
        self._has_exited = True
        try:
            self._pending()  # at once, to see how each connection ends
            await asyncio.sleep(delay_s)
            stalled = await last_data.wait_while_moving(self._pending, stall_s)
        finally:
            timer.cancel()
            for upload in self._open:
                upload.close()
        if stalled:
            say(f"some data of the command was not delivered: its peer has taken none for {stall_s:.0f} s")
        if self._lost:
            say("some data of the command was not delivered: its peer has reset or refused the connection")
        return not stalled and not self._lost

    def _pending(self) -> list[object]:
        pending = [*self.on_link()]
        for upload in list(self._open):
            progress = upload.poll()
            if progress is None:
                del self._open[upload]
                upload.close()
                self._lost += upload.is_lost
            else:
                pending.append(progress)
        backlogs = select.poll()
        for listener in self.listeners:
            backlogs.register(listener, select.POLLIN)
        return pending + [*backlogs.poll(0)]
