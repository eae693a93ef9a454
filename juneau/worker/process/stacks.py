"""The TCP/IP stacks of a process, one for each VPC.

A path is the handle with which a stack sends packets to one Pod's interface.
"""

from __future__ import annotations

import asyncio
import random
import secrets
from collections.abc import Callable, Collection, Iterator
from typing import Final

from juneau.base import forced_collections
from juneau.base.python_gc_tuning import ClosedConnections
from juneau.netstack.aio import AsyncStack
from juneau.netstack.aio.io_scheduler import Contention
from juneau.netstack.aio.shared_loop import SharedLoop
from juneau.netstack.limits import MIB, Limits
from juneau.netstack.stack import Stack
from juneau.netstack.tcp.memory_budget import MemoryBudget
from juneau.netstack.types import Link, Path, TxPacket
from juneau.packetplane import ReturnPath

_SECRET_BYTES: Final = 32
_LIMITS: Final = Limits(
    rcv_buffer=2 * MIB,  # two batches of the TAP: the Pod sends one while the handler reads the other
    udp_sockets=65_536,
    buffered_bytes_per_client=48 * MIB,
    tls_connections=4_096,
)
"""The limits of each stack. `udp_sockets` is high because services open one socket for each Subnet and port;
the size of the BPF map of bound ports limits them instead. One client may fill 48 of the stack's 64 MiB of
buffers, so a Pod whose connections stall leaves a quarter to others.
"""
_BUDGET_DIVISOR: Final = 4
"""The buffers of all stacks get the process's memory divided by this number."""


class Stacks:
    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        link: Callable[[], Link],
        send: Callable[[list[TxPacket]], None],
        path_to: Callable[[int, int], Path | None],
        *,
        answers_everywhere: bool = False,
        shared_loop: SharedLoop | None = None,
        memory_bytes: int = 1024 * MIB,
    ) -> None:
        """Start with no stacks: each VPC's TCP/IP stack is created at its first use.

        `link` returns the link parameters for a new stack, and `send` transmits packets. `path_to` gets a VPC
        id and an IPv4 address as an integer, and returns the handle for sending to that address, for
        connections that a stack opens.

        With `answers_everywhere`, the stacks reject (RST or ICMP) packets to addresses that no service has.
        With `shared_loop`, the code of each VPC takes turns with that of the others. `memory_bytes` is the
        memory of the process, of which the stacks' buffers share a fixed part.
        """
        self.on_new: Callable[[AsyncStack], None] = lambda stack: None
        """A callback that gets each new stack."""
        self._loop = loop
        self._shared_loop = shared_loop
        self._link = link
        self._send = send
        self._path_to = path_to
        self._answers_everywhere = answers_everywhere
        self._stacks: dict[int, AsyncStack] = {}
        self.find: Callable[[int], AsyncStack | None] = self._stacks.get
        self._closed_connections = ClosedConnections(loop)
        self._contention = Contention()
        self._budget = MemoryBudget(memory_bytes // _BUDGET_DIVISOR)

    def __iter__(self) -> Iterator[tuple[int, AsyncStack]]:
        """Yield VPC ids and stacks, sorted."""
        yield from sorted(self._stacks.items())

    def get(self, vpc_id: int) -> AsyncStack:
        """Return the VPC's stack. It is made when it is first needed."""
        stack = self._stacks.get(vpc_id)
        if stack is None:
            stack = self._new(vpc_id)
            self._stacks[vpc_id] = stack
            self.on_new(stack)
        return stack

    def keep(self, vpc_ids: Collection[int]) -> None:
        """Close the stacks of all VPCs except those with these ids."""
        for vpc_id in self._stacks.keys() - vpc_ids:
            stack = self._stacks.pop(vpc_id)
            stack.close()
            stack.stack.tcp.use_budget(MemoryBudget())  # its services may keep unread data for a while
            forced_collections.request()

    def path_removed(self, path: ReturnPath) -> None:
        """Abort the connections of a Pod whose interface is deleted: another Pod may get its address."""
        stack = self._stacks.get(path.vpc_id)
        if stack is not None:
            stack.remove_path(path)

    def close(self) -> None:
        """Close all stacks, which resets their connections."""
        self.keep(())
        self._closed_connections.stop()

    def _new(self, vpc_id: int) -> AsyncStack:
        """Create the TCP/IP stack of a VPC, with its asyncio wrapper."""
        stack = Stack(
            link=self._link(),
            limits=_LIMITS,
            rng=random.SystemRandom(),
            secret=secrets.token_bytes(_SECRET_BYTES),
        )
        stack.answers_everywhere = self._answers_everywhere
        stack.tcp.use_budget(self._budget)

        async_stack = AsyncStack(
            stack,
            self._send,
            loop=self._loop,
            name=f"vpc {vpc_id}",
            route=lambda ip: self._path_to(vpc_id, ip),
            on_closed=self._closed_connections.add,
        )
        # All stacks of this process compete for one event loop, so their schedulers share this state.
        async_stack.scheduler.contention = self._contention
        if self._shared_loop is not None:
            async_stack.scheduler.use_account(self._shared_loop.new_account())
        return async_stack
