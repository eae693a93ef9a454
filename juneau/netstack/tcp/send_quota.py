"""Keeps send queues within `Limits.send_queue_bytes`, and all buffers within their `MemoryBudget`.

`TcpConnection.send` takes any amount of data, so the stack can only ask a writer to wait. It does that in
three steps. Send buffers shrink as memory is used up. Then new connections are refused. And a connection is
reset if its writer has ignored the request to wait.

Connections that were opened earlier can all stall at once, each with the least that a writer queues. If that
uses up all memory, one of them is reset although its writer waits, because the process would otherwise end.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from juneau.netstack.limits import KIB
from juneau.netstack.tcp import output, transitions
from juneau.netstack.tcp.receive_memory import SHARES
from juneau.netstack.types import CloseReason

if TYPE_CHECKING:
    from juneau.netstack.tcp.connection import TcpConnection
    from juneau.netstack.tcp.memory_budget import MemoryBudget
    from juneau.netstack.tcp.shared_state import TcpContext

LONG_QUEUE_BYTES: Final = 256 * KIB
"""The size above which a send queue is remembered as a candidate for a reset, in case its remote address
exceeds `Limits.send_queue_bytes`. That limit is not enforced on an address with less than this in total.
"""
WRITE_ALLOWANCE: Final = 2_304 * KIB
"""What a writer that obeys flow control may queue before it has to wait. That is a piece of up to 1 MiB, but
asyncio's TLS takes two such pieces before it pauses, and adds its headers.
"""


def send_buffer(conn: TcpConnection, usual: int) -> int:
    """Return `usual`, or less if the stack, the remote address or the budget is short of memory."""
    layer = conn._layer
    budget = layer.budget
    if budget.held <= layer.send_plenty:
        return usual

    limits = layer.limits
    free = limits.send_queue_bytes - layer.send_queue_bytes
    if limits.send_queue_resets:
        # An address may have as much as is free. Large buffers get only a part of that, so that many further
        # connections fit with small ones.
        free = free // 2 - 2 * conn._client.send_queue_bytes
    size = min(free // SHARES, budget.buffer_size(layer.held_bytes))
    return min(usual, max(size, conn.rcv.rules.least))


def is_full_for(layer: TcpContext, ip: int) -> bool:
    """Return whether the remote address `ip` may open no further connection, for lack of memory."""
    budget = layer.budget

    # The share must be full although buffers have shrunk, and not by a few buffers from before that, or by a
    # very large write. A stalled connection with small buffers holds about as much as its application does.
    held = layer.held_bytes
    if min(held, 2 * layer._application_bytes) >= budget.share(held):
        return True

    client = layer._clients.get(ip)
    if client is None or not layer.limits.send_queue_resets:
        return False
    queued = min(client.send_queue_bytes, client.connections * WRITE_ALLOWANCE)  # likewise
    return queued + layer.send_queue_bytes > layer.limits.send_queue_bytes


def enforce_quota(conn: TcpConnection) -> None:
    """Enforce `Limits.send_queue_bytes` after `conn` has queued more data.

    While the remote address of `conn` has more bytes queued than the limit has free, reset that address's
    connection with the longest send queue, among those whose writers ignore flow control.
    """
    layer = conn._layer
    client = conn._client
    if not layer.limits.send_queue_resets:
        return
    if conn not in client.long and conn.snd.unacked > LONG_QUEUE_BYTES:
        layer._remember_long(conn)

    limit = layer.limits.send_queue_bytes
    while client.send_queue_bytes + layer.send_queue_bytes > limit:
        is_open = conn._client is client
        longest = _longest_overrun([*client.long, conn] if is_open else client.long)
        if longest is not None:
            _reset(longest)
        elif is_open and layer.send_queue_bytes > limit:
            _reset(conn)
        else:
            return


def enforce_budget(budget: MemoryBudget) -> None:
    """Reset connections until the budget is kept, beginning with the stack that holds the most."""
    while budget.held > budget.limit:
        stacks = sorted(budget.stacks, key=_held_by_stack, reverse=True)
        victim = _first_overrun(stacks) or _first_largest(stacks)
        if victim is None:
            return  # only connections that have ended hold data, until their applications read or close
        _reset(victim)


def _first_largest(stacks: list[TcpContext]) -> TcpConnection | None:
    for layer in stacks:
        largest = max(layer.connections(), key=_held_by_connection, default=None)
        if largest is not None and _held_by_connection(largest):
            return largest
    return None


def _first_overrun(stacks: list[TcpContext]) -> TcpConnection | None:
    for layer in stacks:
        found = _longest_overrun([conn for client in layer._clients.values() for conn in client.long])
        if found is not None:
            return found
    return None


def _longest_overrun(connections: Iterable[TcpConnection]) -> TcpConnection | None:
    return max(filter(_is_overrun, connections), key=_held_by_connection, default=None)


def _is_overrun(conn: TcpConnection) -> bool:
    """Return whether the send queue has data that its writer has added in spite of flow control."""
    return conn.snd.queue.end > conn.allowed_end and conn.snd.unacked > 0


def _held_by_stack(layer: TcpContext) -> int:
    return layer.held_bytes


def _held_by_connection(conn: TcpConnection) -> int:
    return conn.snd.unacked + conn.recv_queue_bytes + conn.application_bytes


def _reset(conn: TcpConnection) -> None:
    layer = conn._layer
    if _is_overrun(conn):
        layer.counters.add("tcp.unsent_quota")
    else:
        layer.counters.add("tcp.out_of_memory")
        conn.rcv.clear(unread=True)
    output.send_reset(conn, layer.now)
    transitions.finish(conn, CloseReason.QUOTA)
    layer.on_reset_for_memory()
