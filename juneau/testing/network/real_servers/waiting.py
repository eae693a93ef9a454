"""Whether a client waits for more data. Nothing in TCP says that a reply is complete."""

from __future__ import annotations

import asyncio
import gc
import logging
import sys
import traceback
import weakref
from asyncio.selector_events import BaseSelectorEventLoop
from types import FunctionType, ModuleType
from typing import Any, Final, cast

from juneau.netstack.tcp import TcpConnection
from juneau.sockets.kernel.base_socket import SocketFile
from juneau.testing.network.hosts.host import Boot
from juneau.testing.network.stdlib.polling import _InterestList

_DEPTH: Final = 4
"""References from a protocol to a future. For anyio under TLS: protocol, Event, deque, future."""
_MAX_OBJECTS: Final = 1_000
_SHARED: Final = (
    *(type, ModuleType, FunctionType, logging.Logger),
    *(asyncio.AbstractEventLoop, asyncio.BaseTransport, asyncio.Handle, asyncio.Task),
)
"""These lead to the futures of other connections."""


def waits_for_data(connection: TcpConnection) -> bool:
    user: Any = connection.user
    if user is None or connection.recv_queue_bytes:
        return False
    if not isinstance(user, SocketFile):
        return _has_awaited_future(getattr(user, "protocol", None))
    if not _is_polled(user):
        return False
    protocol = _protocol_in_own_loop(user)
    return protocol is None or _has_awaited_future(protocol)


def _is_polled(file: SocketFile) -> bool:
    """A blocked call counts as a user of its file, beside the descriptor."""
    network: Any = cast(Boot, file.machine).host.network
    epolls = [each for each in network.descriptors._files.values() if isinstance(each, _InterestList)]
    return (
        file.users > 1
        or bool(file._watchers)
        or any(watched is file for _, watched, _ in network.loop._readers.values())
        or any(each.file is file for epoll in epolls if epoll.users > 1 for each in epoll._interests.values())
    )


def _protocol_in_own_loop(file: SocketFile) -> object:
    """Return the socket's protocol under `asyncio.run`, whose loop polls idle connections too."""
    descriptors: Any = file.machine.descriptors
    for innermost in sys._current_frames().values():
        for frame, _ in traceback.walk_stack(innermost):
            loop: Any = frame.f_locals.get("self") if frame.f_code.co_name == "_run_once" else None
            if issubclass(type(loop), BaseSelectorEventLoop):
                for number, transport in tuple(loop._transports.items()):
                    if descriptors.any(number) is file:
                        return transport.get_protocol()
    return None


def _has_awaited_future(protocol: object) -> bool:
    """A transport always reads. But to wake a task with the reply, its protocol must refer to a future."""
    level = [protocol]
    for _ in range(_DEPTH):
        found = {id(each): each for owner in level for each in _referents(owner) if gc.is_tracked(each)}
        level = [each for each in found.values() if not issubclass(type(each), _SHARED)][:_MAX_OBJECTS]
        futures: list[Any] = [each for each in level if issubclass(type(each), asyncio.Future)]
        if any(future._callbacks for future in futures):
            return True
    return False


def _referents(owner: object) -> list[object]:
    """Look through dicts: whether an object's attributes are in one depends on the version of Python."""
    direct = [owner()] if type(owner) is weakref.ref else gc.get_referents(owner)
    return [each for one in direct for each in (one.values() if type(one) is dict else (one,))]
