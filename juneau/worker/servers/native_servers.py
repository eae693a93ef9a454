"""Refuses servers whose sockets are in C. They would listen in the node's network, where no Pod is."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from functools import cache, partial, wraps
from types import ModuleType
from typing import Final

from juneau.base.import_patches import ImportPatches, Patch
from juneau.services.framework import USE_DAEMONSET, CannotRun
from juneau.sockets import scoped_socket
from juneau.sockets.scope import current
from juneau.worker.servers.apps import GRPC

_ZEROMQ: Final = f"ZeroMQ has its sockets in C, where a service cannot listen ({USE_DAEMONSET})"
_BINDS: Final = {
    "grpc.aio._server": ("Server", ("add_insecure_port", "add_secure_port"), GRPC),
    "grpc._server": ("_Server", ("add_insecure_port", "add_secure_port"), GRPC),
    "zmq.sugar.socket": ("Socket", ("bind",), _ZEROMQ),
}
"""By module: a class, its methods that listen, and why they are refused."""


def refuse() -> None:
    """Patch the methods by which grpcio and ZeroMQ listen, if these libraries were imported, so that they
    raise CannotRun in a service's code. Other code and ZeroMQ's `inproc:` addresses are not affected.

    The sockets of a library that has replaced `socket.socket`, such as gevent, are refused for Pods.
    """
    scoped_socket.renew()

    # A library that a running service imports later stays as it is until the next start: the service may
    # use it for a socket that is not meant for Pods.
    for name in _BINDS.keys() & sys.modules.keys():
        _patch_library(name)


@cache
def _patch_library(name: str) -> None:
    ImportPatches({name: _patches_of}).apply_permanently()


def _patches_of(module: ModuleType) -> Iterator[Patch]:
    owner, methods, why = _BINDS[module.__name__]
    for method in methods:
        yield getattr(module, owner), method, partial(_guarded, why=why)


def _guarded(real: Callable[..., object], why: str) -> Callable[..., object]:
    @wraps(real)
    def bind(self: object, *args: object, **kwargs: object) -> object:
        is_in_process = str(args[:1]).startswith("('inproc:")  # such a ZeroMQ address opens no port
        if current.get() is not None and not is_in_process:
            raise CannotRun(why)
        return real(self, *args, **kwargs)

    return bind
