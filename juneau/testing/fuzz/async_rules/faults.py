"""The faults between the server of a `NetworkMachine` and its clients, or its upstream servers.

A fault is first planned, and then lasts for the user's next rule. So a shrunk example shows the fault
directly before the rule that it breaks, and faults cannot pile up until a correct client times out.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import Iterator
from typing import Any, Final

from juneau.netstack.tcp import TcpConnection, output, transitions
from juneau.netstack.types import SECOND, CloseReason, format_ip
from juneau.testing.fuzz.async_rules.excuses import Excuses
from juneau.testing.fuzz.async_rules.interruptions import Interruptions
from juneau.testing.fuzz.async_rules.upstream import UpstreamPackets
from juneau.testing.fuzz.machine_run import LOSS_S
from juneau.testing.fuzz.run import FLIGHT_S
from juneau.testing.fuzz.target import Testbed
from juneau.testing.network import Delay, Host, Partition, Split
from juneau.testing.network.faults import LinkFault
from juneau.testing.services import ServiceNetwork

OUTAGE_S: Final = 61.0
"""The most virtual seconds that an outage lasts. That is longer than the timeouts of most clients."""
_MOST_PIECES: Final = 256
"""The most pieces into which one packet is split. A large reply would take many real seconds byte by byte."""
_SETTLE_S: Final = 2 * OUTAGE_S
"""The most virtual seconds to wait for retransmissions after a rule. TCP doubles its wait at each loss."""


class Faults:
    def __init__(self, bed: Testbed, clients: list[Host]) -> None:
        """`clients` are the hosts on which rules run."""
        self._bed = bed
        self._net = bed.net
        self._clients = clients
        self._planned: dict[tuple[type[LinkFault], bool], tuple[LinkFault, float | None]] = {}
        """The faults for the next rule, by their class and by whether they are upstream. Each has the most
        seconds that it lasts, or None.
        """
        self._active: list[LinkFault] = []
        self._packets_until_reset = 0
        self._is_counting = False
        self._delayed_until = 0.0
        """The virtual time by which the last delayed packet has arrived."""
        self._observed: set[Host] = set()
        self.excuses = Excuses(self._connections)
        self.upstream = UpstreamPackets(self._net, self._servers, self.excuses)
        self.interruptions = Interruptions(self._net, self.excuses, self.upstream)
        self._net.wire.most_pieces = _MOST_PIECES

    def _servers(self) -> list[Host]:
        if isinstance(self._net, ServiceNetwork):
            return list(self._net.nodes.values())
        return [self._bed.relay or self._bed.host]

    def upstream_hosts(self) -> list[Host]:
        """Return the other hosts on which a program listens. A Pod counts as a client, even if it listens."""
        others = [host for host in self._net.hosts.values() if host.up and not host.vpc]
        return [
            host for host in others if host not in (*self._servers(), self._clients[0]) and _listens(host)
        ]

    def add_client(self, host: Host) -> None:
        """Let the faults that are planned from now on also apply to `host`, unless the server runs there."""
        if host not in self._clients and host not in self._servers():
            self._clients.append(host)

    def plan_split(self, size: int, upstream: bool) -> None:
        self._plan(Split, "request", upstream, None, size=size)

    def plan_delay(self, ms: int, upstream: bool) -> None:
        self._plan(Delay, "request", upstream, None, ms=ms)

    def plan_loss(self, direction: str, upstream: bool) -> None:
        if upstream:
            self.upstream.plan_loss(*self._sides(direction, upstream))
        else:
            self._plan(Partition, direction, upstream, LOSS_S, one_way=True)

    def plan_outage(self, direction: str, upstream: bool) -> None:
        self._plan(Partition, direction, upstream, OUTAGE_S, one_way=True)

    def _plan(
        self, kind: type[LinkFault], direction: str, upstream: bool, seconds: float | None, **fields: Any
    ) -> None:
        sources, targets = self._sides(direction, upstream)
        if sources and targets:  # a shrunk example may lack the rule that has started an upstream server
            self._planned[kind, upstream] = kind(sources, targets, at=0, **fields), seconds

    def _sides(self, direction: str, upstream: bool) -> tuple[list[Host], list[Host]]:
        """Return the hosts that send a "request" or a "reply", and those that receive it."""
        callers = self._servers() if upstream else self._clients
        called = self.upstream_hosts() if upstream else self._servers()
        return (callers, called) if direction == "request" else (called, callers)

    def plan_reset(self, after_packets: int) -> None:
        self._packets_until_reset = after_packets
        for host in self._clients:
            if host.up and host not in self._observed:
                self._observed.add(host)
                host.aio.observe(self._count_packet)

    @contextlib.contextmanager
    def during_rule(self) -> Iterator[bool]:
        """Apply the planned faults during the block. Yield whether one of them may hold up packets."""
        planned, self._planned = self._planned, {}
        with contextlib.ExitStack() as undo:
            for (_, upstream), (fault, seconds) in planned.items():
                self._active.append(fault)
                self._net._change(fault, True)
                end = functools.partial(self._end, fault)
                undo.callback(end)
                if seconds is not None:
                    undo.callback(self._net.clock.call_later(round(seconds * SECOND), end).cancel)
                if seconds == OUTAGE_S:
                    self.excuses.on_outage()
                    if upstream:
                        self.excuses.on_upstream_failure()
            hits_upstream_packets = undo.enter_context(self.upstream.during_rule())

            self._is_counting = True
            try:
                yield bool(planned) or hits_upstream_packets
            finally:
                self._is_counting = False
                self._packets_until_reset = 0

    def on_opened(self, host: Host, connection: TcpConnection) -> None:
        if host in self._clients and connection in self._connections_to_server(host):
            self.excuses.on_opened(connection)

    def _connections(self) -> list[TcpConnection]:
        return [each for host in self._clients if host.up for each in self._connections_to_server(host)]

    def _end(self, fault: LinkFault) -> None:
        if fault in self._active:
            self._active.remove(fault)
            self._net._change(fault, False)
            if isinstance(fault, Delay):
                self._delayed_until = max(self._delayed_until, self._net.now + fault.seconds)

    def _count_packet(self, *_: object) -> None:
        if self._is_counting and self._packets_until_reset:
            self._packets_until_reset -= 1
            if not self._packets_until_reset:
                self._net.clock.call_later(1, self.reset_connections)  # the stack is busy with the packet

    def reset_connections(self) -> None:
        """Reset both ends of each connection between a client and the server, as a load balancer does."""
        now = self._net.clock.now
        for host in self._clients:
            if not host.up:
                continue
            for connection in self._connections_to_server(host):
                self.excuses.on_reset(connection)
                output.send_reset(connection, now)
                transitions.finish(connection, CloseReason.RESET)
            host.boot.settle_kernel()

    def _connections_to_server(self, host: Host) -> list[TcpConnection]:
        connections = list(host.aio.stack.tcp.connections())
        own_ends = {each.local for each in connections}
        found = []
        for connection in connections:
            if connection.remote in own_ends:
                continue  # it is within the client's host, which shares 127.0.0.1 with the server
            is_to_service = format_ip(connection.remote.ip) == self._bed.address_for(host)
            if is_to_service or connection.remote.ip in self._bed.host.ips:
                found.append(connection)
        return found

    async def wait_for_delivery(self) -> None:
        """Wait until all that was sent has arrived. Otherwise the next rule's request could overtake it on
        another connection, which no model expects.
        """
        await asyncio.sleep(self._delayed_until - self._net.now)  # nothing acknowledges a datagram

        hosts = *self._clients, self._bed.relay or self._bed.host, *self.upstream_hosts()
        stacks = [host.aio for host in hosts if host.up]
        stacks += self._bed.stacks_of_vpcs().values()
        deadline = self._net.now + _SETTLE_S
        delay_s = FLIGHT_S
        while self._net.now < deadline:
            if not any(each.snd.flight for aio in stacks for each in aio.stack.tcp.connections()):
                return
            await asyncio.sleep(delay_s)
            delay_s *= 1.5


def _listens(host: Host) -> bool:
    stack = host.aio.stack
    return bool([*stack.tcp.listeners(), *stack.udp_sockets()])
