"""The built-in services' return paths to Pods, each with the packet socket that the daemon has opened."""

from __future__ import annotations

import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from juneau.node.workers.pod_identities import PodIdentities
from juneau.packetplane import Nic, ReturnPath


class PodSockets:
    def __init__(self, paths: dict[int, ReturnPath], on_removed: Callable[[ReturnPath], None]) -> None:
        """`paths`: the dispatcher's."""
        self.identities = PodIdentities(paths.get)
        self._paths, self._on_removed = paths, on_removed
        self._sockets: dict[int, socket.socket] = {}
        self._unconfirmed: set[int] = set()
        self._closing = ThreadPoolExecutor(1)
        """Closing a packet socket waits for an RCU grace period: 10 to 30 ms."""

    def socket_of(self, ifindex: int) -> socket.socket:
        """The caller closes it."""
        return self._sockets[ifindex].dup()

    def put(self, nic: Nic, link: socket.socket) -> None:
        """An unchanged interface keeps its path, because connections refer to it."""
        self._unconfirmed.discard(nic.ifindex)
        if (old := self._paths.get(nic.ifindex)) is not None and old.nic == nic:
            self._closing.submit(link.close)
            return
        self.remove(nic.ifindex)
        link.setblocking(False)
        self._paths[nic.ifindex], self._sockets[nic.ifindex] = ReturnPath(nic), link
        self.identities.copy_to_path(nic.ifindex)

    def remove(self, ifindex: int) -> None:
        if (path := self._paths.pop(ifindex, None)) is not None:
            self._on_removed(path)
            self._closing.submit(self._sockets.pop(ifindex).close)

    def expect_all(self) -> None:
        """A new daemon sends all paths again."""
        self._unconfirmed = set(self._paths)

    def prune(self) -> None:
        """Remove the paths that it has not sent."""
        while self._unconfirmed:
            self.remove(ifindex := self._unconfirmed.pop())
            self.identities.set(ifindex, None)
