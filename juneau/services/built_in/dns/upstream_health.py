"""Health checks and loop detection for upstream servers. A failed server is tried last, until it answers a
probe."""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from juneau.netstack.types import Malformed
from juneau.services.built_in.dns import names
from juneau.services.built_in.dns.message import HEADER, QUESTION, RD, Query, Type, parse_query
from juneau.services.built_in.dns.settings import Upstream

log = logging.getLogger(__name__)

PROBES: Final = 300
"""The most probes for a failed server. If it answers none of them, it is no longer tried last, until it fails
again.
"""
LOOP_S: Final = 60.0
"""The number of seconds for which a server that forwards queries back to this node is skipped."""
MOST_KNOWN: Final = 4096
MOST_PROBED: Final = 64
"""The most failed servers that are probed at a time for each VPC. A further one is not marked as failed, and
so is not moved to the end of the order.
"""

Ask = Callable[[Query, Upstream], Awaitable[object]]


class UpstreamHealth:
    def __init__(self, ask: Ask, *, probe_s: float, finds_loops: bool, clock: Callable[[], float]) -> None:
        """Create the health checks. `ask` must send one query, and raise OSError, EOFError or Malformed
        unless a valid reply comes in time. `probe_s` is the number of seconds between the probes of a failed
        server. `finds_loops` enables the probes for forwarding loops.
        """
        self._ask = ask
        self._probe_s = probe_s
        self._finds_loops = finds_loops
        self._clock = clock
        self._failing: dict[Upstream, asyncio.Task[None]] = {}
        self._probed: Counter[int] = Counter()
        """The number of failed servers that are being probed, by the id of the VPC whose query first failed
        on them.
        """
        self._known: dict[Upstream, asyncio.Task[None]] = {}
        """The servers that were probed for a forwarding loop, each with the task of its probe."""
        self._probes: dict[bytes, Upstream] = {}
        """The server of each running loop probe, by the name in the probe's query."""
        self._looping: dict[Upstream, float] = {}
        """The servers that cause a forwarding loop, each with the time until which it is skipped."""

    def all_fail(self, servers: Sequence[Upstream]) -> bool:
        return len(self._failing) > 0 and all(server in self._failing for server in servers)

    def in_order(self, servers: Sequence[Upstream], *, may_loop: bool) -> Sequence[Upstream]:
        """Return the servers to try, healthy ones first. With `may_loop`, leave out those that cause a
        forwarding loop, and start a loop probe for each new one.

        `may_loop` tells that the servers serve all names. A server for a single domain may forward other
        names back here without harm.
        """
        if not self._failing and not self._looping and all(server in self._known for server in servers):
            return servers
        if not may_loop:
            return sorted(servers, key=self._failing.__contains__)
        now = self._clock()
        found = [server for server in servers if self._looping.get(server, now) <= now]
        for server in found:
            if self._finds_loops and server not in self._known:
                if len(self._known) >= MOST_KNOWN:
                    self._known.pop(next(iter(self._known))).cancel()
                self._known[server] = asyncio.create_task(self._probe_for_loop(server))
        return sorted(found, key=self._failing.__contains__)

    def has_failed(self, server: Upstream, vpc_id: int = 0) -> None:
        if server not in self._failing and self._probed[vpc_id] < MOST_PROBED:
            self._probed[vpc_id] += 1
            self._failing[server] = asyncio.create_task(self._watch(server, vpc_id))

    def is_own(self, query: Query) -> bool:
        """Return whether this query is one of our loop probes, which a server has forwarded back. If so, skip
        that server for `LOOP_S` seconds.
        """
        server = self._probes.get(query.qname) if query.qtype == Type.HINFO else None
        if server is None:
            return False
        if self._known.pop(server, None) is not None:  # it is probed again after LOOP_S
            self._looping[server] = self._clock() + LOOP_S
            log.error(
                "DNS server %s forwards queries back to this node (a loop): skipped for a minute", server
            )
        return True

    def failing(self) -> list[str]:
        looping = {server for server, until in self._looping.items() if until > self._clock()}
        return sorted(map(str, self._failing.keys() | looping))

    def close(self) -> None:
        for task in (*self._failing.values(), *self._known.values()):
            task.cancel()

    async def _watch(self, server: Upstream, vpc_id: int) -> None:
        try:
            for _ in range(PROBES):
                await asyncio.sleep(self._probe_s)
                if await self._replies(server, _query(names.ROOT, Type.NS)):
                    break
        finally:
            del self._failing[server]
            self._probed[vpc_id] -= 1
            if not self._probed[vpc_id]:
                del self._probed[vpc_id]

    async def _probe_for_loop(self, server: Upstream) -> None:
        name = names.join(secrets.token_hex(8).encode(), b"loop", b"juneau")
        self._probes[name] = server
        try:
            await self._replies(server, _query(name, Type.HINFO))
            await asyncio.sleep(self._probe_s)  # for a query that comes back late
        finally:
            del self._probes[name]

    async def _replies(self, server: Upstream, query: Query) -> bool:
        with suppress(OSError, EOFError, Malformed):
            await self._ask(query, server)
            return True
        return False


def _query(name: bytes, qtype: int) -> Query:
    return parse_query(HEADER.pack(0, RD, 1, 0, 0, 0) + name + QUESTION.pack(qtype, 1))
