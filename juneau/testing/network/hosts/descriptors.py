"""File descriptors: those of simulated sockets, and the kernel's, for which a program may wait too."""

from __future__ import annotations

import errno
import itertools
import os
import select
from select import POLLERR, POLLHUP, POLLIN, POLLNVAL, POLLOUT
from typing import Final

from juneau.netstack.aio.errors import os_error
from juneau.netstack.tcp import TcpConnection
from juneau.netstack.types import Misuse
from juneau.sockets.kernel.file import POLLRDHUP, READABLE, WRITABLE, File

FIRST_DESCRIPTOR: Final = 1 << 30
"""The first simulated descriptor, above all that Linux allocates. A network counts up from here, and does not
allocate a closed number again.
"""
STALE: Final = 1 << 29
"""The offset that is added to the descriptor of a socket whose network is closed.

Each network uses the same numbers, so the plain number may belong to a socket of the next network.
"""
_ALL_EVENTS: Final = 0xFFFF if POLLRDHUP else POLLIN | POLLOUT
"""The mask that asks `poll` for all events. On macOS, the higher bits are for regular files only."""

_real_poll: Final = select.poll


class StaleFile(File):
    """A socket of a closed network, as in a connection pool at module level. It polls like a reset
    connection.
    """

    def __init__(self) -> None:
        super().__init__()
        self.users = 1

    def events(self) -> int:
        return READABLE | WRITABLE


class TransportFile(File):
    """The connection of an asyncio transport. A pool such as httpx's polls it before it reuses it."""

    def __init__(self, conn: TcpConnection) -> None:
        super().__init__()
        self.blocking = False
        self.conn: TcpConnection | None = conn
        """None once the transport is closed and the host has released the connection's memory."""

    def events(self) -> int:
        conn = self.conn
        if conn is None or conn.detached:
            return POLLNVAL
        if conn.close_reason is not None:
            return POLLIN | POLLOUT | POLLHUP
        return POLLOUT | (POLLIN if conn.recv_queue_bytes or conn.peer_closed else 0)

    def check_waitable(self) -> None:
        raise Misuse("wait for the descriptor of an asyncio transport: only the transport may wait for it")


class KernelFile(File):
    """A descriptor of the real kernel, or a number that is not open.

    Only one simulated thread runs at a time, so a write to a pipe happens at a reproducible virtual time.
    """

    def __init__(self, number: int, descriptors: DescriptorTable) -> None:
        super().__init__()
        self.users = 1
        self._number = number
        self._descriptors = descriptors
        self._poll = _real_poll()
        self._poll.register(number, _ALL_EVENTS)

    def events(self) -> int:
        return next((events for _, events in self._poll.poll(0)), 0)

    def check_waitable(self) -> None:
        if self._descriptors.is_own_pipe(self._number):
            return
        if not self.events() & (POLLHUP | POLLERR | POLLNVAL):
            raise Misuse(
                f"wait for descriptor {self._number}: it is not a socket of this network, and virtual time"
                " cannot wait for a process, a terminal or a kernel socket (create sockets and pipes while"
                " the network runs)"
            )


class DescriptorTable:
    def __init__(self) -> None:
        self._files: dict[int, File] = {}
        self._numbers = itertools.count(FIRST_DESCRIPTOR)
        self._own_pipes: dict[int, tuple[int, int, int]] = {}
        """The pipes that the program has created. Each end's descriptor maps to the other end's descriptor,
        this end's inode and the other end's inode.

        On macOS, the two inodes differ.
        """
        self.inheritable: set[int] = set()

    def __contains__(self, number: object) -> bool:
        return number in self._files

    def add(self, file: File, number: int | None = None) -> int:
        """Return a new descriptor for `file`.

        With `number`, use that one, and close it first if it is open.
        """
        number = number or next(n for n in self._numbers if n not in self._files)
        file.users += 1
        if number in self._files:
            self.close(number)
        self._files[number] = file
        return number

    def get(self, number: int) -> File:
        """Return the simulated file with this descriptor. Raises OSError (EBADF) if none is open under it."""
        file = self._files.get(number)
        if file is None:
            raise os_error(errno.EBADF)
        return file

    def any(self, number: int) -> File:
        """Return the file of any descriptor: a simulated file, that of a closed network, or else the
        kernel's.
        """
        file = self._files.get(number)
        if file is not None:
            return file
        return StaleFile() if number >= FIRST_DESCRIPTOR + STALE else KernelFile(number, self)

    def close(self, number: int) -> None:
        file = self.get(number)
        del self._files[number]
        file.drop()

    def add_own_pipe(self, one: int, other: int) -> None:
        """Record the ends of a new pipe. An eventfd is both of its ends."""
        first = os.fstat(one).st_ino
        second = os.fstat(other).st_ino
        self._own_pipes |= {one: (other, first, second), other: (one, second, first)}

    def copy_own_pipe(self, number: int, duplicate: int) -> None:
        if number in self._own_pipes:
            self._own_pipes[duplicate] = self._own_pipes[number]

    def is_own_pipe(self, number: int) -> bool:
        """Return whether `number` is an end of a pipe or an eventfd that the simulated program has created,
        and both ends are still open in this process.
        """
        if number not in self._own_pipes:
            return False
        other, *inodes = self._own_pipes[number]
        try:
            return [os.fstat(number).st_ino, os.fstat(other).st_ino] == inodes
        except OSError:
            return False
