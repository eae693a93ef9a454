"""A TCP or UDP test client that performs steps, such as `Send`, `Receive`, `Pause` and `StartTls`.

`strategies.conversations` draws such steps. The client works on any event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import struct
import sys
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from juneau.netstack.types import Misuse
from juneau.testing.strategies import (
    Abort,
    Close,
    Pause,
    Receive,
    Reconnect,
    ResumeReading,
    Send,
    Shutdown,
    StartTls,
    Step,
    StopReading,
)

_REPLY_S: Final = 10.0
"""The most seconds that a TLS handshake may take, and that a `Receive` step waits beyond its `delay`."""
_SILENCE_S: Final = 0.2
"""The seconds of silence, beyond its `delay`, after which a `Receive` step takes a reply as complete that has
begun but is shorter than expected.
"""


class Conversation(NamedTuple):
    sent: bytes
    received: bytes
    complete: bool
    """Whether the client did not abort the connection. After an abort, data in both directions may be lost.
    """


async def converse(
    host: str, port: int, steps: Iterable[Step], *, tls: ssl.SSLContext | None = None
) -> Conversation:
    """Connect, perform `steps`, and read until the server closes the connection, or a step does.

    `tls` is the context for `StartTls`; the default accepts any certificate. Raise ConnectionError if the
    server refuses or resets the connection, and SSLError if TLS fails.
    """
    with contextlib.closing(Client(host, port, tls=tls)) as client:
        await client.connect()
        for step in steps:
            await client.perform(step)
            if isinstance(step, Abort | Close):
                return Conversation(bytes(client.sent), bytes(client.received), isinstance(step, Close))
        await client.read_to_end()
    return Conversation(bytes(client.sent), bytes(client.received), True)


class Client:
    """A client that performs one step at a time. Once the connection is lost, steps that need it do nothing.

    With `udp`, each `Send` is a datagram. With `udp` and `follows`, each datagram goes to the source of the
    latest reply, as in TFTP; `host` must then be an IPv4 address. The client keeps at most `limit` received
    bytes, over all its connections, and then stops reading from TCP. `tls` is the context for a `StartTls`
    step; the default accepts any certificate. With `local_port`, the first connection has that port of IPv4,
    and each further one the next.
    """

    def __init__(
        self,
        host: str,
        port: int,
        *,
        udp: bool = False,
        tls: ssl.SSLContext | None = None,
        limit: int = sys.maxsize,
        follows: bool = False,
        local_port: int = 0,
    ) -> None:
        self.sent = bytearray()
        self.received = bytearray()
        self.received_at = 0.0
        """The loop's time in seconds at which the client last received data; 0.0 if it never has."""
        self.ended_at: float | None = None
        """The loop's time in seconds at which the server closed the current connection, or it failed, as by a
        reset or a TLS error. It is None until then, also after the client's own `close`.
        """
        self.error: Exception | None = None
        self._address = (host, port)
        self._udp = udp
        self._context = tls
        self._limit = limit
        self._follows = follows
        self._local_port = local_port
        self._destination: Any = None
        self._loop = asyncio.get_running_loop()
        self._changed = asyncio.Event()
        self._transport: Any = None
        self._tls: ssl.SSLObject | None = None
        self._reply_start = 0
        self._has_waited = False
        self._is_shut = False
        self._in_handshake = False

    async def connect(self) -> None:
        """Close the current connection, and open a new one."""
        self.close()
        self._tls = None
        self.ended_at = None
        self._is_shut = False
        self._reply_start = len(self.received)

        local = None
        if self._local_port:
            local = "0.0.0.0", self._local_port
            self._local_port += 1

        if self._udp and self._follows:
            self._destination = self._address
            await self._loop.create_datagram_endpoint(
                lambda: _Protocol(self), local_addr=local or ("0.0.0.0", 0)
            )
        elif self._udp:
            await self._loop.create_datagram_endpoint(lambda: _Protocol(self), local, self._address)
        else:
            await self._loop.create_connection(lambda: _Protocol(self), *self._address, local_addr=local)

    def close(self) -> None:
        if self._transport is not None:
            self._end_tls()
            transport = self._transport
            self._transport = None
            transport.close()

    async def read_to_end(self) -> None:
        """Resume reading, and wait without a timeout until the server closes the connection. Raise
        `self.error` if this or an earlier connection has failed.
        """
        await self.perform(ResumeReading())
        await self.wait(lambda: False, None)
        if self.error is not None:
            raise self.error

    async def perform(self, step: Step) -> None:
        if not isinstance(step, Step):
            raise Misuse(f"converse: {step!r} is not a step (for data, pass Send(b'…'))")
        match step:
            case Pause(duration):
                await asyncio.sleep(duration / 1e6)
            case Reconnect():
                await self.connect()
            case Send(data):
                self._send(data)
            case _ if self._transport is None or self._transport.is_closing():
                pass
            case Receive(size, delay):
                await self._receive(size, delay / 1e6)
            case StartTls(server_name, alpn):
                await self._start_tls(server_name, alpn)
            case StopReading():
                self._transport.pause_reading()
            case ResumeReading():
                self._transport.resume_reading()
            case Shutdown():
                self._end_tls()
                self._is_shut = True
                self._transport.write_eof()
            case Close():
                self.close()
            case Abort():
                transport = self._transport
                self._transport = None
                with contextlib.suppress(OSError):  # a kernel socket would send FIN otherwise
                    linger = socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
                    transport.get_extra_info("socket").setsockopt(*linger)
                transport.abort()

    def _send(self, data: bytes) -> None:
        if self._is_shut:
            raise Misuse("converse: Send after Shutdown")
        if self._has_waited:
            self._has_waited = False
            self._reply_start = len(self.received)
        self.sent += data
        if self._transport is None or self._transport.is_closing():
            return
        if self._udp:
            self._transport.sendto(data, self._destination)
        elif self._tls is None:
            self._transport.write(data)
        else:
            self._in_tls(self._tls.write, data)

    async def _receive(self, size: int, delay_s: float) -> None:
        received = self.received
        start = self._reply_start
        deadline = self._loop.time() + delay_s + _REPLY_S
        while (seen := len(received)) < start + size:
            left = deadline - self._loop.time()
            timeout = min(left, delay_s + _SILENCE_S) if seen > start else left
            if left <= 0 or not await self.wait(lambda: len(received) > seen, timeout):
                break
        self._has_waited = True
        self._reply_start = min(start + size, len(received))

    async def wait(self, is_ready: Callable[[], bool], timeout: float | None) -> bool:
        """Wait until `is_ready()` is true, the server or an error ends the connection, or `timeout` seconds
        have passed (None: no limit). Return `is_ready()`.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while not is_ready() and self.ended_at is None:
                    self._changed.clear()
                    await self._changed.wait()
        return is_ready()

    def _on_data(self, data: bytes) -> None:
        if self._tls is None:
            self._store(data)
        else:
            self._incoming.write(data)
            self._in_tls(self._decrypt, self._tls)
        self._changed.set()

    def _store(self, data: bytes) -> None:
        self.received += data[: self._limit - len(self.received)]
        self.received_at = self._loop.time()
        if len(self.received) == self._limit and not self._udp:
            self._transport.pause_reading()

    def _on_end(self, error: Exception | None) -> None:
        if self.ended_at is None:
            self.ended_at = self._loop.time()
            self.error = self.error or error
        self._changed.set()

    # TLS. The client drives OpenSSL itself: asyncio's TLS cannot half-close, and keeps reading while paused.

    async def _start_tls(self, server_name: str, alpn: str) -> None:
        context = self._context
        if context is None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        if alpn:
            context.set_alpn_protocols([alpn])
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, False, server_name or self._address[0])
        self._in_handshake = True
        self._in_tls(self._decrypt, self._tls)
        if not await self.wait(lambda: not self._in_handshake, _REPLY_S):
            self.error = self.error or ConnectionAbortedError("the server did not finish the TLS handshake")
            self._on_end(None)

    def _decrypt(self, tls: ssl.SSLObject) -> None:
        if self._in_handshake:
            tls.do_handshake()
            self._in_handshake = False
        while data := tls.read(65_536):
            self._store(data)
        self._on_end(None)

    def _end_tls(self) -> None:
        if self._tls is not None and not self._is_shut:
            self._in_tls(self._tls.unwrap)

    def _in_tls(self, call: Callable[..., object], *args: object) -> None:
        """Run `call`, a method of the connection's `SSLObject`, with `args`, and send the TLS records that
        result to the server. A TLS error is not raised, but recorded as the end of the connection.
        """
        try:
            call(*args)
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._on_end(None if isinstance(error, ssl.SSLZeroReturnError) else error)
        if self._outgoing.pending and not self._is_shut and not self._transport.is_closing():
            self._transport.write(self._outgoing.read())


class _Protocol(asyncio.Protocol, asyncio.DatagramProtocol):
    """Passes the events of a connection to the client, while it is the client's current connection."""

    def __init__(self, client: Client) -> None:
        self._client = client

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = self._client._transport = transport

    def data_received(self, data: bytes) -> None:
        if self._client._transport is self._transport:
            self._client._on_data(data)

    def datagram_received(self, data: bytes, addr: object) -> None:
        if self._client._follows and self._client._transport is self._transport:
            self._client._destination = addr
        self.data_received(data)

    def eof_received(self) -> bool:
        self.connection_lost(None)
        return True

    def error_received(self, exc: Exception) -> None:
        self.connection_lost(exc)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._client._transport is self._transport:
            self._client._on_end(exc)
