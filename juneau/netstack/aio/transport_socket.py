"""The object that `get_extra_info("socket")` and `Server.sockets` return.

It has the socket methods that servers such as aiohttp and uvicorn call.
"""

from __future__ import annotations

import errno
import socket
import sys
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from juneau.netstack.aio.errors import os_error
from juneau.netstack.types import MAX_IPV4, Endpoint, format_ip, map_ipv4

if TYPE_CHECKING:
    from juneau.netstack.aio.driver import Driver
    from juneau.netstack.tcp import TcpConnection

Address = tuple[str, int] | tuple[str, int, int, int]
"""As in the module `socket`: an IPv6 address also has flow information and a scope id, here always 0."""

_SECOND: Final = 1_000_000
_KEEPALIVE: Final = {
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE): ("idle", _SECOND),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL): ("interval", _SECOND),
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT): ("probes", 1),
}
"""Option → argument of `set_keepalive`, and the factor between their values (seconds to µs)."""
_SO_KEEPALIVE: Final = (socket.SOL_SOCKET, socket.SO_KEEPALIVE)
_NODELAY: Final = (socket.IPPROTO_TCP, socket.TCP_NODELAY)


_text: Final = lru_cache(4096)(format_ip)
"""Cached, so that all connections of a peer share one string."""


def address(endpoint: Endpoint, family: object = None) -> Address:
    """With `family` AF_INET6, an IPv4 endpoint has a mapped address, as on a dual-stack socket."""
    ip, port = endpoint.ip, endpoint.port
    if ip <= MAX_IPV4 and family != socket.AF_INET6:
        return _text(ip), port
    return _text(map_ipv4(ip)), port, 0, 0


class StackSocket:
    """Describes a connection, listener or UDP socket. There is no kernel socket, so `fileno()` is -1."""

    __slots__ = ("_conn", "_driver", "_local", "_peer", "type")

    def __init__(
        self,
        kind: socket.SocketKind,
        local: Address,
        peer: Address | None = None,
        conn: TcpConnection | None = None,
        driver: Driver | None = None,
    ) -> None:
        """`conn` and `driver`: the connection whose options can be set and read."""
        self.type, self._local, self._peer, self._conn, self._driver = kind, local, peer, conn, driver

    def __repr__(self) -> str:
        peer = "" if self._peer is None else f" peer={self._peer}"
        return f"<StackSocket {self.type.name} local={self._local}{peer}>"

    @property
    def family(self) -> socket.AddressFamily:
        return socket.AF_INET if len(self._local) == 2 else socket.AF_INET6

    @property
    def proto(self) -> int:
        return socket.IPPROTO_TCP if self.type is socket.SOCK_STREAM else socket.IPPROTO_UDP

    def fileno(self) -> int:
        return -1

    def getsockname(self) -> Address:
        return self._local

    def getpeername(self) -> Address:
        if self._peer is None:
            raise os_error(errno.ENOTCONN)
        return self._peer

    def setsockopt(self, level: int, name: int, value: int | bytes | None, optlen: int = 0) -> None:
        """Set TCP_NODELAY or a keepalive option. Raises OSError ENOPROTOOPT for all others."""
        conn, driver, option = self._conn, self._driver, (level, name)
        number = int.from_bytes(value, sys.byteorder) if isinstance(value, bytes) else int(value or 0)
        if conn is None or driver is None:
            raise os_error(errno.ENOPROTOOPT, f"setsockopt level {level} option {name}")
        if option == _NODELAY:
            conn.nodelay = bool(number)
        elif option == _SO_KEEPALIVE:
            conn.set_keepalive(bool(number), driver.clock())
        elif option in _KEEPALIVE:
            argument, unit = _KEEPALIVE[option]
            if number <= 0:
                raise os_error(errno.EINVAL, f"setsockopt {argument} {number}")
            conn.set_keepalive(conn.keepalive.on, driver.clock(), **{argument: number * unit})
        else:
            raise os_error(errno.ENOPROTOOPT, f"setsockopt level {level} option {name}")
        driver.wake()

    def getsockopt(self, level: int, name: int, buflen: int = 0) -> int:
        conn, option = self._conn, (level, name)
        if option == (socket.SOL_SOCKET, socket.SO_TYPE):
            return int(self.type)
        if option == (socket.SOL_SOCKET, socket.SO_ERROR):
            return 0
        if conn is not None and option == _NODELAY:
            return int(conn.nodelay)
        if conn is not None and option == _SO_KEEPALIVE:
            return int(conn.keepalive.on)
        if conn is not None and option in _KEEPALIVE:
            argument, unit = _KEEPALIVE[option]
            return int(getattr(conn.keepalive, argument)) // unit
        raise os_error(errno.ENOPROTOOPT, f"getsockopt level {level} option {name}")

    def gettimeout(self) -> float:
        return 0.0

    def settimeout(self, value: float | None) -> None:
        if value != 0:
            raise ValueError(f"socket timeout: got {value}, allowed 0 (the event loop does the waiting)")

    def setblocking(self, flag: bool) -> None:
        if flag:
            raise ValueError("a socket of an event loop cannot be blocking")
