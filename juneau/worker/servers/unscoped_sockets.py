"""Watches the sockets of threads that a service starts itself, in a worker.

Such a thread belongs to no VPC, so its sockets are the kernel's. Data that it means for a client would go to
whoever has that address in the node's network. Refusing it would let a tenant cut off an upstream server by
taking its address, so it is only reported.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from juneau.sockets import patches
from juneau.sockets.scope import current
from juneau.sockets.scoped_socket import class_for

_observers: Final[list[Callable[[object], None]]] = []


def watch(observer: Callable[[object], None]) -> None:
    """For the rest of the process, pass the hosts to which such sockets connect or send to `observer`."""
    _observers.append(observer)
    patches.install(_choose)


def report(host: object) -> None:
    for observer in _observers:
        observer(host)


def _choose(cls: type, arguments: patches.Arguments) -> type:
    is_plain = cls is patches.Socket and class_for(cls, arguments) is cls
    return _WatchedSocket if is_plain and current.get() is None else cls


def _watched(name: str) -> Any:
    def method(self: _WatchedSocket, /, *args: Any) -> Any:
        if args and isinstance(args[-1], tuple) and args[-1]:  # the address is the last argument of each
            report(args[-1][0])
        return getattr(super(_WatchedSocket, self), name)(*args)

    return method


class _WatchedSocket(patches.Socket):
    connect = _watched("connect")
    connect_ex = _watched("connect_ex")
    sendto = _watched("sendto")
    sendmsg = _watched("sendmsg")
