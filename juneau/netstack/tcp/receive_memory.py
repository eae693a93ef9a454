"""Accounting of received bytes that are unread or out of order: for a stack, and for each of its clients
(remote addresses).

A client may hold what the others leave of the stack's limit, up to the limit per client. Its buffers shrink
once it holds half of that. So connections that stall slow down their own client first, and others only near
the limit.

Windows that were advertised earlier can still fill a limit. So the last eighth of each limit is a reserve,
from which each connection may fill its queue only up to a small share. A stalled connection already holds
more than that share, so the reserve goes to connections that are being read.

If several stacks share a `MemoryBudget`, the stack's share of it is a further limit. Other stacks can reduce
that share at any time, so the reserve is outside it.
"""

from __future__ import annotations

from typing import Final

from juneau.netstack.tcp.memory_budget import MemoryBudget

SHARES: Final = 16
"""While memory is short, one connection's buffer may take the free memory divided by this number."""
_SMALLEST_WINDOW: Final = 4_096
"""A budget leaves each connection this much, or one that is being read would lose data in each window."""


class ReceiveMemory:
    __slots__ = ("budget", "connections", "held", "limit", "per_client", "plenty")

    def __init__(self, limit: int, per_client: int, budget: MemoryBudget) -> None:
        self.connections = 0
        self.held = 0
        self.limit = limit
        self.per_client = per_client
        self.use_budget(budget)

    def use_budget(self, budget: MemoryBudget) -> None:
        self.budget = budget
        self.plenty = min(min(self.limit, self.per_client) // 2, budget.plenty)
        """While `budget.held` is at most this, no client's buffers shrink.

        Comparing with it first saves computing a client's share.
        """

    @property
    def budget_room(self) -> int:
        return self.budget.share(self.held) - self.held


class ClientMemory:
    __slots__ = ("held", "total")

    def __init__(self, total: ReceiveMemory) -> None:
        self.total = total
        self.held = 0

    def add(self, size: int) -> None:
        total = self.total
        budget = total.budget
        total.held += size
        budget.held += size
        self.held += size

    @property
    def room(self) -> int:
        """The bytes that the client may still add without using the reserve; negative if that is in use."""
        return min(self._room_in_stack, self.total.budget_room)

    @property
    def _room_in_stack(self) -> int:
        total = self.total
        return min(total.limit * 7 // 8 - total.held, total.per_client * 7 // 8 - self.held)

    @property
    def reserve_share(self) -> int:
        """Bytes up to which one connection may fill its queue from the reserve.

        The shares shrink as they are taken, so some of the reserve is left however many connections stall.
        """
        total = self.total
        free = min(total.limit - total.held, total.per_client - self.held)
        if free <= 0:
            return 0

        shares = max(total.connections, SHARES)
        share = max(free // shares, 1)
        if total.budget.held > total.budget.plenty:
            share = min(share, max(total.budget.guaranteed // shares, _SMALLEST_WINDOW))
        return share

    def room_for(self, queued: int) -> int:
        """Return how many bytes of in-order data a connection may add, if it has `queued` unread bytes."""
        return max(self.room, self.reserve_share - queued, 0)

    @property
    def gap_room(self) -> int:
        """The number of out-of-order bytes that the client may still add; 0 or less means none.

        The last quarter of each limit is kept for in-order data.
        """
        total = self.total
        stack = total.limit * 3 // 4 - total.held
        own = total.per_client * 3 // 4 - self.held
        return min(min(stack, own), total.budget_room)

    def share(self, buffer: int) -> int:
        """Return the bytes that a receive buffer of this client may hold now: its usual size `buffer`, or
        less while memory is short.
        """
        total = self.total
        size = total.budget.buffer_size(total.held)
        room = self._room_in_stack
        if self.held > room:
            size = min(size, room // SHARES)
        if size >= buffer:
            return buffer
        return min(max(size, self.reserve_share), buffer)
