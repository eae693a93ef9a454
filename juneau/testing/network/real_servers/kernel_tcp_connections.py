"""The kernel's TCP connections to a real server, and the wait in real time until that server is idle.

All of this runs outside the simulation: `socket` and `time` are the real ones.
"""

from __future__ import annotations

import os
import socket
import struct
import time
from collections.abc import Sequence
from typing import Final

from juneau.netstack.types import Misuse
from juneau.sockets.patches import Socket
from juneau.testing.network.real_servers import idle_detection
from juneau.testing.network.real_servers.idle_detection import ProcessTree
from juneau.testing.network.real_servers.sock_diag import (
    ESTABLISHED,
    FIN_WAIT2,
    SYN_RECV,
    Address,
    SockDiag,
    SocketState,
)

MAX_REPLY_BYTES: Final = 128 << 20
"""The most bytes that are buffered from a server on one connection while it is not idle yet. More raise
RealServerError.
"""
_CHUNK: Final = 256 << 10
_MIN_PAUSE_S: Final = 50e-6
_MAX_PAUSE_S: Final = 2e-3
_HANDSHAKE_S: Final = 0.2
"""The real seconds after which a handshake without data counts as complete although the server's socket is in
SYN_RECV. With TCP_DEFER_ACCEPT, it stays there until data arrives.
"""
_USE_QUIET: Final = "pass quiet_ms= to wait for silence instead"


class RealTime:
    """The real clock and sleep. A class keeps them, because freezegun also patches the globals of modules."""

    monotonic = staticmethod(time.monotonic)
    sleep = staticmethod(time.sleep)


class RealServerError(RuntimeError):
    """A real server has not become idle within its timeout, has sent a reply of more than 128 MiB, or a
    connect to it has failed other than by a refusal or reset. This ends the run.
    """


class UpstreamConnection:
    """One connection to the server. Both directions are buffered without backpressure."""

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        self.local: Address = sock.getsockname()[:2]
        self.to_server = bytearray()
        self.from_server = bytearray()
        self.server_has_closed = self.is_reset = False
        self._sent = 0
        self._must_send_fin = self._has_sent_fin = False
        self._opened = RealTime.monotonic()
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # `close` sends a RST

    def shutdown(self) -> None:
        """Send a FIN once all data in `to_server` is sent."""
        self._must_send_fin = True

    def reset(self) -> None:
        self.is_reset = True
        self.socket.close()

    def transfer(self) -> bool:
        """Do one read from the socket into `from_server`, or if nothing has arrived, one send of `to_server`
        or of the pending FIN. Return whether anything has changed.

        It never blocks. A socket error resets the connection, and counts as a change.
        """
        if self.is_reset:
            return False
        try:
            return self._receive() or self._send()
        except OSError:
            self.reset()
            return True

    def _receive(self) -> bool:
        if self.server_has_closed:
            error = self.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if error:
                raise OSError(error, os.strerror(error))
            return False
        try:
            data = self.socket.recv(_CHUNK)
        except BlockingIOError:
            return False
        self.from_server += data
        self.server_has_closed = not data
        if hasattr(socket, "TCP_QUICKACK"):  # `is_in_flight` waits for this ACK
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
        return True

    def _send(self) -> bool:
        if self.to_server:
            try:
                count = self.socket.send(self.to_server[:_CHUNK])
            except BlockingIOError:
                return False
            del self.to_server[:count]
            self._sent += count
            return True
        if self._must_send_fin and not self._has_sent_fin:
            self._has_sent_fin = True
            self.socket.shutdown(socket.SHUT_WR)
            return True
        return False

    def is_in_flight(self, peer: SocketState | None) -> bool:
        """Return whether a segment has yet to reach this socket, or the server's socket `peer`.

        Loopback usually delivers within `send`, but a busy kernel defers that to ksoftirqd.
        """
        if peer is not None and peer.state == SYN_RECV:
            return self._sent > 0 or RealTime.monotonic() - self._opened < _HANDSHAKE_S
        if peer is None or peer.received is None:
            return not (self.is_reset or self.server_has_closed)
        if self.is_reset or peer.unacknowledged:
            return True
        if peer.unread:  # an idle server with unread data does not read, and its window may be closed
            return False
        lacks_fin = self._must_send_fin and peer.state in (ESTABLISHED, FIN_WAIT2)
        return lacks_fin or peer.received < self._sent + len(self.to_server)


class Upstream:
    """A real server and the kernel's connections to it. It opens them, and waits until the server is idle."""

    def __init__(
        self, what: str, address: Address, *, pids: Sequence[int], quiet_ms: float | None, timeout_s: float
    ) -> None:
        """Find the processes that listen at `address`, and raise Misuse if they cannot be observed. With
        `quiet_ms`, none is looked for. `what` names the server in error messages.
        """
        self._what = what
        self._address = address
        self._pids = pids
        self._quiet_ms = quiet_ms
        self._timeout_s = timeout_s
        self._connections: list[UpstreamConnection] = []
        self._diag: SockDiag | None = None
        self._tree: ProcessTree | None = None
        self._listener_inode = 0
        if quiet_ms is not None:
            return
        try:
            self._diag = SockDiag()
            if not self._find_processes():
                raise Misuse(
                    f"{what}: nothing listens there (start the server first; for DNAT, {_USE_QUIET})"
                )
        except OSError as error:
            self.close()
            raise Misuse(f"{what}: needs Linux's /proc and sock_diag: {error} ({_USE_QUIET})") from error
        except Misuse:
            self.close()
            raise

    def _find_processes(self) -> bool:
        """Return whether the server listens, and if its listening socket is new, as after a restart, find its
        processes. With `quiet_ms`, nothing is observed, and the result is False.
        """
        listener = None if self._diag is None else self._diag.listener(self._address)
        if listener is None or listener.inode == self._listener_inode:
            return listener is not None
        owners = idle_detection.owners(listener.inode, listener.uid)
        other_owners = owners - {os.getpid()}
        tree = ProcessTree([*(other_owners or owners), *self._pids])
        hint = f"pass the server's pids=, or {_USE_QUIET}"
        if os.getpid() in tree.pids:
            raise Misuse(f"{self._what}: the server is in the test's process (run it on a simulated host)")
        missing = set(self._pids) - tree.pids
        if missing and not self._listener_inode:
            raise Misuse(f"{self._what}: there is no process {min(missing)}")
        if not tree.pids:
            raise Misuse(f"{self._what}: the process that listens there is not visible in /proc ({hint})")
        if not self._pids:
            forwarders = idle_detection.FORWARDERS & {idle_detection.name_of(pid) for pid in owners}
            if forwarders:
                raise Misuse(f"{self._what}: {min(forwarders)} only forwards this port ({hint})")
        self._tree = tree
        self._listener_inode = listener.inode
        return True

    def connect(self) -> UpstreamConnection | None:
        """Return a new connection; None if the server refuses it."""
        self._find_processes()
        try:
            connection = UpstreamConnection(self._connect_socket())
        except ConnectionError:
            return None
        except OSError as error:
            raise RealServerError(f"{self._what}: connect: {error}") from error
        self._connections.append(connection)
        return connection

    def _connect_socket(self) -> Socket:
        """Connect without `socket.create_connection`, which would use a mock that is meant for the hosts."""
        sock = Socket(socket.AF_INET6 if ":" in self._address[0] else socket.AF_INET)
        try:
            sock.settimeout(self._timeout_s)
            sock.connect(self._address)
        except BaseException:
            sock.close()
            raise
        return sock

    def close(self) -> None:
        for connection in self._connections:
            connection.reset()
        if self._diag is not None:
            self._diag.close()

    def wait_until_idle(self) -> None:
        """Transfer data until the server has nothing left to do. Raise RealServerError after the timeout."""
        start = active = RealTime.monotonic()
        pause = _MIN_PAUSE_S
        while True:
            if self._transfer():
                active = RealTime.monotonic()
                pause = _MIN_PAUSE_S
            elif self._is_idle(active):
                break
            else:
                RealTime.sleep(pause)
                pause = min(2 * pause, _MAX_PAUSE_S)
            if RealTime.monotonic() - start > self._timeout_s:
                raise RealServerError(
                    f"{self._what}: not idle after {self._timeout_s:g} real seconds: {self._activity()}"
                    f" (raise timeout_s for a long request; if it has other work, {_USE_QUIET})"
                )
        self._connections = [each for each in self._connections if not each.is_reset]

    def _transfer(self) -> bool:
        changed = False
        for connection in self._connections:
            changed |= connection.transfer()
            if len(connection.from_server) > MAX_REPLY_BYTES:
                raise RealServerError(f"{self._what}: a reply has more than {MAX_REPLY_BYTES >> 20} MiB")
        return changed

    def _is_idle(self, last_transfer: float) -> bool:
        """Return whether the server is idle: none of its threads has run while nothing was in flight.

        If its processes are not observed, return whether it has been silent for `quiet_ms`.
        """
        tree = self._tree
        diag = self._diag
        if tree is None or diag is None:
            is_quiet = RealTime.monotonic() - last_transfer >= (self._quiet_ms or 0) / 1000
            return is_quiet and not self._transfer()
        before = tree.threads()
        if not all(thread.is_asleep for thread in before):
            return False
        if any(each.is_in_flight(diag.connection(self._address, each.local)) for each in self._connections):
            return False
        if self._transfer():
            return False
        tree.refresh()
        return tree.threads() == before

    def _activity(self) -> str:
        threads = [] if self._tree is None else self._tree.threads()
        busy = [f"{t.name} ({t.tid}) is in state {t.state}" for t in threads if not t.is_asleep]
        return ", ".join(busy) or "data is still in flight"
