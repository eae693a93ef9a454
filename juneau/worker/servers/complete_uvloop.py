"""uvloop, with what only asyncio's own event loop has. A service that passed its tests there must run here.

tests/services/test_complete_uvloop.py compares the two loops.

This module adds `sendfile`, `sock_sendfile`, `sock_sendto`, `sock_recvfrom`, `happy_eyeballs_delay`, and all
arguments of subprocesses, such as `process_group`. `kernel_tls` replaces uvloop's TLS. These differences
remain:

- `sendfile` copies the file in blocks, and does not refuse a `write` meanwhile.
- `loop.time()` has a resolution of one millisecond.
- If an upstream server's connection is already lost, the `write` of its transport raises RuntimeError, where
  asyncio's own loop discards the data. That is corrected for a StreamWriter (`patch_stream_writer`).
"""

from __future__ import annotations

import asyncio
import os
import socket
import threading
from collections.abc import Awaitable, Callable, Iterator
from functools import partial, wraps
from typing import IO, TYPE_CHECKING, Any, Final, cast

from juneau.base.import_patches import Patch
from juneau.netstack.aio import asyncio_internals
from juneau.netstack.aio.server import ProtocolFactory
from juneau.sockets.loop import when_ready
from juneau.sockets.patches import TlsSocket
from juneau.sockets.scope import Address, Connection

if TYPE_CHECKING:
    from subprocess import Popen

    from _typeshed import ReadableBuffer, WriteableBuffer

    _Uvloop = asyncio.BaseEventLoop
else:
    _Uvloop = object

_BLOCK: Final = 256 * 1024
"""The number of bytes that `sendfile` reads at a time."""


class CompleteUvloop(asyncio_internals.SubprocessesAndPipes, _Uvloop):
    """A mixin for uvloop's loop class that adds the methods and arguments that only asyncio's loop has.

    It also uses asyncio's own subprocesses and pipes. uvloop refuses many arguments of Popen, such as
    `process_group`. It gives the child sockets in place of pipes, so that the child cannot open /dev/stdout,
    and raises RuntimeError in place of BrokenPipeError.
    """

    # Connections

    async def create_connection(  # type: ignore[override]
        self,
        protocol_factory: ProtocolFactory,
        host: Any = None,
        port: Any = None,
        *,
        happy_eyeballs_delay: float | None = None,
        interleave: int | None = None,
        all_errors: bool = False,
        **options: Any,
    ) -> Connection:
        try:
            is_plain = happy_eyeballs_delay is None and not interleave
            if is_plain or host is None or options.get("sock") is not None:
                return await super().create_connection(protocol_factory, host, port, **options)

            # uvloop lacks Happy Eyeballs (RFC 8305), so connect here, and give it the socket.
            import aiohappyeyeballs

            hints = {name: options.pop(name, 0) for name in ("family", "proto", "flags")}
            hints["type"] = socket.SOCK_STREAM
            local = options.pop("local_addr", None)
            remote_infos = await self.getaddrinfo(host, port, **hints)
            local_infos = await self.getaddrinfo(local[0], local[1], **hints) if local else local
            options["sock"] = await aiohappyeyeballs.start_connection(
                remote_infos,
                local_addr_infos=local_infos,
                happy_eyeballs_delay=happy_eyeballs_delay,
                interleave=interleave,
            )
        except OSError as error:
            if host is not None:
                error.add_note(f"while connecting to {host}, port {port}")  # uvloop's error has no address
            # asyncio groups only the errors of connecting, not those of the lookup.
            if all_errors and not isinstance(error, socket.gaierror):
                raise ExceptionGroup("create_connection failed", [error]) from None
            raise

        try:
            return await super().create_connection(protocol_factory, **options)
        except BaseException:
            options["sock"].close()
            raise

    async def create_server(
        self, *args: Any, keep_alive: bool | None = None, **options: Any
    ) -> asyncio.Server:
        server: asyncio.Server = await super().create_server(*args, **options)
        if keep_alive:
            for sock in server.sockets:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        return server

    # Datagrams without a transport

    async def sock_recvfrom(self, sock: socket.socket, bufsize: int) -> tuple[bytes, Address]:
        return await when_ready(self, sock, partial(sock.recvfrom, bufsize))

    async def sock_recvfrom_into(
        self, sock: socket.socket, buf: WriteableBuffer, nbytes: int = 0
    ) -> tuple[int, Address]:
        return await when_ready(self, sock, partial(sock.recvfrom_into, buf, nbytes))

    async def sock_sendto(self, sock: socket.socket, data: ReadableBuffer, address: Any) -> int:
        return await when_ready(self, sock, lambda: sock.sendto(data, address), is_write=True)

    # Sending files. They are copied, even without `fallback`, because the result equals that of sendfile(2).

    async def sock_sendfile(
        self,
        sock: socket.socket,
        file: IO[bytes],
        offset: int = 0,
        count: int | None = None,
        *,
        fallback: bool | None = True,
    ) -> int:
        if isinstance(sock, TlsSocket):
            raise TypeError("Socket cannot be of type SSLSocket")
        if sock.type != socket.SOCK_STREAM:
            raise ValueError("only SOCK_STREAM type sockets are supported")
        _check_file(file, offset, count)
        return await self._copy(file, offset, count, partial(self.sock_sendall, sock))

    async def sendfile(
        self,
        transport: asyncio.WriteTransport,
        file: IO[bytes],
        offset: int = 0,
        count: int | None = None,
        *,
        fallback: bool = True,
    ) -> int:
        if transport.is_closing():
            raise RuntimeError("Transport is closing")
        if not (hasattr(transport, "write") and hasattr(transport, "is_reading")):
            raise RuntimeError(f"sendfile is not supported for transport {transport!r}")
        if not fallback and transport.get_extra_info("sslcontext") is not None:
            raise RuntimeError(f"fallback is disabled and native sendfile is not supported for {transport!r}")
        _check_file(file, offset, count)
        sender = _FileSender(cast(asyncio.Transport, transport))
        try:
            return await self._copy(file, offset, count, sender.write, sender.wait_for_room)
        finally:
            sender.restore()

    async def _copy(
        self,
        file: IO[bytes],
        offset: int,
        count: int | None,
        write: Callable[[bytes], Awaitable[None]],
        wait_for_room: Callable[[], Awaitable[None]] | None = None,
    ) -> int:
        """Leave the file's position at the end of the last written block, also after an error."""
        is_seekable = file.seekable()
        sent = 0
        if offset or is_seekable:
            file.seek(offset)
        try:
            while sent != count:
                size = _BLOCK if count is None else min(_BLOCK, count - sent)
                data = await self.run_in_executor(None, file.read, size)
                if not data:
                    break
                await write(data)
                sent += len(data)
                if wait_for_room is not None:
                    await wait_for_room()
        finally:
            if is_seekable:
                file.seek(offset + sent)
        return sent

    # Subprocesses

    def on_exit(self, child: Popen[bytes], callback: Callable[[int], None]) -> None:
        def reap(pidfd: int) -> None:
            self.remove_reader(pidfd)
            os.close(pidfd)
            callback(child.wait())

        def wait() -> None:
            status = child.wait()
            if not self.is_closed():
                self.call_soon_threadsafe(callback, status)

        try:
            pidfd = os.pidfd_open(child.pid)
        except (AttributeError, OSError):  # only Linux has it
            threading.Thread(target=wait, daemon=True).start()
        else:
            self.add_reader(pidfd, reap, pidfd)


def patch_stream_writer(streams: Any) -> Iterator[Patch]:
    """Let a StreamWriter discard what is written to a lost connection of uvloop, as it does on asyncio's
    loop. The next `drain` then raises the connection's OSError, which is what programs catch.

    uvloop's transports are compiled classes, so their own methods cannot be replaced.
    """

    def ignore_lost_connection(real: Callable[..., None]) -> Callable[..., None]:
        @wraps(real)
        def write(writer: asyncio.StreamWriter, *args: object, **options: object) -> None:
            try:
                real(writer, *args, **options)
            except RuntimeError:
                is_of_uvloop = type(writer.transport).__module__.startswith("uvloop")
                if not (is_of_uvloop and writer.transport.is_closing()):
                    raise  # a mistake of the program, such as a write after `write_eof`
            except (AttributeError, TypeError):
                # In some versions of Python, such as 3.13.5, `writelines` of asyncio's own transport uses
                # attributes that the loss of the connection has set to None.
                is_of_asyncio = type(writer.transport).__module__ == "asyncio.selector_events"
                if not (is_of_asyncio and real.__name__ == "writelines" and writer.transport.is_closing()):
                    raise

        return write

    for method in ("write", "writelines", "write_eof"):
        yield streams.StreamWriter, method, ignore_lost_connection


def _check_file(file: IO[bytes], offset: object, count: object) -> None:
    if "b" not in getattr(file, "mode", "b"):
        raise ValueError("file should be opened in binary mode")
    if count is not None:
        _check_integer("count", count, 1, "a positive")
    _check_integer("offset", offset, 0, "a non-negative")


def _check_integer(name: str, value: object, least: int, allowed: str) -> None:
    problem = f"{name} must be {allowed} integer (got {value!r})"
    if not isinstance(value, int):
        raise TypeError(problem)
    if value < least:
        raise ValueError(problem)


class _FileSender(asyncio.Protocol):
    """Takes the place of a transport's protocol during `sendfile`, to learn when the transport has room for
    the next block. It passes all events on to the original protocol, and pauses reading until `restore`.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._protocol = cast(asyncio.Protocol, transport.get_protocol())
        self._was_reading = transport.is_reading()
        self._changed = asyncio.Event()
        self._is_lost = False
        transport.pause_reading()
        transport.set_protocol(self)

    async def write(self, data: bytes) -> None:
        self._require_open()
        self._transport.write(data)

    async def wait_for_room(self) -> None:
        """Wait before the next block is read, so that it is not held for a slow client."""
        transport = self._transport
        self._require_open()
        while transport.get_write_buffer_size() > transport.get_write_buffer_limits()[1]:
            self._changed.clear()
            await self._changed.wait()
            self._require_open()

    def _require_open(self) -> None:
        if self._is_lost or self._transport.is_closing():
            raise ConnectionError("Connection closed by peer")

    def restore(self) -> None:
        if not (self._is_lost or self._transport.is_closing()):
            self._transport.set_protocol(self._protocol)
            if self._was_reading:
                self._transport.resume_reading()

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._changed.set()
        self._protocol.resume_writing()

    def data_received(self, data: bytes) -> None:
        if isinstance(self._protocol, asyncio.BufferedProtocol):
            asyncio_internals.feed_buffered_protocol(self._protocol, data)
        else:
            self._protocol.data_received(data)

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_lost = True
        self._changed.set()
        self._protocol.connection_lost(exc)
