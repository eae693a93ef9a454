"""One connection from the node to a sink, which is the server that collects the messages."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Sequence
from typing import Any, Final

from juneau.services.built_in.syslog import framing, sink_name_resolution, tls
from juneau.services.built_in.syslog.settings import SyslogSettings, parse_sink

CONNECT_S: Final = 10.0
_ADDRESS_S: Final = 2.0
"""The shortest timeout, in seconds, for connecting to one address of a sink. Each address gets an equal share
of `CONNECT_S`, but at least this.
"""
REFUSAL_S: Final = 0.2
"""The number of seconds after connecting over TCP or TLS in which nothing is sent, because a sink may accept
a connection and close it at once. A load balancer without backends does that, and with TLS 1.3 a server that
refuses our certificate.
"""


class Connection(asyncio.Protocol, asyncio.DatagramProtocol):
    def __init__(self, settings: SyslogSettings, changed: asyncio.Event) -> None:
        """Prepare a connection to the sink of `settings`. The event `changed` is set when the connection has
        ended, or its write buffer is no longer full.
        """
        self.is_full = False
        self.error: Exception | None = None
        """The error with which the connection has ended, or None."""
        self.transport: Any = None
        self._settings = settings
        self._sink = parse_sink(settings.sink)
        self._changed = changed

    async def open(self) -> None:
        """Resolve the sink's host, and connect to the first address that works. Raises OSError if the lookup
        or all addresses fail. After a TLS error no further address is tried.
        """
        async with asyncio.timeout(CONNECT_S):
            *first, last = await sink_name_resolution.addresses(self._sink.host)
        timeout_s = max(CONNECT_S / (len(first) + 1), _ADDRESS_S)
        for address in first:
            try:
                return await self._open(address, timeout_s)
            except ssl.SSLError:
                raise  # more informative than the error of another address
            except OSError:
                self.error = None
        return await self._open(last, timeout_s)

    async def _open(self, address: str, timeout_s: float) -> None:
        loop = asyncio.get_running_loop()
        scheme, host, port = self._sink
        async with asyncio.timeout(timeout_s):
            if scheme == "udp":
                await loop.create_datagram_endpoint(lambda: self, remote_addr=(address, port))
                return
            context = None
            name = None
            if scheme == "tls":
                settings = self._settings
                context = await asyncio.to_thread(
                    tls.client_context, settings.sink_ca, settings.sink_client_certificate
                )
                name = host
            await loop.create_connection(lambda: self, address, port, ssl=context, server_hostname=name)
            self.transport.set_write_buffer_limits(1)  # messages wait in the queue, where losses are counted
        await asyncio.sleep(REFUSAL_S)

    @property
    def is_writable(self) -> bool:
        return not (self.error or self.is_full or self.transport.is_closing())

    def send(self, messages: Sequence[bytes]) -> None:
        if self._sink.scheme == "udp":
            for message in messages:
                self.transport.sendto(message)
        else:
            frame = framing.line if self._settings.sink_framing == "Lines" else framing.counted
            self.transport.write(b"".join(map(frame, messages)))

    def close(self) -> None:
        if self.is_full:
            self.transport.abort()  # `close` would wait for the sink without a limit
        elif self.transport is not None:
            self.transport.close()

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def connection_lost(self, exc: Exception | None) -> None:
        self.error_received(exc or ConnectionError("the sink has closed the connection"))

    def eof_received(self) -> None:
        self.connection_lost(None)

    def data_received(self, data: bytes) -> None:
        self.error_received(ConnectionError("the sink has sent data, so it is not a syslog server"))

    def error_received(self, exc: Exception) -> None:
        self.error = self.error or exc
        self._changed.set()

    def pause_writing(self) -> None:
        self.is_full = True

    def resume_writing(self) -> None:
        self.is_full = False
        self._changed.set()
