"""What the system calls of a socket need from the host on which they run.

A simulated host of the test kit blocks in virtual time. Code inside `with through(...)` runs on a real event
loop, with its sockets on the stack of a tunnel; its host refuses to block.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Protocol

from juneau.netstack.aio import AsyncStack
from juneau.netstack.aio.socket_options import SocketOptions
from juneau.netstack.tcp import TcpConnection
from juneau.sockets.kernel.file import File
from juneau.sockets.kernel.ports import PortTable


class Descriptors(Protocol):
    def add(self, file: File, /) -> int:
        """Return a new descriptor for `file`."""

    def get(self, number: int, /) -> File:
        """Return the file of a descriptor. Raise OSError (EBADF) if the descriptor is not open."""

    def close(self, number: int, /) -> None:
        """Close a descriptor, and its file if nothing else uses that. Raise OSError (EBADF) if the descriptor
        is not open.
        """


class Machine(ABC):
    aio: AsyncStack
    ports: PortTable
    descriptors: Descriptors
    send_buffer: int
    """The usual size of a TCP socket's send buffer, in bytes, unless the program sets SO_SNDBUF. The stack
    may raise it for a large congestion window, or lower it if memory is short.
    """
    options_class = SocketOptions
    alive = True
    """Whether the host is running: False once a simulated host has crashed, and always True inside `through`.

    While it is False, the host's unclosed sockets cause no ResourceWarning, because no code is left that
    could close them. Their system calls raise OSError (ENETDOWN).
    """
    can_block = True
    """Whether a system call may block on this host: True in the test kit, and False inside `through`.

    If not, `send` on a blocking TCP socket queues all of its data, even beyond the send buffer. It raises
    OSError if earlier calls have overfilled that buffer.
    """
    sends_multicast = False
    """Whether UDP sockets may send to multicast and broadcast addresses, even without SO_BROADCAST. If not,
    `send` and `connect` raise OSError for such an address.
    """

    @abstractmethod
    def now(self) -> float:
        """Return the seconds of a monotonic clock, for deadlines: virtual time in the test kit, and the event
        loop's time inside `through`.
        """

    @abstractmethod
    def owns(self, ip: int) -> bool:
        """Return whether `ip` is one of the host's own addresses, to which a socket can be bound. Callers
        check for a wildcard address themselves.
        """

    @abstractmethod
    def source(self, remote_ip: int) -> int:
        """Return the source address for packets to `remote_ip`. Raise OSError if it is unreachable."""

    @abstractmethod
    def resolve(self, host: str, family: int) -> int:
        """Return the IP address of a name or numeric address in `family`, AF_INET or AF_INET6. Raise
        `socket.gaierror` if there is none.

        Inside `through`, every name but `localhost` and its subdomains raises that error too, because a DNS
        query would block.
        """

    @abstractmethod
    def begin_call(self) -> None:
        """Check, before a system call, that the program may make one.

        Raises OSError if the simulated host has crashed, or, inside `through`, if the caller is not the event
        loop's thread.
        """

    @abstractmethod
    def block(self, ready: Callable[[], object], seconds: float | None, what: str) -> bool:
        """Block until `ready()` is true and return True, or return False after `seconds`.

        `seconds` is None for no limit. `what` describes the wait in the report of a deadlock. Inside
        `through`, this always raises OSError. A simulated host raises OSError if it crashes meanwhile.
        """

    @abstractmethod
    def settle_kernel(self) -> None:
        """Have the stack send what a system call has queued, without running code of the program during this
        call.

        A simulated host sends at once. Inside `through`, this only wakes the stack, which sends when the
        event loop continues.
        """

    def flush_loopback(self) -> None:  # noqa: B027 (optional)
        """Deliver at once the packets that a simulated host has sent to itself, without running code of the
        program. Inside `through`, this does nothing.
        """

    def on_connection(self, conn: TcpConnection) -> None:  # noqa: B027 (optional)
        """Note that the running code has opened or accepted `conn`, so that a check for leaks can say where.
        Inside `through`, this does nothing.
        """

    @abstractmethod
    def unsupported(self, what: str, instead: str) -> str:
        """Return the error message for the missing feature `what`, with the advice `instead`."""
