"""Take over sockets that a program created itself and passes to the event loop."""

from __future__ import annotations

import errno
import socket
from typing import Any, TypeVar

from juneau.netstack.aio.errors import os_error
from juneau.netstack.aio.transport_socket import Address, address
from juneau.netstack.types import Endpoint
from juneau.sockets.kernel.base_socket import SocketFile
from juneau.sockets.kernel.tcp_socket import TcpSocketFile
from juneau.sockets.kernel.udp_socket import UdpSocketFile
from juneau.testing.network.stdlib.sockets import SimSocket

E = TypeVar("E", bound=SocketFile)


def claim_listener(sock: Any) -> tuple[Endpoint, ...]:
    """Return the addresses of a bound socket, and close its own listener: a server takes its place."""
    return _socket_file(sock, TcpSocketFile).pass_to_server()


def claim_connection(sock: Any) -> TcpSocketFile:
    """Return the file of a connected socket, for a transport that takes it over."""
    file = _socket_file(sock, TcpSocketFile)
    file.connection()
    if file.is_taken_over:
        raise os_error(errno.EBUSY, f"{sock!r} already has a transport")
    return file


def is_ipv6_datagram(sock: Any) -> bool:
    """Raises ValueError unless `sock` is a UDP socket of this network."""
    return _socket_file(sock, UdpSocketFile).ipv6


def claim_datagram(sock: Any) -> tuple[Address | None, Address | None]:
    """Close a UDP socket; return the addresses to which it was bound and connected, or None."""
    file = _socket_file(sock, UdpSocketFile)
    sock.close()
    return address(file.local) if file.local.port else None, None if file.remote is None else address(
        file.remote
    )


def _socket_file(sock: Any, kind: type[E]) -> E:
    if not isinstance(sock, SimSocket):
        raise ValueError(
            f"{sock!r} is not a socket of this network (create it with socket.socket while the network runs)"
        )
    if sock.type != kind.kind:
        name = "Stream" if kind.kind is socket.SOCK_STREAM else "Datagram"
        raise ValueError(f"A {name} Socket was expected, got {sock!r}")
    file = sock.open_file()
    assert isinstance(file, kind)
    file.refresh()
    return file
