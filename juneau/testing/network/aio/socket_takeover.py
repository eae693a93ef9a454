"""Take over sockets that a program created itself and passes to the event loop."""

from __future__ import annotations

import errno
import socket
from typing import Any, TypeVar

from juneau.netstack.aio.errors import os_error
from juneau.netstack.aio.sock import Address, address
from juneau.netstack.types import Endpoint
from juneau.testing.network.kernel.base_socket import End
from juneau.testing.network.kernel.tcp_socket import TcpEnd
from juneau.testing.network.kernel.udp_socket import UdpEnd
from juneau.testing.network.stdlib.sockets import SimSocket

E = TypeVar("E", bound=End)


def claim_listener(sock: Any) -> Endpoint:
    """Return the address of a bound socket, and close its own listener: a server listens there instead."""
    return _end(sock, TcpEnd).lend_port()


def claim_connection(sock: Any) -> TcpEnd:
    """Return the end of a connected socket, for a transport that takes it over."""
    end = _end(sock, TcpEnd)
    end.connection()
    if end.is_lent:
        raise os_error(errno.EBUSY, f"{sock!r} already has a transport")
    return end


def claim_datagram(sock: Any) -> tuple[Address | None, Address | None]:
    """Close a UDP socket; return the addresses to which it was bound and connected, or None."""
    end = _end(sock, UdpEnd)
    sock.close()
    return address(end.local) if end.local.port else None, None if end.remote is None else address(end.remote)


def _end(sock: Any, kind: type[E]) -> E:
    if not isinstance(sock, SimSocket):
        raise ValueError(
            f"{sock!r} is not a socket of this network (create it with socket.socket while the network runs)"
        )
    if sock.type != kind.kind:
        name = "Stream" if kind.kind is socket.SOCK_STREAM else "Datagram"
        raise ValueError(f"A {name} Socket was expected, got {sock!r}")
    end = sock.open_file()
    assert isinstance(end, kind)
    end.refresh()
    return end
