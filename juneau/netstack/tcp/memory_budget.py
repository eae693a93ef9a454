"""One limit for the TCP buffers of all stacks of a process.

A peer that stops reading keeps its buffers full for as long as it likes, and only a reset takes memory back.
So a stack gets its *share* before memory is short: half of what the other stacks leave free in one half of
the budget. A further quarter is divided evenly, so that each stack has a share however much the others hold.

Buffers shrink while a stack fills the first quarter of its share, and a stack whose share is full refuses new
connections. Its open connections go on, and may use the rest of the budget. `send_quota` resets one of them
only when the whole budget is used up.

A new connection holds nothing until it stalls, so the share cannot refuse thousands that come at once. So the
number of connections grows in one second by no more than the free budget could hold. The clients of further
ones repeat their SYN, and by then it is known whether the earlier ones stall.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from juneau.netstack.types import SECOND, Micros

if TYPE_CHECKING:
    from juneau.netstack.tcp.shared_state import TcpContext

_UNLIMITED: Final = 1 << 60
_MIN_STACKS: Final = 16
"""The guaranteed shares are computed for at least this many stacks, because further ones may come."""
_STALLED_BYTES: Final = 256 * 1024
"""About what a stalled connection holds once its buffers have shrunk."""


class MemoryBudget:
    __slots__ = ("_connections_before", "_second_ends_at", "growth", "held", "limit", "plenty", "stacks")

    def __init__(self, limit: int = _UNLIMITED) -> None:
        self.limit = limit
        self.held = 0
        """The sum of `TcpContext.held_bytes` of all stacks."""
        self.plenty = limit // 32
        """While `held` is at most this, no buffer shrinks. Comparing with it saves computing a share."""
        self.stacks: list[TcpContext] = []

        self._second_ends_at: Micros = 0
        self._connections_before: dict[TcpContext, int] = {}  # of each stack, when this second began
        self.growth = 0  # the connections that have opened in this second, minus those that have ended

    def admits_connection(self, stack: TcpContext, now: Micros) -> bool:
        if self.limit == _UNLIMITED:
            return True
        if now >= self._second_ends_at:
            self._begin_second(now)

        # Even a full budget must let quiet stacks open pools of connections, most of which never stall.
        if self.growth * _STALLED_BYTES < max(self.limit - self.held, self.limit // 4):
            return True

        own_growth = stack.connection_count - self._connections_before.get(stack, 0)
        return own_growth * _STALLED_BYTES < self.guaranteed

    def _begin_second(self, now: Micros) -> None:
        """Connections still count as new if their application has not come to them yet."""
        self._second_ends_at = now + SECOND
        self._connections_before = {}
        self.growth = 0
        for stack in self.stacks:
            most = self.share(stack.held_bytes) // _STALLED_BYTES  # or one busy stack would slow down all
            waiting = min(stack.application_backlog(), stack.connection_count, most)
            self._connections_before[stack] = stack.connection_count - waiting
            self.growth += waiting

    def add(self, stack: TcpContext) -> None:
        self.stacks.append(stack)
        self.held += stack.held_bytes

    def remove(self, stack: TcpContext) -> None:
        self.stacks.remove(stack)
        self.held -= stack.held_bytes

    @property
    def guaranteed(self) -> int:
        """The least share of a stack."""
        return self.limit // 4 // max(len(self.stacks), _MIN_STACKS)

    def share(self, own: int) -> int:
        """Return the share of a stack that holds `own` bytes."""
        of_others = self.held - own
        return max((self.limit // 2 - of_others) // 2, self.guaranteed)

    def buffer_size(self, own: int) -> int:
        """Return the size that one buffer may have in a stack that holds `own` bytes. It may be negative."""
        if self.held <= self.plenty:
            return self.limit
        return (self.share(own) // 4 - own) // 4
