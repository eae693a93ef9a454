"""The six receiving methods of a Python socket, from `recv` to `recvmsg_into`, with CPython's argument
checks.

All are built on one emulated system call, which works like `recvmsg`.
"""

from __future__ import annotations

import contextlib
import operator
import socket
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

from juneau.netstack.aio import socket_options
from juneau.netstack.types import map_ipv4, pack_ip

# As plain numbers: `&` of an enumeration's member is slow. Not every system has all of them.
OOB: Final = int(socket.MSG_OOB)
PEEK: Final = int(socket.MSG_PEEK)
TRUNC: Final = int(socket.MSG_TRUNC)
WAITALL: Final = int(socket.MSG_WAITALL)
DONTWAIT: Final = int(getattr(socket, "MSG_DONTWAIT", 0))
ERRQUEUE: Final = int(getattr(socket, "MSG_ERRQUEUE", 0))
MORE: Final = int(getattr(socket, "MSG_MORE", 0))

Ancillary: TypeAlias = tuple[int, int, bytes]


class Received(NamedTuple):
    data: bytes
    size: int
    """The byte count that the system call returns. It is the length of `data`, except with the flag
    MSG_TRUNC: then it is a datagram's full length, or the number of bytes that TCP has discarded.
    """
    sender: tuple[Any, ...] | None = None
    flags: int = 0
    ancillary: Sequence[Ancillary] = ()


def datagram(payload: bytes, size: int, flags: int, sender: Any, ancillary: Sequence[Ancillary]) -> Received:
    """Return the result of a call that reads up to `size` bytes of the datagram `payload`.

    If the datagram is cut, the result's flags have MSG_TRUNC. If the call's `flags` have it, the result's
    size is that of the whole datagram.
    """
    data = payload[:size]
    count = len(payload) if flags & TRUNC else len(data)
    return Received(data, count, sender, TRUNC if len(payload) > size else 0, ancillary)


def packet_info(local_ip: int, *, ipv6: bool) -> Ancillary:
    """Return the ancillary item (level, type, data) of IP_PKTINFO or IPV6_PKTINFO, which names `local_ip` as
    a datagram's destination. Its interface index is 0.
    """
    if ipv6:
        return socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, pack_ip(map_ipv4(local_ip)) + bytes(4)
    return *socket_options.PKTINFO, bytes(4) + pack_ip(local_ip) * 2


class Receiving:
    """Gives a class the methods `recv` to `recvmsg_into`. The class implements `_receive_once`."""

    def _receive_once(self, size: int, flags: int) -> Received:
        """Make one system call that receives up to `size` bytes."""
        raise NotImplementedError

    def __receive(self, size: int, flags: int, caller: str) -> Received:
        size = operator.index(size)
        flags = c_int(flags)
        if size < 0:
            raise ValueError(f"negative buffersize in {caller}")
        if not size and caller in ("recv", "recv_into"):
            return Received(b"", 0)
        return self._receive_once(size, flags)

    def __receive_into(self, buffer: Any, size: int, flags: int, caller: str) -> Received:
        with writable(buffer) as view:
            if size > len(view):
                raise ValueError(f"buffer too small for requested bytes in {caller}")
            got = self.__receive(size or len(view), flags, caller)
            view[: len(got.data)] = got.data
        return got

    def recv(self, bufsize: int, flags: int = 0, /) -> bytes:
        got = self.__receive(bufsize, flags, "recv")
        return got.data.ljust(got.size, b"\0")

    def recvfrom(self, bufsize: int, flags: int = 0, /) -> tuple[bytes, Any]:
        got = self.__receive(bufsize, flags, "recvfrom")
        return got.data.ljust(got.size, b"\0"), got.sender

    def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:
        return self.__receive_into(buffer, nbytes, flags, "recv_into").size

    def recvfrom_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> tuple[int, Any]:
        got = self.__receive_into(buffer, nbytes, flags, "recvfrom_into")
        return got.size, got.sender

    def recvmsg(
        self, bufsize: int, ancbufsize: int = 0, flags: int = 0, /
    ) -> tuple[bytes, list[Any], int, Any]:
        _check_ancillary_size(ancbufsize)
        got = self.__receive(bufsize, flags, "recvmsg")
        ancillary = list(got.ancillary) if ancbufsize else []
        return got.data.ljust(min(got.size, bufsize), b"\0"), ancillary, got.flags, got.sender

    def recvmsg_into(
        self, buffers: Iterable[Any], ancbufsize: int = 0, flags: int = 0, /
    ) -> tuple[int, list[Any], int, Any]:
        with contextlib.ExitStack() as release:
            views = [release.enter_context(writable(buffer)) for buffer in buffers]
            _check_ancillary_size(ancbufsize)
            got = self.__receive(sum(map(len, views)), flags, "recvmsg_into")
            rest = got.data
            for view in views:
                part = rest[: len(view)]
                view[: len(part)] = part
                rest = rest[len(view) :]
        return got.size, list(got.ancillary) if ancbufsize else [], got.flags, got.sender


def readable(data: Any) -> memoryview:
    """Return a byte view of `data`. Raise TypeError, as CPython does, if it is not bytes-like.

    Use the view, and each slice of it that you pass on, in a `with` block. Otherwise the traceback of an
    error keeps the view, and the program cannot resize its bytearray while it handles that error.
    """
    try:
        view = memoryview(data)
    except TypeError:
        raise TypeError(f"a bytes-like object is required, not '{type(data).__name__}'") from None
    return view.cast("B") if view.nbytes else memoryview(b"")


def writable(buffer: Any) -> memoryview:
    """Return a byte view of `buffer`. Raise TypeError, as CPython does, unless it is a writable buffer.

    Use the view in a `with` block, for the reason that `readable` gives.
    """
    if memoryview(buffer).readonly:
        raise TypeError(f"argument must be read-write bytes-like object, not {type(buffer).__name__}")
    return readable(buffer) or memoryview(bytearray())


def c_int(value: Any) -> int:
    """Return `value` as a C int. Raise TypeError for a non-integer, and OverflowError beyond 32 bits."""
    number = operator.index(value)
    if not -(2**31) <= number < 2**31:
        raise OverflowError("Python int too large to convert to C int")
    return number


def _check_ancillary_size(size: int) -> None:
    if operator.index(size) < 0:
        raise ValueError("invalid ancillary data buffer length")
