"""The system calls of a UDP socket, with the results and errors of Linux, on a socket of our stack."""

from __future__ import annotations

import errno
import socket
from collections import deque
from select import POLLERR, POLLWRBAND

from juneau.netstack.aio.errors import os_error
from juneau.netstack.types import Endpoint, Misuse, Refused, TxPacket
from juneau.netstack.udp import UDP_OVERHEAD, Datagram, UdpSocket
from juneau.netstack.wire.icmp import CODE_PORT, UNREACHABLE, IcmpErrorKind
from juneau.netstack.wire.udp import MAX_PAYLOAD
from juneau.testing import packets
from juneau.testing.network.errors import unsupported
from juneau.testing.network.hosts.host import Boot
from juneau.testing.network.hosts.ports import overlap, release_port
from juneau.testing.network.kernel import socket_options
from juneau.testing.network.kernel.base_socket import (
    DONTWAIT,
    ERRQUEUE,
    IN,
    INADDR_BROADCAST,
    MORE,
    OOB,
    OUT,
    PEEK,
    TRUNC,
    Received,
    SocketFile,
    is_multicast_or_broadcast,
)

_QUOTED = 28
"""Bytes of a datagram in an ICMP error: the headers of IPv4 and UDP."""


class UdpSocketFile(SocketFile):
    kind, protocol = socket.SOCK_DGRAM, socket.IPPROTO_UDP

    def __init__(self, boot: Boot) -> None:
        super().__init__(boot)
        self._udp: UdpSocket | None = None
        self._queue: deque[Datagram] = deque()
        self._queued_bytes = 0

    def events(self) -> int:
        ready = IN * bool(self._queue) | POLLERR * bool(self.error)
        return ready | OUT | POLLWRBAND | self._shut_events(self._read_shut)

    def unread(self) -> int:
        return len(self._queue[0].payload) if self._queue else 0

    # Events of the stack

    def on_datagrams(self) -> None:
        while self._udp is not None and (datagram := self._udp.receive()) is not None:
            if self.remote not in (None, datagram.remote) or self.local.ip not in (0, datagram.local.ip):
                self._send_port_unreachable(datagram)
            elif self._queued_bytes + _charge(datagram) > self.boot.aio.stack.limits.udp_socket_bytes:
                self.boot.aio.stack.counters.drop("udp.socket_full")
            else:
                self._queue.append(datagram)
                self._queued_bytes += _charge(datagram)
        self.changed()

    def _send_port_unreachable(self, datagram: Datagram) -> None:
        """A connected socket is a closed port for all but its peer."""
        here, there = datagram.local, datagram.remote
        sent = packets.udp(
            bytes(datagram.payload), src=there.ip, dst=here.ip, sport=there.port, dport=here.port
        )
        error = packets.icmp(sent[:_QUOTED], src=here.ip, dst=there.ip, type=UNREACHABLE, code=CODE_PORT)
        self.boot.send([TxPacket(datagram.path, error)])

    def on_error(self, remote: Endpoint, kind: IcmpErrorKind) -> None:
        """Only a connected socket learns of ICMP errors."""
        if remote == self.remote and kind is IcmpErrorKind.PORT:
            self.error = errno.ECONNREFUSED
            self.changed()

    # System calls

    def bind(self, local: Endpoint) -> None:
        self._check_local(local)
        if self._udp is not None:
            raise os_error(errno.EINVAL, "bind: the socket is already bound")
        bound = self.boot.ports.datagrams
        if any(overlap(local, other.local) for other in bound.get(local.port, ())):
            error = os_error(errno.EADDRINUSE, f"bind {local}")
            if self.reuses:
                error.add_note(unsupported("two UDP sockets on one port", "let threads share one socket"))
            raise error
        try:
            self._udp = self.boot.aio.stack.udp_bind(local, user=self)
        except (Misuse, Refused) as exc:
            raise os_error(errno.EADDRINUSE, f"bind {local}: {exc}") from exc
        self.local = self._udp.local
        bound.setdefault(self.local.port, []).append(self)

    def _bound(self) -> UdpSocket:
        if self._udp is None:
            self.bind(self.local)
        assert self._udp is not None
        return self._udp

    def connect(self, remote: Endpoint) -> None:
        self._bound()
        self.remote = remote = self._unicast(remote)
        self.local = Endpoint(self.local.ip or self.boot.source(remote.ip), self.local.port)

    def _unicast(self, remote: Endpoint) -> Endpoint:
        if remote.ip == INADDR_BROADCAST and not self.options.number(socket_options.BROADCAST):
            raise os_error(errno.EACCES)
        if is_multicast_or_broadcast(remote.ip):
            raise OSError(errno.ENETUNREACH, unsupported("broadcast and multicast", "send to each host"))
        return self._target(remote)

    def peer(self) -> Endpoint:
        if not super().peer().port:
            raise os_error(errno.ENOTCONN)
        return super().peer()

    def receive(self, size: int, flags: int) -> Received:
        deadline = self._deadline(flags, socket_options.RCVTIMEO)
        waits = self.blocking and not flags & DONTWAIT
        if flags & ERRQUEUE or not self.wait(
            lambda: self.error or self._queue or (waits and self._read_shut), deadline, "recv"
        ):
            raise os_error(errno.EAGAIN)
        self._raise_error()
        if not self._queue:
            return Received(b"", 0)
        datagram = self._queue[0]
        if not flags & PEEK:
            self._queued_bytes -= _charge(self._queue.popleft())
        data, whole = bytes(datagram.payload[:size]), len(datagram.payload)
        return Received(data, whole if flags & TRUNC else len(data), datagram.remote, TRUNC * (whole > size))

    def send(self, data: memoryview, flags: int, to: Endpoint | None = None) -> int:
        udp = self._bound()
        if len(data) > 0xFFFF:
            raise os_error(errno.EMSGSIZE)
        if flags & OOB:
            raise os_error(errno.EOPNOTSUPP)
        if flags & MORE:
            raise OSError(errno.EOPNOTSUPP, unsupported("MSG_MORE for UDP", "join the parts, or use sendmsg"))
        remote = to or self.remote
        if remote is None:
            raise os_error(errno.EDESTADDRREQ)
        if not remote.port:
            raise os_error(errno.EINVAL)
        remote = self._unicast(remote)
        if len(data) > MAX_PAYLOAD:
            raise os_error(errno.EMSGSIZE)
        self._raise_error()
        if self._write_shut:
            raise os_error(errno.EPIPE)
        route = self.boot.aio.route
        path = None if route is None else route(remote.ip)
        udp.send(bytes(data), remote, path, local_ip=self.local.ip or self.boot.source(remote.ip))
        self.boot.settle_kernel()
        return len(data)

    def shutdown(self, how: int) -> None:
        self._shut(how)
        if self.remote is None:
            raise os_error(errno.ENOTCONN)

    def release(self) -> None:
        self.refresh()
        if self._udp is not None:
            self._udp.user = None
            self._udp.close()
            self._udp = None
            release_port(self.boot.ports.datagrams, self)


def _charge(datagram: Datagram) -> int:
    return len(datagram.payload) + UDP_OVERHEAD
