"""A timer heap that is updated only when a deadline moves earlier.

A deadline that moves later, as the retransmission timeout does with every ACK, costs nothing: the old entry
expires early, nothing is due then, and a new entry with the current deadline replaces it. A connection has at
most one valid entry, whose time it keeps in `_heap_at`. An entry is stale if a newer one has replaced it, or
its connection has no deadline any more.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush
from typing import TYPE_CHECKING, Final, TypeAlias

from juneau.netstack.types import Micros

if TYPE_CHECKING:
    from juneau.netstack.tcp.connection import TcpConnection
    from juneau.netstack.tcp.listen import HalfOpenConnection

    Timed: TypeAlias = TcpConnection | HalfOpenConnection
    """A connection that can have an entry in the timer heap.

    `_deadline()` returns its next deadline, `_handle_timeout` runs when that is due, and `_heap_at` is the
    time of its valid entry.
    """

NEVER: Final[Micros] = (1 << 62) - 1
_TIDY_AT: Final = 256
_MAX_REFRESHED: Final = 8
"""The entries that one call of `refresh_first` replaces. More would cost as much as the wake-up it saves."""


class TimerHeap:
    __slots__ = ("_serial", "_tidy_at", "heap")

    def __init__(self) -> None:
        self.heap: list[tuple[Micros, int, Timed]] = []
        """The entries, each a time, a serial number and a connection.

        The first entry's time is a lower bound of all deadlines. It may be stale, unlike the result of
        `next`.
        """
        self._serial = 0
        self._tidy_at = _TIDY_AT

    def arm(self, conn: Timed, at: Micros) -> None:
        """Add an entry for `conn` at the time `at`, which must be earlier than the entry that it replaces."""
        conn._heap_at = at
        self._serial += 1
        heappush(self.heap, (at, self._serial, conn))
        if len(self.heap) >= self._tidy_at:
            self._tidy()

    def _tidy(self) -> None:
        """Remove stale entries, so that the heap stays proportional to the number of armed timers."""
        heap = self.heap
        old = self.heap[:]
        heap.clear()
        for item in old:
            at, _, conn = item
            if conn._heap_at == at:
                if conn._deadline() != NEVER:
                    heap.append(item)
                else:
                    conn._heap_at = NEVER  # otherwise a later deadline would not be added
        heapify(heap)
        self._tidy_at = max(_TIDY_AT, 2 * len(heap))

    def next(self) -> Micros:
        """Return the time of the first valid entry, never later than the earliest deadline; NEVER if none."""
        heap = self.heap
        while heap:
            at, _, conn = heap[0]
            if conn._heap_at == at:
                if conn._deadline() != NEVER:
                    return at
                conn._heap_at = NEVER
            heappop(heap)
        return NEVER

    def refresh_first(self) -> None:
        """Replace the first entries if their deadlines have moved later, so that `next` is not too early."""
        for _ in range(_MAX_REFRESHED):
            at = self.next()
            if at == NEVER:
                return
            conn = self.heap[0][2]
            due = conn._deadline()
            if due <= at:
                return
            heappop(self.heap)
            self.arm(conn, due)

    def expire(self, now: Micros) -> None:
        heap = self.heap
        while heap and heap[0][0] <= now:
            at, _, conn = heappop(heap)
            if conn._heap_at != at:
                continue
            conn._heap_at = NEVER
            due = conn._deadline()
            if due <= now:
                conn._handle_timeout(now)
            elif due != NEVER:
                self.arm(conn, due)

    def __len__(self) -> int:
        return len(self.heap)
