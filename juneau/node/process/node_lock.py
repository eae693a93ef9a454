"""The lock of the one daemon that may write to a node, and its handover to the next. See decision 0058.

The lock is a file descriptor, so the kernel releases it after a crash. Its holder listens on a Unix socket.
Daemons of different versions speak this protocol, and ignore messages that they do not know:

1. The successor connects. The holder stops writing.
2. The holder sends `lock`, with the lock, its listener and perhaps the CNI listener, and closes its own.
3. The successor sends `serving` when its services have the addresses, and `leaving` if it is told to exit.
4. The predecessor stands by until it exits. It takes the lock again if that is free, or after `leaving`.
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from juneau.linux import unix_sockets
from juneau.node.process.announcement import Announcement, is_announced
from juneau.packetplane import PlaneError
from juneau.packetplane.io import tap

_LOCK = b"lock"
_SERVING = b"serving"
_LEAVING = b"leaving"
_POLL_S: Final = 0.02
RESPAWN_DELAY_S: Final = 0.25
_LEAVING_DELAY_S: Final = 3.0
"""How many seconds a daemon that is about to exit waits before it takes the lock of a crashed successor. With
the shorter RESPAWN_DELAY_S, the lock goes first to a daemon that stands by, then to the respawned one, and
last to one that is about to exit.
"""
_SILENT_S: Final = 2.0
"""A holder that does not listen for this many seconds is taken to be of a release without handovers."""


def socket_path(control: Path) -> Path:
    return control.with_name(f"{control.name}.handover")


class NodeLock:
    def __init__(
        self,
        tap_name: str,
        control: Path,
        *,
        has_handovers: bool = False,
        announcement: Announcement | None = None,
    ) -> None:
        """`control` is the path of the control socket.

        `has_handovers` says whether the next daemon will start while this one still runs. `announcement` is
        that of this daemon, and ends when it gets the lock.
        """
        self._has_handovers = has_handovers
        self._announcement = announcement
        self._control = control
        self.cni_listener: socket.socket | None = None
        """The listening socket of the CNI server. It is handed over with the lock, so that the requests of
        the container runtime wait in its backlog.
        """
        self.replaced_at: float | None = None
        """The `time.monotonic` at which the successor began to serve or exited, or None before that."""
        self._tap_name = tap_name
        self._path = socket_path(control)
        self._fd = -1
        self._listener: socket.socket | None = None
        self._predecessor: socket.socket | None = None
        self._successor: socket.socket | None = None
        self._is_leaving = False

    @property
    def is_held(self) -> bool:
        return self._fd >= 0

    @property
    def has_predecessor(self) -> bool:
        """Whether the daemon that has handed the lock to this one still stands by."""
        return self._predecessor is not None and _receive(self._predecessor) != b""

    @property
    def is_settled(self) -> bool:
        """Whether no handover is in progress. With a successor, that is so once it serves or has exited.
        Without one, it is so unless a predecessor still stands by.
        """
        if self._successor is None:
            return not self.has_predecessor
        return self.replaced_at is not None

    @property
    def may_get_successor(self) -> bool:
        """Whether another daemon could still ask for the lock, and none has done so yet."""
        return self._has_handovers and self.is_held and self._successor is None and self._path.exists()

    @property
    def expects_successor(self) -> bool:
        """Whether another daemon has announced itself, and has yet to ask for the lock."""
        return self.may_get_successor and is_announced(self._control)

    def _error(self, cause: OSError) -> PlaneError:
        return PlaneError(f"open tap {self._tap_name}: {cause.strerror} ({tap.remedy(cause)})")

    # The successor

    def try_acquire(self) -> bool:
        """Take the lock if it is free, and return whether it was. Raises PlaneError for other failures."""
        try:
            fd = tap.claim_device(self._tap_name)
        except OSError as error:
            if error.errno == errno.EBUSY:
                return False
            raise self._error(error) from error
        self._hold(fd, unix_sockets.listen(self._path))
        return True

    def acquire(self, timeout_s: float) -> None:
        """Take the lock, blocking for at most `timeout_s` until it is free. Raises PlaneError."""
        deadline = time.monotonic() + timeout_s
        while not self.try_acquire():
            if time.monotonic() >= deadline:
                raise self._error(OSError(errno.EBUSY, os.strerror(errno.EBUSY)))
            time.sleep(_POLL_S)

    async def take_over(self, on_silence: Callable[[], None]) -> None:
        """Ask the holder for the lock, and return once this process holds it. If the holder does not listen
        for _SILENT_S, call `on_silence` once, and go on waiting for the lock to be free.
        """
        silent_at = time.monotonic() + _SILENT_S
        while not self.try_acquire():
            try:
                link = unix_sockets.connect(self._path)
            except OSError:
                if time.monotonic() >= silent_at:
                    silent_at = float("inf")
                    on_silence()
            else:
                if await self._receive_lock(link):
                    return
                silent_at = time.monotonic() + _SILENT_S
            await asyncio.sleep(_POLL_S)

    async def _receive_lock(self, link: socket.socket) -> bool:
        with link, suppress(ConnectionError):
            await unix_sockets.readable(link.fileno())
            message, fds, _, _ = socket.recv_fds(link, 64, 3)
            if message == _LOCK:
                listeners = [socket.socket(fileno=fd) for fd in fds[1:]]
                self._hold(fds[0], *listeners)
                self._predecessor = link.dup()
        return self.is_held

    def _hold(self, fd: int, listener: socket.socket, cni: socket.socket | None = None) -> None:
        if self._successor is not None:
            self._successor.close()
        if self._announcement is not None:
            self._announcement.end()
        self._fd = fd
        self._listener = listener
        self.cni_listener = cni
        self._successor = None
        self.replaced_at = None

    def report_serving(self) -> None:
        _send(self._predecessor, _SERVING)

    # The predecessor

    async def wait_for_successor(self) -> None:
        assert self._listener is not None  # while the lock is held
        while self._successor is None:
            await unix_sockets.readable(self._listener.fileno())
            with suppress(BlockingIOError), self._listener.accept()[0] as link:
                if _receive(link) != b"":  # otherwise it has exited while it waited
                    self._successor = link.dup()

    def hand_over(self) -> None:
        """Send the lock to the successor. Call it after `wait_for_successor`, once this process writes no
        more.
        """
        assert self._successor is not None
        listeners = list(filter(None, (self._listener, self.cni_listener)))
        with suppress(ConnectionError):
            socket.send_fds(self._successor, [_LOCK], [self._fd, *(each.fileno() for each in listeners)])
        for each in filter(None, (*listeners, self._predecessor)):
            each.close()
        os.close(self._fd)
        self._fd = -1
        self._listener = None
        self.cni_listener = None
        self._predecessor = None
        if self._is_leaving:
            self.leave()

    async def stand_by(self) -> None:
        """Wait after a handover until the successor exits or announces that it will.

        If the successor has exited, this process holds the lock on return. After an announcement, the
        successor still holds it. A process that is itself about to exit ignores the announcement.
        """
        seen_at = time.monotonic()
        while True:
            lets_others_first = self._is_leaving and time.monotonic() < seen_at + _LEAVING_DELAY_S
            if not lets_others_first and self.try_acquire():
                return
            assert self._successor is not None  # after `hand_over`
            message = _receive(self._successor)
            if message != b"":
                seen_at = time.monotonic()
            if message == _LEAVING and not self._is_leaving:
                return
            if message in (_SERVING, b"") and self.replaced_at is None:
                self.replaced_at = time.monotonic()
            await asyncio.sleep(_POLL_S)

    def leave(self) -> None:
        """Announce that this daemon will exit, so that its predecessor takes the lock back, and its successor
        does not expect it to stand by.
        """
        self._is_leaving = True
        _send(self._predecessor, _LEAVING)
        if self._successor is not None and not self.is_held:
            self._successor.shutdown(socket.SHUT_WR)


def _send(link: socket.socket | None, message: bytes) -> None:
    if link is not None:
        with suppress(ConnectionError):
            link.send(message)


def _receive(link: socket.socket) -> bytes | None:
    """Return the next message, None if none is waiting, or b"" if the other end has closed."""
    try:
        return link.recv(64, socket.MSG_DONTWAIT)
    except BlockingIOError:
        return None
    except ConnectionError:
        return b""
