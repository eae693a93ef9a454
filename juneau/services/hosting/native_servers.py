"""Refuses servers whose sockets are in C. They would listen in the node's network, where no Pod is."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Final

from juneau.services.framework import USE_DAEMONSET, CannotRun
from juneau.services.hosting.apps import GRPC
from juneau.services.hosting.blocking_main import find
from juneau.sockets import scoped_socket
from juneau.sockets.scope import current

_BINDS: Final = {
    "grpc.aio._server:Server.add_insecure_port": GRPC,
    "grpc.aio._server:Server.add_secure_port": GRPC,
    "grpc._server:_Server.add_insecure_port": GRPC,
    "grpc._server:_Server.add_secure_port": GRPC,
    "zmq.sugar.socket:Socket.bind": (
        f"ZeroMQ has its sockets in C, where a service cannot listen ({USE_DAEMONSET})"
    ),
}


def refuse() -> None:
    """Patch the methods by which grpcio and ZeroMQ listen, if these libraries were imported, so that they
    raise CannotRun in a service's code. Other code and ZeroMQ's `inproc:` addresses are not affected.

    The sockets of a library that has replaced `socket.socket`, such as gevent, are refused for Pods.
    """
    scoped_socket.renew()

    for place, why in _BINDS.items():
        found = find(place)
        if found is None:
            continue
        owner, name = found
        real = getattr(owner, name)
        if not hasattr(real, "refuses_services"):
            setattr(owner, name, _guarded(real, why))


def _guarded(real: Callable[..., object], why: str) -> Callable[..., object]:
    @wraps(real)
    def bind(self: object, *args: object, **kwargs: object) -> object:
        is_in_process = str(args[:1]).startswith("('inproc:")  # such a ZeroMQ address opens no port
        if current.get() is not None and not is_in_process:
            raise CannotRun(why)
        return real(self, *args, **kwargs)

    bind.refuses_services = True  # type: ignore[attr-defined]
    return bind
