"""Relays TCP ports between the machine's loopback and the sandbox's."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Final, TypeAlias

from juneau.base.splice import reset_on_close, splice
from juneau.run.gateway.uploads import Upload, Uploads

_HOSTS: Final = {socket.AF_INET: "127.0.0.1", socket.AF_INET6: "::1"}
_CONNECTIONS: Final = 1024
"""The most connections that one port relays at a time. Further ones wait in the kernel's backlog."""
_ACCEPT_RETRY_S: Final = 0.1

NewSocket: TypeAlias = Callable[[int], socket.socket]
"""A function that returns a TCP socket of the given address family, in the server's network namespace."""


async def connect(new_socket: NewSocket, port: int) -> socket.socket:
    """Return a socket from `new_socket` that is connected to `port` at 127.0.0.1 or, if that is refused, at
    ::1. Raises ConnectionRefusedError if both refuse, and OSError for other failures.
    """
    for family, host in _HOSTS.items():
        with ExitStack() as undo, suppress(ConnectionRefusedError):
            sock = undo.enter_context(new_socket(family))
            sock.setblocking(False)
            await asyncio.get_running_loop().sock_connect(sock, (host, port))
            undo.pop_all()
            return sock
    raise ConnectionRefusedError


async def relay(
    listener: socket.socket, new_socket: NewSocket, port: int, uploads: Uploads, *, is_published: bool
) -> None:
    """Relay each connection to `listener` to the server at `port` of the other side's loopback, until this is
    cancelled. `new_socket` makes sockets in that server's network namespace. The command is the
    server if `is_published`, and otherwise the client.
    """
    loop = asyncio.get_running_loop()
    slots = asyncio.Semaphore(_CONNECTIONS)

    async def serve(client: socket.socket, upload: Upload) -> None:
        with upload, client, suppress(OSError):
            reset_on_close(client, True)
            with await connect(new_socket, port) as server:
                upload.sock = client if is_published else server
                await splice(client, server)
        slots.release()

    listener.setblocking(False)
    if not is_published:
        uploads.listeners.append(listener)
    async with asyncio.TaskGroup() as clients:
        while await slots.acquire():
            try:
                client, _ = await loop.sock_accept(listener)
                clients.create_task(serve(client, uploads.track()))
            except OSError as error:
                slots.release()
                if error.errno != errno.ECONNABORTED:  # out of descriptors or memory
                    await asyncio.sleep(_ACCEPT_RETRY_S)
