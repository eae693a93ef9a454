"""Drains the connections to services before the node daemon exits."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from juneau.node.node import Node
from juneau.node.observe import connections

log = logging.getLogger(__name__)

_POLL_S: Final = 0.25
_ENDS: Final = ("vpc", "local", "remote")


async def drain(node: Node, seconds: float) -> None:
    """Wait until the connections that are open now have closed, but at most `seconds`.

    New clients are served meanwhile, unless another daemon has taken over.
    """
    left = await _open(node, set()) if seconds else set()
    if left:
        log.info("exiting when %d connections to services have closed, or in %g s", len(left), seconds)
    try:
        async with asyncio.timeout(seconds):
            while left:
                await asyncio.sleep(_POLL_S)
                left &= await _open(node, left)
    except TimeoutError:
        log.warning("%d connections to services did not end within %g s, and are reset", len(left), seconds)


async def _open(node: Node, known: set[tuple[str, ...]]) -> set[tuple[str, ...]]:
    """Return the open connections. If a worker does not respond in time, all of `known` count as open."""
    rows = [row async for row in connections.established(node)]
    rows += await node.workers.ask("conns", (dict(zip(_ENDS, each, strict=True)) for each in known))
    return {tuple(str(row.get(key)) for key in _ENDS) for row in rows if isinstance(row, dict)}
