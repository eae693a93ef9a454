"""Happy Eyeballs (RFC 8305) for `loop.create_connection`, with asyncio's own order and timing."""

from __future__ import annotations

import socket
from asyncio import base_events, staggered
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from juneau.testing.network.hosts.getaddrinfo import AddressInfo

Attempt = Callable[[], Awaitable[socket.socket]]


def interleaved(infos: list[AddressInfo], first_family_count: int) -> list[AddressInfo]:
    """Alternate between the address families; with the count 0, keep the order."""
    if not first_family_count:
        return infos
    return list(base_events._interleave_addrinfos(infos, first_family_count))  # type: ignore[attr-defined]


async def race(attempts: Sequence[Attempt], delay: float, errors: list[OSError]) -> socket.socket | None:
    """Return the first socket that connects, or None. Failures are appended to `errors`.

    Each attempt starts when the one before it fails, or `delay` seconds after it started.
    """
    connected: list[socket.socket] = []

    async def run(attempt: Attempt) -> socket.socket:
        connected.append(await attempt())
        return connected[-1]

    winner = None
    try:
        winner, _, failures = await staggered.staggered_race([partial(run, each) for each in attempts], delay)
    finally:
        for sock in connected:
            if sock is not winner:  # the caller was cancelled after an attempt had succeeded
                sock.close()
    for failure in () if winner else failures:
        if not isinstance(failure, OSError):
            raise failure  # type: ignore[misc]
        errors.append(failure)
    return winner
