"""Forwards queries to upstream servers and caches their replies per VPC.

Against forged replies, each attempt uses a new socket with a random port, and a random id. Replies with
another id, question or sender are ignored (RFC 5452).
"""

from __future__ import annotations

import asyncio
import secrets
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any, Final, TypeAlias

from juneau.model.kernel_dns_cache import MAX_STALE_S, Freshness
from juneau.netstack.types import Malformed
from juneau.services.dns.message import CD, U16, Query, Rcode
from juneau.services.dns.settings import ResolverSettings, Upstream
from juneau.services.dns.statistics import UpstreamTimes
from juneau.services.dns.upstream_cache import CachedReply, CacheHit, CacheKey, ReplyCache, UpstreamConfig
from juneau.services.dns.upstream_health import UpstreamHealth
from juneau.services.dns.upstream_replies import Reply, build_upstream_query, matches, parse_reply, stale
from juneau.services.metrics import Family

PREFETCH_ASKED: Final = 3
PREFETCH_SHARE: Final = 0.1
"""A reply with PREFETCH_ASKED hits is prefetched in this last fraction of its lifetime."""
PREFETCH_LIFETIME_S: Final = 10
"""Replies that expire sooner are not prefetched."""
STALE_WAIT_S: Final = 1.8
"""Time for servers to refresh an expired reply, before a client gets the stale one (RFC 8767 section 5)."""
FAILING_WAIT_S: Final = 0.1
"""The same if none of them has replied recently."""
STALE_TTL: Final = 30
"""Seconds that clients may use it, and until servers are queried again (RFC 8767)."""
ROUNDS: Final = 2
"""Attempts per server, because a lost datagram is more likely than a dead server."""
TRY_NEXT: Final = frozenset({Rcode.SERVFAIL, Rcode.REFUSED, Rcode.NOTIMP})
"""After a reply with one of these codes, the next server is tried."""

Count: TypeAlias = Callable[[str], None]


class Forwarder:
    """Queries upstream servers. Call `lookup` first: the reply may be cached."""

    def __init__(self, settings: ResolverSettings, *, clock: Callable[[], float]) -> None:
        self._settings, self._clock = settings, clock
        self._cache = ReplyCache(settings.cache_entries)
        self._in_flight: Counter[int | tuple[int, str]] = Counter()
        """Queries that wait for a reply, by VPC, and by VPC and client."""
        self._total = self._prefetched = self._all_failing = 0
        self._times = UpstreamTimes()
        self._pending: dict[tuple[UpstreamConfig, CacheKey, bool], asyncio.Task[Reply | None]] = {}
        self.health = UpstreamHealth(
            self._probe, probe_s=settings.probe_s, finds_loops=settings.finds_loops, clock=clock
        )

    def lookup(self, query: Query, source: UpstreamConfig) -> CacheHit | None:
        """Return the cached reply, if there is one. If it is used often and expires soon, prefetch it."""
        now = self._clock()
        entry = self._cache.get(source, _key(query), now)
        if entry is None or now >= entry.expires:
            return None
        entry.asked += 1
        is_ending = now > _prefetch_from(entry)
        is_popular = entry.asked >= PREFETCH_ASKED and now >= entry.retry_at
        if is_ending and is_popular and not self.refusal(source.vpc_id, ""):
            entry.retry_at = entry.expires
            self._prefetched += 1
            self._start(query, source, "", uncounted, tcp=False)
        return _hit(entry, now)

    def peek(self, query: Query, source: UpstreamConfig) -> tuple[Reply, Freshness] | None:
        """Return the cached reply, and how long another cache may serve it without preventing a prefetch."""
        now = self._clock()
        entry = self._cache.get(source, _key(query), now)
        if entry is None or now >= entry.expires:
            return None
        until = _hit(entry, now).until if entry.asked else now
        if entry.asked >= PREFETCH_ASKED:
            until = max(until, _prefetch_from(entry))
        return entry.reply, Freshness(entry.stored, until, entry.expires + min(source.stale_s, MAX_STALE_S))

    def refusal(self, vpc_id: int, client: str) -> str:
        """Return the counter of the limit that another forwarded query of `client` would exceed, or "".

        A client may have as many queries in flight as its VPC has left for other clients, and a VPC as many
        as the node has left for other VPCs. So a client or VPC that has none in flight always gets some.
        """
        settings, of_vpc = self._settings, self._in_flight[vpc_id]
        left = min(settings.in_flight_per_vpc, settings.in_flight - self._total) - of_vpc
        if left <= 0:
            return "dns.forward.too_many"
        return "dns.forward.too_many_per_client" if self._in_flight[vpc_id, client] >= left else ""

    async def ask(
        self, query: Query, source: UpstreamConfig, client: str, count: Count, *, tcp: bool
    ) -> Reply | None:
        """Query the servers in order. Return the first reply without an error, otherwise the last one
        received.

        None: no server replied. With `tcp`, a truncated reply is requested again over TCP. If the same query
        of the same VPC is already in flight, this call waits for its reply.
        """
        joins = (source, _key(query), tcp) in self._pending
        if joins:  # the shared task is charged to the first client
            count("dns.forward.joined")
            self._add(source.vpc_id, client, 1)
        try:
            entry = self._cache.get(source, _key(query), self._clock())
            if entry is None:
                return await asyncio.shield(self._start(query, source, client, count, tcp=tcp))
            return await self._refresh(entry, query, source, client, count, tcp=tcp)
        finally:
            if joins:
                self._add(source.vpc_id, client, -1)

    async def _refresh(
        self,
        entry: CachedReply,
        query: Query,
        source: UpstreamConfig,
        client: str,
        count: Count,
        *,
        tcp: bool,
    ) -> Reply:
        """Refresh an expired reply. Return the stale one if no server replies in time."""
        if self._clock() >= entry.retry_at:
            asking = self._start(query, source, client, count, tcp=tcp)
            timeout_s = FAILING_WAIT_S if self.health.all_fail(source.servers) else STALE_WAIT_S
            done, _ = await asyncio.wait([asking], timeout=timeout_s)
            reply = asking.result() if done else None
            if reply is not None and reply.rcode not in TRY_NEXT:
                return reply
            entry.retry_at = self._clock() + STALE_TTL
        count("dns.cache.stale")
        return stale(entry.reply, STALE_TTL)

    def _start(
        self, query: Query, source: UpstreamConfig, client: str, count: Count, *, tcp: bool
    ) -> asyncio.Task[Reply | None]:
        """Return the task that forwards the query. Its waiters share it, and it outlives them."""
        key = (source, _key(query), tcp)
        task = self._pending.get(key)
        if task is None:
            task = self._pending[key] = asyncio.create_task(
                self._ask_and_cache(query, source, count, tcp=tcp)
            )
            self._add(source.vpc_id, client, 1)

            def ended(_: object) -> None:
                del self._pending[key]
                self._add(source.vpc_id, client, -1)

            task.add_done_callback(ended)
        return task

    def cached(self) -> Iterator[tuple[UpstreamConfig, CacheKey, CachedReply]]:
        """Yield the replies that may still be used, also expired ones."""
        now = self._clock()
        for source, key, entry in self._cache.items():
            if now < entry.expires + source.stale_s:
                yield source, key, entry

    def server_of(self, query: Query, source: UpstreamConfig) -> Upstream | None:
        """Return the server whose reply is cached."""
        entry = self._cache.get(source, _key(query), self._clock())
        return entry.reply.server if entry else None

    def flush(self, vpc_id: int) -> int:
        """Drop the cached replies of a VPC. Return how many there were."""
        found = sum(source.vpc_id == vpc_id for source, _, _ in self.cached())
        self._cache.drop(vpc_id)
        return found

    def families(self) -> Iterator[Family]:
        yield self._times.family()
        yield Family.single("dns_cache_entries", "Cached replies.", self._cache.size)
        yield Family.single(
            "dns_cache_evictions_total", "Replies evicted from a full cache.", self._cache.evictions
        )
        yield Family.single("dns_cache_prefetch_total", "Replies that were prefetched.", self._prefetched)
        text = "Queries forwarded while none of their servers worked."
        yield Family.single("dns_forward_healthcheck_broken_total", text, self._all_failing)

    def close(self) -> None:
        self.health.close()
        for task in list(self._pending.values()):
            task.cancel()

    def _add(self, vpc_id: int, client: str, change: int) -> None:
        self._total += change
        for key in (vpc_id, (vpc_id, client)):
            self._in_flight[key] += change
            if not self._in_flight[key]:
                del self._in_flight[key]

    async def _ask_and_cache(
        self, query: Query, source: UpstreamConfig, count: Count, *, tcp: bool
    ) -> Reply | None:
        reply = await self._ask(query, source, count, tcp=tcp)
        if reply is not None and reply.rcode not in TRY_NEXT:
            lifetime = reply.lifetime(source.cache_s, source.negative_cache_s)
            self._cache.put(source, _key(query), reply, lifetime, self._clock())
        return reply

    async def _ask(self, query: Query, source: UpstreamConfig, count: Count, *, tcp: bool) -> Reply | None:
        last: Reply | None = None
        self._all_failing += self.health.all_fail(source.servers)
        try:
            async with asyncio.timeout(self._settings.budget_s):
                for _ in range(ROUNDS):
                    for server in self.health.in_order(source.servers, may_loop=not source.has_rule):
                        reply = await self._try(query, server, source.vpc_id, count, tcp=tcp)
                        if reply is not None and reply.rcode not in TRY_NEXT:
                            return reply
                        last = reply or last
                    if last is not None:
                        break  # the servers work, but refuse this query
        except TimeoutError:
            count("dns.forward.out_of_time")
        return last

    async def _probe(self, query: Query, server: Upstream) -> object:
        return await _exchange_udp(query, server, uncounted)

    async def _try(
        self, query: Query, server: Upstream, vpc_id: int, count: Count, *, tcp: bool
    ) -> Reply | None:
        began, reply = self._clock(), None
        try:
            async with asyncio.timeout(self._settings.server_timeout_s):
                reply = await self._exchange(query, server, count, tcp=tcp)
                reply.server = server
                return reply
        except (OSError, EOFError, Malformed) as error:  # TimeoutError is an OSError
            count("dns.forward.timeouts" if isinstance(error, TimeoutError) else "dns.forward.errors")
            self.health.has_failed(server, vpc_id)
            return None
        finally:
            self._times.add(server, reply.rcode if reply else None, self._clock() - began)

    async def _exchange(self, query: Query, server: Upstream, count: Count, *, tcp: bool) -> Reply:
        reply = await _exchange_udp(query, server, count)
        if reply.rcode == Rcode.FORMERR:
            reply = await _exchange_udp(query, server, count, edns=False)  # the server lacks EDNS
        if reply.truncated and tcp:
            count("dns.forward.tcp")
            reply = await _exchange_tcp(query, server)
        return reply


class _UdpExchange(asyncio.DatagramProtocol):
    def __init__(self, query: Query, ident: int, count: Count) -> None:
        self._query, self._ident, self._count = query, ident, count
        self.answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def datagram_received(self, data: bytes, addr: Any) -> None:
        if not matches(data, self._query, self._ident):
            self._count("dns.forward.mismatched")
        elif not self.answer.done():
            self.answer.set_result(data)

    def error_received(self, exc: Exception) -> None:
        if not self.answer.done():
            self.answer.set_exception(exc)


async def _exchange_udp(query: Query, server: Upstream, count: Count, *, edns: bool = True) -> Reply:
    """The socket is connected, so that it receives from this server only and a closed port fails at once."""
    ident = secrets.randbits(16)
    transport, exchange = await asyncio.get_running_loop().create_datagram_endpoint(
        lambda: _UdpExchange(query, ident, count), remote_addr=(server.host, server.port)
    )
    try:
        transport.sendto(build_upstream_query(query, ident, edns=edns))
        return parse_reply(await exchange.answer, query)
    finally:
        exchange.answer.cancel()
        transport.close()


async def _exchange_tcp(query: Query, server: Upstream) -> Reply:
    ident = secrets.randbits(16)
    reader, writer = await asyncio.open_connection(*server)
    try:
        message = build_upstream_query(query, ident)
        writer.write(U16.pack(len(message)) + message)
        while True:
            (size,) = U16.unpack(await reader.readexactly(U16.size))
            answer = await reader.readexactly(size)
            if matches(answer, query, ident):
                return parse_reply(answer, query)
    finally:
        writer.close()


def uncounted(event: str) -> None: ...


def _prefetch_from(entry: CachedReply) -> float:
    lifetime = entry.expires - entry.stored
    return entry.expires - (PREFETCH_SHARE * lifetime if lifetime >= PREFETCH_LIFETIME_S else 0)


def _hit(entry: CachedReply, now: float) -> CacheHit:
    age = int(now - entry.stored)
    return CacheHit(entry.reply, age, min(entry.expires, entry.stored + age + 1))


def _key(query: Query) -> CacheKey:
    return CacheKey(query.qname, query.qtype, query.do, bool(query.flags & CD))


def with_qname(query: Query, qname: bytes) -> Query:
    """Return `query` with another name, to follow an alias."""
    return query._replace(question=qname + query.question[len(query.qname) :], qname=qname)
