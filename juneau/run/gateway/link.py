"""The stack at the far end of the command's link, which may delay, lose and limit its packets.

Half of the delay applies in each direction. The same seed drops the same positions in each direction's
sequence of packets. A capture shows the packets as this end of the link sees them.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from typing import Any, Final

from juneau.netstack.aio import AsyncStack, open_stack
from juneau.netstack.aio.emulated_link import EmulatedLink
from juneau.netstack.aio.last_data import wait_for_readers
from juneau.netstack.impairment import Impairment
from juneau.netstack.limits import KIB, MIB, Limits
from juneau.run import CONNECTIONS, GATEWAY

_BUFFERED: Final = 64 * MIB
"""The most bytes that all connections together buffer in each direction. As many may be in flight on an
impaired link.
"""
_PROBE_S: Final = 1.0
_PROBES: Final = 127
_GRACE_S = 0.2
_POLL_S = 0.002
_ETHERNET = 14
_FRAME = 2048
_READ_BURST = 64


@asynccontextmanager
async def stack_on(
    sock: socket.socket, mac: bytes, impairment: Impairment | None, seed: int
) -> AsyncIterator[AsyncStack]:
    """Run a stack with the gateway's address on this packet socket for the duration of the block.

    `mac` is the address of the command's interface. `impairment` has the link's delay, loss and rate, and
    `seed` decides which packets are lost. Without `impairment`, the link uses checksum and segmentation
    offloads.
    """
    # A packet that does not fit into the socket is lost, and only root can enlarge that.
    window = min(4 * MIB, max(64 * KIB, sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) // 3))
    limits = Limits(
        connections=CONNECTIONS,
        rcv_buffer=min(window, 256 * KIB),
        max_buffer=window,
        buffered_bytes=_BUFFERED,
        send_queue_bytes=_BUFFERED,
    )
    options: dict[str, Any] = {"limits": limits, "linger_s": 0}
    if impairment is None:
        async with open_stack(GATEWAY, fd=sock.fileno(), **options) as stack:
            yield stack
        return
    loop = asyncio.get_running_loop()
    header = mac + sock.getsockname()[4] + b"\x08\x00"
    arrived = asyncio.Queue[bytes]()

    def write(packet: bytes) -> None:
        with suppress(OSError):
            sock.send(header + packet)

    def read() -> None:
        with suppress(OSError):
            for _ in range(_READ_BURST):
                packet = sock.recv(_FRAME)[_ETHERNET:]
                if inbound.in_flight + arrived.qsize() < _BUFFERED // _FRAME:
                    inbound.send(packet)

    inbound = EmulatedLink(arrived.put_nowait, impairment, seed=2 * seed)
    outbound = EmulatedLink(write, impairment, seed=2 * seed + 1)
    sock.setblocking(False)
    loop.add_reader(sock.fileno(), read)
    try:
        with closing(inbound), closing(outbound):
            async with open_stack(GATEWAY, read=arrived.get, write=outbound.send, **options) as stack:
                yield stack
    finally:
        loop.remove_reader(sock.fileno())


@contextmanager
def held(stack: AsyncStack) -> Iterator[None]:
    """Queue the packets that arrive in this block, for the stack to get when its servers listen."""
    receive = stack.receive
    waiting = list[tuple[Any, ...]]()
    stack.receive = lambda packet, *rest: waiting.append((bytes(packet), *rest))
    try:
        yield
    finally:
        stack.receive = receive
    for each in waiting:
        receive(*each)
    stack.settle()


def undelivered(stack: AsyncStack) -> list[tuple[int, int]]:
    """After the command's exit, return the progress of each connection with data still to pass on."""
    waiting = [conn for conn in stack.stack.tcp.connections() if not conn.at_eof]
    for conn in waiting:
        if not conn.keepalive.on:  # the command's RST may have been lost, and only a probe brings another
            conn.set_keepalive(True, stack.clock(), idle_s=_PROBE_S, interval_s=_PROBE_S, probes=_PROBES)
            stack.settle()
    return [(conn.rcv_nxt, conn.recv_queue_bytes) for conn in waiting]


async def wait_for_handlers(stack: AsyncStack) -> None:
    """Give the handlers time to read the command's last data, and then a moment to finish."""
    loop = asyncio.get_running_loop()
    connections = stack.stack.tcp.connections
    await wait_for_readers(connections)
    end = loop.time() + _GRACE_S
    while any(connections()) and loop.time() < end:  # noqa: ASYNC110 - the stack has no such event
        await asyncio.sleep(_POLL_S)
