"""Refuses the real sockets and lookups to which another library's patch would lead a host.

A library may have a socket class of its own, as gevent does, call a function that it has stored earlier, or
remove a shim when it ends. No shim sees that. But CPython raises audit events below all patches.

The hook runs for every audit event of the process, so its first test must stay cheap.
"""

from __future__ import annotations

import _socket
import ipaddress
import socket
import sys
import traceback
from collections.abc import Callable
from functools import cache
from typing import Any, Final

from juneau.testing.network.errors import refuse
from juneau.testing.network.patching.shims import THIS_THREAD

_INTERNET: Final = socket.AF_INET, socket.AF_INET6
_ADVICE: Final = "run this test without that library or patch"


@cache
def install() -> None:
    """Install the guard for the rest of the process. It acts only in the threads of a simulation."""

    def on_event(event: str, args: tuple[Any, ...]) -> None:
        if event in _CHECKS and THIS_THREAD.simulation is not None:
            _CHECKS[event](*args)

    sys.addaudithook(on_event)


def _check_new_socket(sock: object, family: int, *_: object) -> None:
    if type(sock) is not _socket.socket and family in (-1, *_INTERNET):
        refuse(f"a socket of the kernel, which {_calling_library()} makes past the simulation", _ADVICE)


def _check_destination(sock: _socket.socket, address: Any) -> None:
    """Treat a bare `_socket.socket` as a socket in C, but report it before it sends."""
    if type(sock) is _socket.socket and sock.family in _INTERNET and address is not None:
        THIS_THREAD.simulation.kernel_socket_monitor.before_send(sock.fileno(), str(address[0]), address[1])


def _check_lookup(host: object, *_: object) -> None:
    try:
        ipaddress.ip_address(str(host))
    except ValueError:
        _check_query(host)


def _check_query(host: object) -> None:
    if host not in (None, "", "localhost", "127.0.0.1", "::1"):
        refuse(f"a real lookup of {host}, which {_calling_library()} makes past the simulation", _ADVICE)


def _calling_library() -> str:
    """Return the nearest calling package outside juneau and the standard library."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package != "juneau" and package not in sys.stdlib_module_names:
            return package
    return "other code"


_CHECKS: Final[dict[str, Callable[..., None]]] = {
    "socket.__new__": _check_new_socket,
    "socket.connect": _check_destination,
    "socket.sendto": _check_destination,
    "socket.sendmsg": _check_destination,
    "socket.getaddrinfo": _check_lookup,
    "socket.gethostbyname": _check_lookup,
    "socket.gethostbyaddr": _check_query,
    "socket.getnameinfo": lambda address: _check_query(address[0]),
}
"""The check for each audit event. It gets the event's arguments."""
