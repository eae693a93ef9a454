"""One thread holds the sockets of all Pods and machines, so a probe costs no process."""

import os
import select
import socket
import struct
from contextlib import contextmanager, suppress
from itertools import cycle

from juneau.linux import namespaces
from juneau.linux.libc import libc

IP_PKTINFO = 8
_TCP_RTO_MAX_MS = 44
_OWN_NETNS = "/proc/thread-self/ns/net"
_CLIENT_PORTS = cycle(range(33_000, 60_000))
"""Used in turn, so that a new flow finds no conntrack entry of an old one."""


class Sockets:
    def __init__(self):
        self.netns = {}
        """A descriptor of the network namespace of each place."""
        self._home = os.open(_OWN_NETNS, os.O_RDONLY)
        self._poll = select.epoll()
        self._watched = {}
        self._links = {}

    def add_place(self, place, path=None):
        """Without `path`, the place gets a new namespace."""
        if path:
            self.netns[place] = os.open(path, os.O_RDONLY)
            return
        with self._returning_home():
            namespaces.unshare(namespaces.CLONE_NEWNET)
            self.netns[place] = os.open(_OWN_NETNS, os.O_RDONLY)

    def close_sockets_of(self, place):
        for sock, own_place, _ in list(self._watched.values()):
            if own_place == place:
                self.close(sock)

    def remove_place(self, place):
        self.close_sockets_of(place)
        if place in self._links:
            self._links.pop(place).close()
        os.close(self.netns.pop(place))

    def close_all(self):
        for place in list(self.netns):
            self.remove_place(place)
        self._poll.close()
        os.close(self._home)

    @contextmanager
    def inside(self, place):
        with self._returning_home():
            namespaces.set_netns(f"/proc/self/fd/{self.netns[place]}")
            yield

    @contextmanager
    def _returning_home(self):
        try:
            yield
        finally:
            namespaces.set_netns(f"/proc/self/fd/{self._home}")

    def open(self, place, protocol, on_readable, port=None, uid=0):
        kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
        with self.inside(place), _creating_as(uid):
            sock = socket.socket(type=kind | socket.SOCK_NONBLOCK)

        if protocol == "udp":
            sock.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)
        else:
            # Closing sends a reset, so nothing is retransmitted into a later configuration.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 600_000)
            with suppress(OSError):  # before Linux 6.15, a connection just recovers later
                sock.setsockopt(socket.IPPROTO_TCP, _TCP_RTO_MAX_MS, 1_000)

        if port:
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)  # to reply from the site's addresses
            sock.bind(("", port))
        else:
            with suppress(OSError):  # an open flow still has it, so the kernel chooses
                sock.bind(("", next(_CLIENT_PORTS)))
        self.watch(sock, place, on_readable)
        return sock

    def link_of(self, place):
        """Return a packet socket for sending. It stays open, because closing one takes milliseconds."""
        if place not in self._links:
            with self.inside(place):
                self._links[place] = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
        return self._links[place]

    def dial(self, probe, request, on_readable, uid=0):
        """Return a client's socket, which sends `request` once it is connected."""

        def on_connected(sock):
            self._watched[sock.fileno()] = sock, probe.sender, on_readable
            self._poll.modify(sock, select.EPOLLIN)
            sock.send(request)

        sock = self.open(probe.sender, probe.protocol, on_connected, uid=uid)
        sock.connect_ex((probe.address, probe.port))
        self._poll.modify(sock, select.EPOLLOUT)
        return sock

    def watch(self, sock, place, on_readable):
        self._watched[sock.fileno()] = sock, place, on_readable
        self._poll.register(sock, select.EPOLLIN)

    def close(self, sock):
        if self._watched.pop(sock.fileno(), None):
            self._poll.unregister(sock)
        sock.close()

    def run_until_quiet(self, quiet_s=0):
        while events := self._poll.poll(quiet_s):
            for fd, _ in events:
                if fd in self._watched:
                    sock, _, handle = self._watched[fd]
                    with suppress(OSError):  # most probes are meant to fail
                        handle(sock)


@contextmanager
def _creating_as(uid):
    """Routing rules and nftables see the file system uid of the thread that has created a socket."""
    libc.setfsuid(uid)
    try:
        yield
    finally:
        libc.setfsuid(0)
