"""Lets `socket.send` take only a part of its data, and notices if the program never sends the rest.

Linux does that when the send buffer is nearly full, unless the socket blocks without a timeout. An ordinary
session is too small to fill the buffer.

This module imports only the standard library, because the script of a finding contains it.
"""

import contextlib
import socket
import ssl
import sys
import traceback
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple
from unittest import mock

OWN_PACKAGE = __name__.partition(".")[0] + "."


class ShortSend(NamedTuple):
    taken: bytes
    rest: bytes
    calls: list[tuple[str, int, str]]
    """The file, line and function of each call on the stack, the innermost first."""


def classes_that_send(kind: Any = socket.socket) -> Iterator[type]:
    """Yield `socket.socket`, and the subclasses with which a simulated network replaces its `send`."""
    if kind is socket.socket or ("send" in vars(kind) and kind.__module__.startswith(OWN_PACKAGE)):
        yield kind
    for subclass in kind.__subclasses__():
        yield from classes_that_send(subclass)


def may_send_a_part(sock: socket.socket, flags: int) -> bool:
    is_tcp = sock.type == socket.SOCK_STREAM and sock.family in (socket.AF_INET, socket.AF_INET6)
    waits_for_space = sock.gettimeout() is None and not flags & socket.MSG_DONTWAIT
    return is_tcp and not waits_for_space and not isinstance(sock, ssl.SSLSocket)


@contextlib.contextmanager
def shortened_sends(
    is_wanted: Callable[[socket.socket], bool], unfinished: list[ShortSend]
) -> Iterator[None]:
    """In this block, let `send` take half of its data on the sockets for which `is_wanted` is true.

    `unfinished` holds each such call until the program continues with the rest.
    """
    latest: dict[int, ShortSend] = {}  # by the socket's id, because a reference would keep it open

    def is_shortened(sock: socket.socket, flags: int, caller: Any) -> bool:
        if caller.f_globals.get("__name__", "").startswith(("asyncio.", OWN_PACKAGE)):
            return False
        try:
            return may_send_a_part(sock, flags) and is_wanted(sock)
        except OSError:  # the real call reports it
            return False

    def observed(real: Callable[..., Any], *, shortens: bool) -> Callable[..., Any]:
        def send(sock: socket.socket, buffer: Any, flags: int = 0) -> Any:
            data = bytes(memoryview(buffer))
            previous = latest.pop(id(sock), None)
            if previous and (data.startswith(previous.rest) or previous.rest.startswith(data)):
                unfinished.remove(previous)

            caller = sys._getframe(1)
            if not (shortens and len(data) > 1 and is_shortened(sock, flags, caller)):
                return real(sock, data, flags)

            size = real(sock, data[: len(data) // 2], flags)
            frames = traceback.walk_stack(caller)
            callers = [(frame.f_code.co_filename, line, frame.f_code.co_name) for frame, line in frames]
            latest[id(sock)] = ShortSend(data[:size], data[size:], callers)
            unfinished.append(latest[id(sock)])
            return size

        return send

    with contextlib.ExitStack() as patches:
        for kind in set(classes_that_send()):
            for name in ("send", "sendall"):
                method = observed(getattr(kind, name), shortens=name == "send")
                patches.enter_context(mock.patch.object(kind, name, method))
        yield
