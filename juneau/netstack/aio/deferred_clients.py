"""Lets clients wait for a server that is still starting, instead of refusing them."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from juneau.netstack.datagram_output import Flow
from juneau.netstack.tcp.pending_syn import PendingSyn, PendingSyns
from juneau.netstack.types import Micros, Path
from juneau.netstack.udp import UDP_OVERHEAD

if TYPE_CHECKING:
    from juneau.netstack.aio.driver import Driver

MAX_SYNS: Final = 256
"""Further SYNs are dropped, and their clients retransmit them."""
MAX_DATAGRAM_BYTES: Final = 256 << 10
_MAX_DATAGRAM_AGE: Final[Micros] = 30_000_000  # no UDP client waits longer
_POLL_S: Final = 0.05
_UDP_HEADER: Final = struct.Struct("!HHHH")


def defer_clients(driver: Driver, is_starting: Callable[[int], bool]) -> None:
    """Keep the SYNs and datagrams for closed ports while `is_starting` holds for their destination address,
    and then process them as if they had just arrived. Do nothing on a stack that has a forwarder.
    """
    stack = driver.stack
    installed = stack._udp.forwarder
    if isinstance(installed, _DeferredClients):
        installed.is_starting = is_starting
    elif installed is None and stack.tcp.forwarder is None:
        deferred = _DeferredClients(driver, is_starting)
        stack.tcp.forwarder = PendingSyns(stack.tcp, deferred.on_syn, MAX_SYNS)
        stack._udp.forwarder = deferred


class _DeferredClients:
    def __init__(self, driver: Driver, is_starting: Callable[[int], bool]) -> None:
        self.is_starting = is_starting
        self._driver = driver
        self._syns: dict[int, list[PendingSyn]] = {}
        self._datagrams: dict[int, list[tuple[Flow, bytes, Micros]]] = {}
        """Like `_syns`, by destination address."""
        self._datagram_bytes = 0
        self._poll: asyncio.TimerHandle | None = None

    def on_syn(self, syn: PendingSyn) -> None:
        if self.is_starting(syn.flow.local_ip):
            self._syns.setdefault(syn.flow.local_ip, []).append(syn)
            self._poll_soon()
            return

        syn.forget()
        syn.finish()
        syn.treat_as_closed_port()

    def __call__(self, flow: Flow, payload: bytes) -> bool:
        """Take a datagram, or return False if its port counts as closed."""
        local_ip = flow[1]
        if not self.is_starting(local_ip):
            return False

        size = len(payload) + UDP_OVERHEAD
        if self._datagram_bytes + size > MAX_DATAGRAM_BYTES:
            self._driver.stack.counters.drop("udp.closed_port")
        else:
            self._datagram_bytes += size
            self._datagrams.setdefault(local_ip, []).append((flow, payload, self._driver.clock()))
            self._poll_soon()
        return True

    def _poll_soon(self) -> None:
        if self._poll is None:
            self._poll = self._driver.loop.call_later(_POLL_S, self._release)

    def _release(self) -> None:
        self._poll = None
        for ip in sorted({*self._syns, *self._datagrams}):
            if self.is_starting(ip):
                self._poll_soon()
                continue
            for syn in self._syns.pop(ip, ()):
                self._release_syn(syn)
            for datagram in self._datagrams.pop(ip, ()):
                self._release_datagram(*datagram)
            self._driver.wake()

    def _release_syn(self, syn: PendingSyn) -> None:
        is_pending = syn.forget()
        syn.finish()
        if is_pending and self._still_exist(syn.flow.local_ip, syn.segment.path):
            syn.deliver(self._driver.clock())

    def _release_datagram(self, flow: Flow, payload: bytes, arrived: Micros) -> None:
        path, local_ip, remote_ip, local_port, remote_port = flow
        stack = self._driver.stack
        now = self._driver.clock()
        self._datagram_bytes -= len(payload) + UDP_OVERHEAD
        if now - arrived > _MAX_DATAGRAM_AGE or not self._still_exist(local_ip, path):
            stack.counters.drop("udp.closed_port")
            return

        header = _UDP_HEADER.pack(remote_port, local_port, _UDP_HEADER.size + len(payload), 0xFFFF)
        stack._udp.receive(remote_ip, local_ip, memoryview(header + payload), path, now, csum_ok=True)

    def _still_exist(self, local_ip: int, path: Path) -> bool:
        """Return whether both ends are still there. Another client may have the address of a deleted one."""
        return local_ip in self._driver.stack.addresses and getattr(path, "alive", True)
