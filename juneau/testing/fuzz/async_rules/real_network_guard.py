"""Refuses a real connection to the server's port between the steps of a `NetworkMachine`.

Hypothesis runs preconditions and strategies there, outside the simulated network. The server's address is
often 127.0.0.1, so a client that one of them calls could reach a real program, such as a database.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import threading
from collections.abc import Iterator
from typing import Any, Final

from juneau.testing.fuzz.target import FuzzError

_EVENTS: Final = frozenset({"socket.connect", "socket.sendto", "socket.sendmsg"})
"""The audit events of kernel sockets whose second argument is a destination."""


class _Guarded(threading.local):
    port: int | None = None


_GUARDED: Final = _Guarded()


def refuse_port(port: int | None) -> None:
    """From now on, refuse this thread's kernel sockets that send to `port`. With None, stop that."""
    _install()
    _GUARDED.port = port


@contextlib.contextmanager
def suspended() -> Iterator[None]:
    """Refuse nothing during the block. In a step, the test kit has its own checks, and may reach a real
    server on purpose.
    """
    port, _GUARDED.port = _GUARDED.port, None
    try:
        yield
    finally:
        _GUARDED.port = port


@functools.cache
def _install() -> None:
    def on_event(event: str, arguments: tuple[Any, ...]) -> None:
        if event in _EVENTS and isinstance(arguments[1], tuple) and arguments[1][1] == _GUARDED.port:
            raise FuzzError(
                f"connect to {arguments[1][0]}:{_GUARDED.port}: preconditions and strategies run outside the"
                " simulated network, so this socket is on the real network (call the client in a rule, and"
                " keep its result in your model)"
            )

    sys.addaudithook(on_event)
