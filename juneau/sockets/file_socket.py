"""`socket.socket` on a stack, for the test kit and for `through`.

Programs rely on details of sockets, such as which of two errors comes first. An imitation of the whole class
gets many of them wrong. So this module replaces only what CPython's `_socket` does in C: it checks arguments,
converts addresses and applies timeouts. A `SocketFile` takes the place of the kernel below it. All that
`socket.py` and `ssl.py` add, such as `makefile`, `dup` and `accept`, remains their own code.

Checks must stay in CPython's order, with its exceptions. Programs subclass `socket.socket`, so a method here
must not call one that a subclass may override, unless CPython does so too.
tests/sockets/test_sockets_like_linux.py compares drawn programs with the kernel.

On a simulated host, a socket differs from Linux in these ways. docs/reference/test-kit.md lists the options.

- Descriptors start at 2³⁰, and are not reused. `select`, `os.read`, `write`, `close`, `dup`, `dup2`,
  `sendfile`, the blocking and inheritable flags, and FIONREAD work. Other calls fail, such as `os.fstat`.
- The send buffer holds 256 KiB and does not grow. A socket is writable as soon as one byte is free. The
  receive buffer holds 1 MiB for TCP and 256 KiB for UDP (`Network(limits=…)`).
- Nagle's algorithm is off (`Network(tcp=…)`), and MSG_MORE has no effect. SO_LINGER waits for the ACK of the
  data, not of the FIN.
- These options have no effect, and give no warning: SO_RCVBUF, SO_PRIORITY, IP_TOS, IP_TTL, IPV6_TCLASS,
  IPV6_UNICAST_HOPS, TCP_CORK, TCP_QUICKACK, TCP_NOTSENT_LOWAT and TCP_WINDOW_CLAMP.
- These features raise an error: sharing a port, even with SO_REUSEPORT; MSG_OOB; sending ancillary data;
  MSG_MORE for UDP; broadcast; multicast; EPOLLET for a pipe; Unix and raw sockets. `socketpair` reports
  AF_UNIX, but uses TCP or UDP over loopback.
- IPv6 has no link-local addresses, flow labels or zones. A connected dual-stack UDP socket stays in the
  address family of its first peer. Once a TCP socket that is bound to `::` has connected over IPv6, another
  can bind to its port at `0.0.0.0`.
- A `connect` to a host that is down times out, instead of failing with EHOSTUNREACH.
- Where Linux leaves the bytes of MSG_TRUNC undefined, they are zeros.
- A socket may listen after a failed `connect`, and may connect after `shutdown`. If it listens after
  `shutdown` has failed with ENOTCONN, its connections work, whereas Linux shuts them down.

A socket that asyncio has made, as from `get_extra_info("socket")` or `server.sockets`, differs further:

- SO_RCVLOWAT and a SO_LINGER above 0 have no effect.
- The descriptor of a TCP connection can be polled without waiting, but neither read nor written. `fileno()`
  returns -1 for a listener, and for a UDP socket unless its family is AF_INET6.
- A server on a dual-stack socket has two entries in `sockets`, and a server keeps running if the socket that
  it got as `sock=` is closed.
"""

from __future__ import annotations

import _socket
import contextlib
import errno
import math
import operator
import socket
import warnings
from collections.abc import Callable, Iterable
from typing import Any, Final, TypeVar, cast

from juneau.netstack.aio.errors import os_error
from juneau.netstack.aio.socket_options import INT, PROTOCOL
from juneau.netstack.aio.transport_socket import address
from juneau.netstack.types import ANY_IPV6, Endpoint
from juneau.sockets.kernel.base_socket import INADDR_BROADCAST, SocketFile
from juneau.sockets.kernel.file import READABLE, WRITABLE
from juneau.sockets.kernel.tcp_socket import TcpSocketFile
from juneau.sockets.kernel.udp_socket import UdpSocketFile
from juneau.sockets.patches import Socket, WithoutKernel
from juneau.sockets.receiving import Received, Receiving, c_int, readable

T = TypeVar("T")

MAX_FLOWINFO: Final = 0xF_FFFF
_FILE_TYPES: Final[dict[int, type[SocketFile]]] = {
    socket.SOCK_STREAM: TcpSocketFile,
    socket.SOCK_DGRAM: UdpSocketFile,
}
_NONBLOCK: Final[int] = getattr(socket, "SOCK_NONBLOCK", 0)  # macOS has neither flag
_TYPE_FLAGS: Final[int] = _NONBLOCK | getattr(socket, "SOCK_CLOEXEC", 0)
_LONGEST: Final = 2**63 / 1e9
"""The limit of CPython's timeouts, in seconds (about 292 years). From this value on, a timeout raises
OverflowError.
"""


class FileSocket(Receiving, WithoutKernel, Socket):
    """A TCP or UDP socket, for IPv4 or IPv6.

    Its own attributes are private, because a program's subclasses of `socket.socket` may derive from it too.
    """

    __fd = -1
    __timeout: float | None = None

    def __init__(self, family: int = -1, type: int = -1, proto: int = -1, fileno: int | None = None) -> None:
        self._io_refs = 0  # this and `_closed` are attributes of the Python class socket.socket
        self._closed = False
        family, type, proto = map(operator.index, (family, type, proto))
        file = self._find_file(family, type, proto, None if fileno is None else operator.index(fileno))
        self._machine = file.machine
        if fileno is None:
            fileno = file.machine.descriptors.add(file)
            proto = max(proto, 0)
        self.__fd = fileno
        self.__family = file.family if family == -1 else family
        self.__type = file.kind if type == -1 else type & ~_TYPE_FLAGS
        self.__proto = INT.unpack(file.get_option(PROTOCOL))[0] if proto == -1 else proto
        timeout = 0.0 if type != -1 and type & _NONBLOCK else socket.getdefaulttimeout()
        if timeout is not None:
            FileSocket.settimeout(self, timeout)

    _init_without_kernel = __init__

    def _find_file(self, family: int, type: int, proto: int, fileno: int | None) -> SocketFile:
        """Return the file of the descriptor `fileno`, or a new file if `fileno` is None."""
        raise NotImplementedError

    family = property(lambda self: member(socket.AddressFamily, self.__family))
    type = property(lambda self: member(socket.SocketKind, self.__type))
    proto = property(lambda self: self.__proto)
    timeout = property(lambda self: self.__timeout)

    def fileno(self) -> int:
        return self.__fd

    def open_file(self) -> SocketFile:
        """Return the `SocketFile` that runs this socket's system calls. Raises OSError (EBADF) if the socket
        is closed.
        """
        return cast(SocketFile, self._machine.descriptors.get(self.__fd))

    # Timeouts

    def settimeout(self, value: float | None) -> None:
        if value is not None:
            value = seconds(value)
            if value < 0:
                raise ValueError("Timeout value out of range")
        self.__timeout = value
        self.open_file().blocking = value is None

    def gettimeout(self) -> float | None:
        return self.__timeout

    def setblocking(self, flag: bool) -> None:
        FileSocket.settimeout(self, None if flag else 0.0)

    def getblocking(self) -> bool:
        return self.__timeout != 0

    def __call(self, call: Callable[[SocketFile], T]) -> T:
        file = self.open_file()
        return file.call(lambda: call(file))

    def deadline(self) -> float | None:
        """Return the time, in seconds of `Machine.now`, at which a call that begins now times out. Return
        None if the socket has no timeout or is non-blocking.
        """
        return self._machine.now() + self.__timeout if self.__timeout else None

    def when_ready(self, events: int, call: Callable[[SocketFile], T], deadline: float | None = None) -> T:
        """Make the system call `call`, which may block until the file has one of the `poll` bits `events`.

        With a timeout, wait first and then make a non-blocking call, as CPython does. Raise TimeoutError at
        `deadline`, in seconds of `Machine.now`, which defaults to the end of the socket's timeout.
        """
        deadline = deadline or FileSocket.deadline(self)
        if deadline is None:
            return self.__call(call)
        while self.__call(lambda file: file.wait(lambda: file.events() & events, deadline, "a socket")):
            with contextlib.suppress(BlockingIOError):
                return self.__call(call)
            if self._machine.now() >= deadline:
                break
        raise TimeoutError("timed out")

    # Addresses and options

    def __parse(self, where: Any, caller: str) -> Endpoint:
        """Convert an address argument of the method `caller`, with CPython's errors. A host name is looked
        up.

        The flow label of an IPv6 address is checked for its range, but neither it nor the zone has an effect.
        """
        ipv6 = self.__family == socket.AF_INET6
        family = socket.AF_INET6 if ipv6 else socket.AF_INET
        if not isinstance(where, tuple):
            raise TypeError(f"{caller}(): {family.name} address must be tuple, not {type(where).__name__}")
        if ipv6 and not 2 <= len(where) <= 4:
            raise TypeError("AF_INET6 address must be a tuple (host, port[, flowinfo[, scopeid]])")
        if not ipv6 and len(where) != 2:
            raise TypeError("AF_INET address must be a pair (host, port)")

        host = where[0]
        port, *extra = map(operator.index, where[1:])
        if isinstance(host, bytes | bytearray):
            host = host.decode("ascii", "replace")
        if not isinstance(host, str):
            raise TypeError(f"str, bytes or bytearray expected, not {type(host).__name__}")
        if "\0" in host:
            raise TypeError("host name must not contain null character")
        if ipv6 and host in ("<broadcast>", "255.255.255.255"):
            raise OSError("address family mismatched")

        # Python gives two names a meaning of its own.
        if not host:
            ip = ANY_IPV6 if ipv6 else 0
        elif host == "<broadcast>":
            ip = INADDR_BROADCAST
        else:
            ip = self._machine.resolve(host, family)

        # CPython checks these ranges only after the lookup, so an error of the lookup comes first.
        if not 0 <= port <= 0xFFFF:
            raise OverflowError(f"{caller}(): port must be 0-65535.")
        if extra and not 0 <= extra[0] <= MAX_FLOWINFO:
            raise OverflowError(f"{caller}(): flowinfo must be 0-{MAX_FLOWINFO}.")
        return Endpoint(ip, port)

    def __show(self, where: Endpoint | None) -> Any:
        if where is None or self.__family == socket.AF_UNIX:
            return None
        return address(where, self.__family)

    def bind(self, address: Any, /) -> None:
        local = self.__parse(address, "bind")
        self.__call(lambda file: file.bind(local))

    def getsockname(self) -> Any:
        return self.__show(self.open_file().local) or ""

    def getpeername(self) -> Any:
        file = self.open_file()
        file.refresh()
        return self.__show(file.peer()) or ""

    def setsockopt(self, level: int, name: int, value: Any, optlen: int | None = None, /) -> None:
        raw = option_bytes(value, optlen)
        self.__call(lambda file: file.set_option((level, name), raw))

    def getsockopt(self, level: int, name: int, buflen: int = 0, /) -> Any:
        if not 0 <= buflen <= 1024:
            raise OSError("getsockopt buflen out of range")
        raw = self.__call(lambda file: file.get_option((level, name)))
        return raw[:buflen] if buflen else INT.unpack_from(raw.ljust(INT.size, b"\0"))[0]

    # Connections

    def listen(self, backlog: int = 128, /) -> None:
        backlog = max(c_int(backlog), 0)
        self.__call(lambda file: file.listen(backlog))

    def _accept(self) -> tuple[int, Any]:
        child = self.when_ready(READABLE, lambda file: file.accept())
        return self._machine.descriptors.add(child), self.__show(child.remote)

    def connect(self, address: Any, /) -> None:
        self.__connect(self.__parse(address, "connect"))

    def connect_ex(self, address: Any, /) -> int:
        remote = self.__parse(address, "connect_ex")
        try:
            self.__connect(remote)
        except OSError as error:
            return error.errno or errno.EAGAIN
        return 0

    def __connect(self, remote: Endpoint) -> None:
        self.__call(lambda file: _connect(file, remote, FileSocket.deadline(self)))

    def shutdown(self, how: int, /) -> None:
        how = c_int(how)
        self.open_file()
        if how not in (socket.SHUT_RD, socket.SHUT_WR, socket.SHUT_RDWR):
            raise os_error(errno.EINVAL)
        self.__call(lambda file: file.shutdown(how))

    def _real_close(self, _ss: object = None) -> None:
        number = self.__fd
        self.__fd = -1
        if number != -1:
            self._close_descriptor(number)

    def _close_descriptor(self, number: int) -> None:
        self._machine.descriptors.close(number)

    def detach(self) -> int:
        number = self.__fd
        self.__fd = -1
        self._closed = True
        return number

    def __del__(self) -> None:
        if self.__fd == -1:
            return
        with contextlib.suppress(OSError):  # the program has closed the descriptor itself
            file = self.open_file()
            what = f"unclosed {self!r}"
            self._machine.descriptors.close(FileSocket.detach(self))
            if self._machine.alive and not file.is_taken_over:
                warnings.warn(what, ResourceWarning, source=self, stacklevel=2)

    # Receiving

    def _receive_once(self, size: int, flags: int) -> Received:
        return self.when_ready(READABLE, lambda file: file.receive(size, flags))

    # Sending

    def _send_once(
        self, data: memoryview, flags: int, to: Endpoint | None, deadline: float | None = None
    ) -> int:
        flags = c_int(flags)
        return self.when_ready(WRITABLE, lambda file: file.send(data, flags, to), deadline)

    def send(self, data: Any, flags: int = 0, /) -> int:
        with readable(data) as view:
            return self._send_once(view, flags, None)

    def sendall(self, data: Any, flags: int = 0, /) -> None:
        with readable(data) as view:
            deadline = FileSocket.deadline(self)  # the timeout is for all of it
            sent = self._send_once(view, flags, None, deadline)
            while sent < len(view):
                with view[sent:] as rest:
                    sent += self._send_once(rest, flags, None, deadline)

    def sendto(self, *args: Any) -> int:
        if len(args) not in (2, 3):
            raise TypeError(f"sendto() takes 2 or 3 arguments ({len(args)} given)")
        with readable(args[0]) as view:
            flags = c_int(args[1]) if len(args) == 3 else 0
            return self._send_once(view, flags, self.__parse(args[-1], "sendto"))

    def sendmsg(
        self, buffers: Iterable[Any], ancdata: Iterable[Any] = (), flags: int = 0, address: Any = None, /
    ) -> int:
        to = None if address is None else self.__parse(address, "sendmsg")
        data = b"".join(map(readable, buffers))
        items = list(ancdata)
        if items:
            with contextlib.suppress(OSError):  # CPython checks the items, before it finds no descriptor
                _socket.socket.sendmsg(self, [], items)
            problem = self._machine.unsupported("ancillary data", "send it as part of the message")
            raise OSError(errno.EOPNOTSUPP, problem)
        return self._send_once(memoryview(data), flags, to)


def file_class(type: int, proto: int) -> type[SocketFile] | None:
    """Return the `SocketFile` subclass for TCP or UDP that these arguments of `socket.socket` select.

    Return None for any other type or protocol.
    """
    kind = _FILE_TYPES.get(socket.SOCK_STREAM if type == -1 else type & ~_TYPE_FLAGS)
    return kind if kind is not None and proto in (-1, 0, kind.protocol) else None


def option_bytes(value: Any, optlen: int | None = None) -> bytes:
    """Convert the `value` and `optlen` arguments of `setsockopt` to the bytes that the kernel would get."""
    if value is None and optlen is not None:
        return b""
    if isinstance(value, int) and -(2**31) <= value < 2**31:
        return INT.pack(value)
    return bytes(readable(value))


def seconds(value: Any) -> float:
    """Return a timeout in seconds as a float. Raises CPython's errors for a wrong type, for NaN and for a
    huge value, but accepts a negative one.
    """
    number = value if isinstance(value, float) else operator.index(value)
    if math.isnan(number):
        raise ValueError("Invalid value NaN (not a number)")
    if abs(number) >= _LONGEST:
        raise OverflowError("timeout doesn't fit into C timeval")
    return float(number)


def _connect(file: SocketFile, remote: Endpoint, deadline: float | None) -> None:
    try:
        file.connect(remote)
        return
    except BlockingIOError as error:
        if deadline is None or error.errno != errno.EINPROGRESS:
            raise
    if not file.wait(lambda: file.events() & WRITABLE, deadline, "connect"):
        raise TimeoutError("timed out")
    file.refresh()
    code = file.take_error()
    if code:
        raise os_error(code)


def member(enumeration: Callable[[int], Any], value: int) -> Any:
    """Return the member of `enumeration` that has `value`, or `value` itself if there is none."""
    try:
        return enumeration(value)
    except ValueError:
        return value
