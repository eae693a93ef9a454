"""One query to one upstream server. Over UDP it needs no task, future or transport: see decision 0067.

Against forged replies, each exchange has a new socket with a random port, and a random id. Replies with
another id, question or sender are ignored (RFC 5452).
"""

from __future__ import annotations

import asyncio
import os
import select
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeAlias

from juneau.netstack.types import Malformed
from juneau.services.built_in.dns.message import TCP_MAX, U16, Query, Rcode
from juneau.services.built_in.dns.settings import Upstream
from juneau.services.built_in.dns.upstream_replies import Reply, build_upstream_query, matches, parse_reply

READS_AT_ONCE: Final = 64
"""The most upstream sockets from which a datagram is read in one event loop iteration. It exceeds what the
forwarder's queues send in one, so no backlog builds up.
"""
_REJECT_EDNS: Final = frozenset({Rcode.FORMERR, Rcode.BADVERS})
_MAY_REJECT_EDNS: Final = frozenset({Rcode.SERVFAIL, Rcode.NOTIMP, Rcode.REFUSED})
"""The codes that may mean that the server lacks EDNS, if the reply has no OPT record. RFC 6891 section 7 asks
for FORMERR, but old servers also send these.
"""
_NONBLOCK: Final[int] = getattr(socket, "SOCK_NONBLOCK", 0)
_IPV4 = int(socket.AF_INET)
_IPV6 = int(socket.AF_INET6)
_DATAGRAMS = socket.SOCK_DGRAM | _NONBLOCK

Count: TypeAlias = Callable[[str], None]


class Poller:
    """Watches short-lived sockets with an epoll of its own, for a fifth of what uvloop's readers cost."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._readers: dict[int, Callable[[], None]] = {}
        self._random = b""
        self._used = 0
        self._epoll = select.epoll() if hasattr(select, "epoll") else None
        if self._epoll is not None:
            self.loop.add_reader(self._epoll.fileno(), self._poll, self._epoll)

    def new_ident(self) -> int:
        """Return an unpredictable 16-bit id for a query. Random bytes are fetched for 128 ids at a time, to
        save system calls.
        """
        if self._used == len(self._random):
            self._random = os.urandom(256)
            self._used = 0
        self._used += 2
        return self._random[self._used - 2] << 8 | self._random[self._used - 1]

    def add(self, fd: int, read: Callable[[], None]) -> None:
        if self._epoll is None:
            self.loop.add_reader(fd, read)
        else:
            self._epoll.register(fd, select.EPOLLIN)
            self._readers[fd] = read

    def remove(self, fd: int) -> None:
        if self._epoll is None:
            self.loop.remove_reader(fd)
        elif self._readers.pop(fd, None) is not None:
            self._epoll.unregister(fd)

    def close(self) -> None:
        self._readers.clear()
        if self._epoll is not None:
            self.loop.remove_reader(self._epoll.fileno())
            self._epoll.close()

    def _poll(self, epoll: select.epoll) -> None:
        for fd, _ in epoll.poll(0, READS_AT_ONCE):
            read = self._readers.get(fd)
            if read:
                read()


class Exchange:
    __slots__ = (
        "_count", "_done", "_edns", "_failure", "_ident", "_poller", "_query", "_server", "_socket", "_task",
        "_tcp", "is_sent",
    )  # fmt: skip

    def __init__(
        self,
        poller: Poller,
        query: Query,
        server: Upstream,
        count: Count,
        done: Callable[[Reply | Exception], None],
        *,
        tcp: bool,
    ) -> None:
        """Send the query. There is no timeout.

        `done` is called once with the reply or the error, in a later iteration of the event loop, unless
        `close` comes first. With `tcp`, a truncated reply is requested again over TCP.
        """
        self._poller = poller
        self._query = query
        self._server = server
        self._count = count
        self._done = done
        self._tcp = tcp
        self._socket: socket.socket | None = None
        self._task: asyncio.Task[None] | None = None
        self._failure: asyncio.Handle | None = None
        self.is_sent = False
        self._send(edns=True)

    def resend(self) -> None:
        """Send the query again, with the same id and from the same socket, so that a late reply to the first
        one still counts. Nothing is sent once the exchange has ended or moved to TCP.

        Some firewalls drop EDNS. So the repeated query has no OPT, unless the client wants DNSSEC records.
        """
        if self._socket is not None:
            with suppress(OSError):
                self._socket.send(build_upstream_query(self._query, self._ident, edns=self._needs_edns()))

    def _needs_edns(self) -> bool:
        return self._edns and self._query.do

    def close(self) -> None:
        if self._failure is not None:
            self._failure.cancel()
        self._close_socket()
        if self._task is not None:
            self._task.cancel()

    def _send(self, *, edns: bool) -> None:
        """Send the query with a new id from a new socket.

        The socket is connected, so it receives only from this server, and a closed port fails at once.
        """
        self._edns = edns
        self._ident = self._poller.new_ident()
        try:
            sock = _connected(self._server)
            self._socket = sock
            sock.send(build_upstream_query(self._query, self._ident, edns=edns))
            self._poller.add(sock.fileno(), self._read)
            self.is_sent = True
        except OSError as error:
            self.close()
            self._failure = self._poller.loop.call_soon(self._end, error)

    def _read(self) -> None:
        assert self._socket is not None
        result: Reply | Exception
        try:
            message = self._socket.recv(TCP_MAX)
            if not matches(message, self._query, self._ident):
                self._count("dns.forward.mismatched")
                return
            result = parse_reply(message, self._query)
        except BlockingIOError:
            return
        except (OSError, Malformed) as error:
            result = error
        if self._edns and _may_lack_edns(result):
            self._close_socket()
            self._send(edns=False)
        elif self._tcp and isinstance(result, Reply) and result.truncated:
            self._close_socket()
            self._count("dns.forward.tcp")
            self._task = self._poller.loop.create_task(self._repeat_over_tcp())
        else:
            self._end(result)

    async def _repeat_over_tcp(self) -> None:
        result: Reply | Exception
        try:
            result = await _over_tcp(self._query, self._server, self._needs_edns())
        except (OSError, EOFError, Malformed) as error:
            result = error
        self._task = None
        self._end(result)

    def _end(self, result: Reply | Exception) -> None:
        self.close()
        self._done(result)

    def _close_socket(self) -> None:
        if self._socket is not None:
            self._poller.remove(self._socket.fileno())
            self._socket.close()
            self._socket = None


def _may_lack_edns(result: Reply | Exception) -> bool:
    if not isinstance(result, Reply):
        return isinstance(result, Malformed)  # such as a reply that counts our OPT, but leaves it out
    return result.rcode in _REJECT_EDNS or (not result.has_edns and result.rcode in _MAY_REJECT_EDNS)


def _connected(server: Upstream) -> socket.socket:
    is_ipv6 = ":" in server.host
    sock = socket.socket(_IPV6 if is_ipv6 else _IPV4, _DATAGRAMS)
    try:
        if not _NONBLOCK:
            sock.setblocking(False)
        # `connect` ignores the interface in fe80::1%eth0, which home routers announce.
        if is_ipv6 and "%" in server.host:
            sock.connect(socket.getaddrinfo(*server, flags=socket.AI_NUMERICHOST)[0][4])
        else:
            sock.connect(server)
    except (OSError, ValueError) as error:  # ValueError: the interface's name cannot be encoded
        sock.close()
        raise OSError(f"connect to {server}: {error}") from error
    return sock


async def _over_tcp(query: Query, server: Upstream, edns: bool) -> Reply:
    ident = int.from_bytes(os.urandom(2))
    reader, writer = await asyncio.open_connection(*server)
    try:
        message = build_upstream_query(query, ident, edns=edns)
        writer.write(U16.pack(len(message)) + message)
        while True:
            (size,) = U16.unpack(await reader.readexactly(U16.size))
            answer = await reader.readexactly(size)
            if matches(answer, query, ident):
                return parse_reply(answer, query)
    finally:
        writer.close()
