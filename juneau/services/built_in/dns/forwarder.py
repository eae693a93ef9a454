"""Forwards queries to upstream servers, and caches their replies per VPC.

Each forwarded query holds a socket until a server replies, and a Pod can send any number of them. One Pod
must neither use up the process's sockets nor delay the queries of others.

So a client's query, a `_Request`, counts against a `Quota` while it is *in flight*: from when it is sent, or
joins an identical one, until the servers have replied or failed. Above that quota it waits in its client's
queue, which has a quota too, and the queues are served round robin. Identical requests share one `_Lookup`,
which tries the servers in order. If none replies in time, the client gets an expired reply (RFC 8767).

A change must keep this: each request gets at most one call of its callback, and gives back all quota that it
took. No reply or failure that is cached for one VPC is used for another.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import filterfalse, islice
from typing import Final, TypeAlias

from juneau.model.kernel_dns_cache import MAX_STALE_S, Freshness
from juneau.netstack.types import new_tuple
from juneau.services.built_in.dns.exchange import Count as Count
from juneau.services.built_in.dns.exchange import Exchange, Poller
from juneau.services.built_in.dns.message import CD, Query, Rcode
from juneau.services.built_in.dns.settings import ResolverSettings, Upstream
from juneau.services.built_in.dns.statistics import UpstreamTimes
from juneau.services.built_in.dns.timeouts import Timeouts
from juneau.services.built_in.dns.upstream_cache import (
    CachedReply,
    CacheHit,
    CacheKey,
    FailureCache,
    LookupKey,
    ReplyCache,
    UpstreamConfig,
)
from juneau.services.built_in.dns.upstream_health import UpstreamHealth
from juneau.services.built_in.dns.upstream_replies import Reply, stale
from juneau.services.metrics import Family

log = logging.getLogger(__name__)

PREFETCH_ASKED: Final = 3
PREFETCH_SHARE: Final = 0.1
"""A reply is prefetched when a client asks for it in this last fraction of its lifetime, provided that
clients have asked for it in at least `PREFETCH_ASKED` different seconds.
"""
PREFETCH_LIFETIME_S: Final = 10
"""A reply whose lifetime is shorter than this many seconds is not prefetched."""
STALE_WAIT_S: Final = 1.8
"""The number of seconds that servers have to refresh an expired reply, before the client gets the stale one
(RFC 8767 section 5).
"""
FAILING_WAIT_S: Final = 0.1
"""The number of seconds that a client waits for the refresh of an expired reply before it gets the stale one,
if all servers are known to be failing. It replaces `STALE_WAIT_S`.
"""
STALE_TTL: Final = 30
"""The TTL of a stale reply in seconds, and the time until the servers are queried again for it (RFC 8767)."""
ROUNDS: Final = 2
"""The most attempts per server in one lookup. Only a server that stays silent gets a second one, because a
lost datagram is more likely than a dead server.
"""
TRY_NEXT: Final = frozenset({Rcode.SERVFAIL, Rcode.REFUSED, Rcode.NOTIMP})
"""After a reply with one of these codes, or a lame one (no answer, and neither authority nor recursion), the
next server is tried, as glibc does.
"""
BUSY_SHARE: Final = 0.25
"""With more than this share of the node's quota in flight, a lookup stops waiting for a server when it tries
another. Otherwise it could hold three sockets, and the process could run out of them."""
DEQUEUED_AT_ONCE: Final = 32
"""The most queries that leave the queues in one event loop iteration."""
DEQUEUED_PER_CLIENT: Final = 4
"""The most queries that leave one client's queue in one event loop iteration. It is small so that a long
queue adds little work to each iteration: another client's forwarded query needs about three iterations, and
would be delayed in each.
"""

Client: TypeAlias = tuple[int, str]
"""A client, as the id of its VPC and the Pod's address. The address is "" for the resolver's own queries:
prefetches and renewals of egress grants.
"""
OnReply: TypeAlias = Callable[[Reply | None, int], None]
"""A callback that gets the reply and its age in seconds. If no server has replied or the client is above its
quota, it gets a stale reply if one is cached, and otherwise None.
"""
_UNUSED: Final[dict[str | None, int]] = {}


class Quota:
    """Counts queries against the limits of the node, of a VPC and of a client.

    A client gets a further query only while it has fewer than its VPC may still add, and a VPC only while it
    is below `of_vpc` and has fewer than are unused of `of_node`. So a single client or VPC takes about half
    at most, and leaves some for the others.
    """

    def __init__(self, of_node: int, of_vpc: int) -> None:
        self._of_node = of_node
        self._of_vpc = of_vpc
        self._vpcs: dict[int, dict[str | None, int]] = {}
        """The number of queries by VPC id and then by client address. The key None has the sum for the VPC.
        """
        self.total = 0

    def refusal(self, client: Client) -> str:
        """Return "" if this client may add one more query. Otherwise return the name of the event counter for
        the refusal: "dns.forward.too_many" at the limit of the node or the VPC, and
        "dns.forward.too_many_per_client" at the client's.
        """
        vpc_id, address = client
        used = self._vpcs.get(vpc_id, _UNUSED)
        left = min(self._of_vpc, self._of_node - self.total) - used.get(None, 0)
        if left <= 0:
            return "dns.forward.too_many"
        if used.get(address, 0) >= left:
            return "dns.forward.too_many_per_client"
        return ""

    def add(self, client: Client, change: int) -> None:
        vpc_id, address = client
        self.total += change
        used = self._vpcs.get(vpc_id)
        if used is None:
            used = self._vpcs[vpc_id] = {}
        of_vpc = used.get(None, 0) + change
        of_client = used.get(address, 0) + change
        used[None] = of_vpc
        used[address] = of_client
        if not of_vpc:
            del self._vpcs[vpc_id]
        elif not of_client:
            del used[address]


class _Request:
    """The query of one client."""

    __slots__ = ("client", "count", "expired", "key", "on_reply", "query", "source", "tcp", "timeouts")

    def __init__(
        self,
        query: Query,
        source: UpstreamConfig,
        tcp: bool,
        client: Client,
        count: Count,
        on_reply: OnReply | None,
    ) -> None:
        self.query = query
        self.source = source
        self.key = _key(query)
        self.tcp = tcp
        self.client = client
        self.count = count
        self.on_reply = on_reply
        """The callback for the reply. It is None for a prefetch, and once it has been called."""
        self.expired: CachedReply | None = None
        self.timeouts: Timeouts[_Request] | None = None
        """The shared timer that limits how long this request waits: for a refresh of the expired cached reply
        if there is one, and otherwise in its client's queue. It is None if no such limit was set.
        """


class _Lookup:
    """The attempts to get one reply from the servers, shared by all identical requests."""

    __slots__ = ("current", "deadline", "exchanges", "is_sent", "last", "requests", "servers", "timer")

    def __init__(self, first: _Request, servers: Sequence[Upstream], deadline: float) -> None:
        """Create a lookup for the request `first`. `deadline` is a time of the event loop's clock."""
        self.requests = [first]
        self.deadline = deadline
        self.servers = list(servers) * ROUNDS
        """The server of each attempt that is still to be made, in order."""
        self.exchanges: dict[Upstream, Exchange] = {}
        """The exchanges that have no result yet. A slow server may still reply after the next one was tried.
        """
        self.current: Upstream | None = None
        """The server of the latest attempt, or None if no attempt is left and the lookup only waits."""
        self.timer: asyncio.TimerHandle | None = None
        """The timer that ends the lookup at its `deadline`. It is set only once the deadline comes before the
        timeout of the current attempt, or no attempt is left.
        """
        self.is_sent = False
        """Whether any attempt has sent its query to a server. While it is False, a failure, such as for lack
        of a socket, is not cached.
        """
        self.last: Reply | None = None


class Forwarder:
    """Queries upstream servers. Call `lookup` first: the reply may be cached."""

    _attempts: Timeouts[_Lookup]
    """The shared timer that makes a lookup try the next server when the current one has not replied in time.
    It needs the running event loop, so it is not created in `__init__`.
    """

    def __init__(self, settings: ResolverSettings, *, clock: Callable[[], float]) -> None:
        self._settings = settings
        self._clock = clock
        self._cache = ReplyCache(settings.cache_entries)
        self._failures = FailureCache()
        self._in_flight = Quota(settings.in_flight, settings.in_flight_per_vpc)
        self._queued = Quota(settings.queued, settings.queued_per_vpc)
        self._queues: dict[Client, OrderedDict[_Request, None]] = {}
        """The waiting requests of each client that has any. The first client is served next."""
        self._timeouts: dict[float, Timeouts[_Request]] = {}
        """The timeouts of waiting requests, by their length in seconds."""
        self._dequeuing: asyncio.Handle | None = None
        self._pending: dict[LookupKey, _Lookup] = {}
        self._poller: Poller | None = None
        self._prefetched = 0
        self._all_failing = 0
        self._times = UpstreamTimes()
        self.health = UpstreamHealth(
            self._probe, probe_s=settings.probe_s, finds_loops=settings.finds_loops, clock=clock
        )

    def lookup(self, query: Query, source: UpstreamConfig, *, is_asked: bool = True) -> CacheHit | None:
        """Return the cached reply, or None if there is none or it has expired. If clients ask for it often
        and it expires soon, prefetch it. With `is_asked` False, no client has sent the query, so it neither
        counts as a use nor starts a prefetch.
        """
        now = self._clock()
        entry = self._cache.get(source, _key(query), now)
        if entry is None or now >= entry.expires:
            return None
        hit = _hit(entry, now)
        if is_asked and entry.asked_at_age != hit.age:
            entry.asked += 1
            entry.asked_at_age = hit.age
            is_popular = entry.asked >= PREFETCH_ASKED and now >= entry.retry_at
            client = source.vpc_id, ""
            if is_popular and now > _prefetch_from(entry) and not self._in_flight.refusal(client):
                entry.retry_at = entry.expires
                self._prefetched += 1
                self._start(_Request(query, source, True, client, uncounted, None))
        return hit

    def peek(self, query: Query, source: UpstreamConfig) -> tuple[Reply, Freshness] | None:
        """Return the cached reply, and how long the kernel's cache may serve it without hiding the queries
        that trigger a prefetch. Return None if there is no unexpired reply.
        """
        now = self._clock()
        entry = self._cache.get(source, _key(query), now)
        if entry is None or now >= entry.expires:
            return None
        until = _hit(entry, now).until if entry.asked else now
        if entry.asked >= PREFETCH_ASKED:
            until = max(until, _prefetch_from(entry))
        return entry.reply, Freshness(entry.stored, until, entry.expires + min(source.stale_s, MAX_STALE_S))

    def ask(
        self, query: Query, source: UpstreamConfig, address: str, count: Count, tcp: bool, on_reply: OnReply
    ) -> None:
        """Get a reply for the Pod at `address`: from the cache if it has a current reply or a recent failure,
        and otherwise from the servers in order. Call `on_reply` once, perhaps before returning.

        `on_reply` gets the first reply that is not lame, SERVFAIL, REFUSED or NOTIMP; otherwise a stale one;
        otherwise the last one received, or None. With `tcp`, a truncated reply is requested again over TCP.
        """
        client = (source.vpc_id, address)
        now = self._clock()
        request = _Request(query, source, tcp, client, count, on_reply)
        entry = self._cache.get(source, request.key, now)
        if entry is not None:
            if self._answer_from_cache(request):
                return
            request.expired = entry
            if now < entry.retry_at:
                _answer(request, None)
                return
            self._limit_wait(
                request, FAILING_WAIT_S if self.health.all_fail(source.servers) else STALE_WAIT_S
            )
        if self._answer_from_failures(request, now):
            return
        if client not in self._queues and not self._in_flight.refusal(client):
            self._start(request)
            return
        event = self._queued.refusal(client)
        if event:
            count(event)
            _answer(request, None)
        else:
            self._enqueue(request)

    def cached(self) -> Iterator[tuple[UpstreamConfig, CacheKey, CachedReply]]:
        """Yield the replies that may still be used, also expired ones."""
        now = self._clock()
        for source, key, entry in self._cache.items():
            if now < entry.expires + source.stale_s:
                yield source, key, entry

    def server_of(self, query: Query, source: UpstreamConfig) -> Upstream | None:
        """Return the server whose reply to this query is cached, or None."""
        entry = self._cache.get(source, _key(query), self._clock())
        return entry.reply.server if entry else None

    def flush(self, vpc_id: int) -> int:
        """Drop the cached replies and failures of a VPC. Return how many replies there were."""
        self._failures.drop(vpc_id)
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
        """End all unanswered queries as if their time had run out, and release the sockets and timers. A
        client gets a stale reply if there is one.
        """
        self.health.close()
        for request in [request for queue in self._queues.values() for request in queue]:
            self._leave_queue(request)
            _answer(request, None)
        for lookup in list(self._pending.values()):
            self._finish(lookup)
        while self._timeouts:
            self._timeouts.popitem()[1].close()
        if self._poller is not None:
            self._poller.close()
            self._attempts.close()
        self._poller = None

    def _answer_from_cache(self, request: _Request) -> bool:
        hit = self.lookup(request.query, request.source)
        if hit:
            _answer(request, hit.reply, hit.age)
        return hit is not None

    def _answer_from_failures(self, request: _Request, now: float) -> bool:
        failure = self._failures.get((request.source, request.key, request.tcp), now)
        if failure:
            request.count("dns.cache.failures")
            _answer(request, failure.reply if request.expired is None else None)
        return failure is not None

    def _limit_wait(self, request: _Request, seconds: float) -> None:
        if seconds not in self._timeouts:
            self._timeouts[seconds] = Timeouts(seconds, self._end_wait)
        request.timeouts = self._timeouts[seconds]
        request.timeouts.add(request)

    def _end_wait(self, request: _Request) -> None:
        if request in self._queues.get(request.client, ()):
            self._leave_queue(request)
            request.count(self._in_flight.refusal(request.client) or "dns.forward.too_many")
            _answer(request, None)
        else:
            self._fail(request, None)

    def _fail(self, request: _Request, error: Reply | None) -> None:
        if request.expired is not None and request.on_reply is not None:
            request.expired.retry_at = self._clock() + STALE_TTL
            error = None
        _answer(request, error)

    # Queues

    def _enqueue(self, request: _Request) -> None:
        request.count("dns.forward.queued")
        self._queued.add(request.client, 1)
        self._queues.setdefault(request.client, OrderedDict())[request] = None
        if request.expired is None:
            self._limit_wait(request, self._settings.budget_s)

    def _leave_queue(self, request: _Request) -> None:
        self._queued.add(request.client, -1)
        queue = self._queues.pop(request.client)
        del queue[request]
        if queue:
            self._queues[request.client] = queue

    def _dequeue_soon(self) -> None:
        if self._queues and self._dequeuing is None:
            self._dequeuing = asyncio.get_running_loop().call_soon(self._dequeue)

    def _dequeue(self) -> None:
        """Start some queued requests, round robin among the clients that are below their quota."""
        self._dequeuing = None
        clients = list(islice(filterfalse(self._in_flight.refusal, self._queues), DEQUEUED_AT_ONCE))
        for client in (clients * DEQUEUED_PER_CLIENT)[:DEQUEUED_AT_ONCE]:
            if client not in self._queues or self._in_flight.refusal(client):
                continue
            request = next(iter(self._queues[client]))
            if request.timeouts is not None and request.expired is None:
                if request.timeouts.expire_if_due(request):
                    continue
                # Its time starts again. Otherwise a queue that stays full would leave no time for a reply.
                request.timeouts.discard(request)
            self._leave_queue(request)
            if not (self._answer_from_cache(request) or self._answer_from_failures(request, self._clock())):
                self._start(request)
        if clients:
            self._dequeue_soon()

    # Servers

    def _start(self, request: _Request) -> None:
        request.count("dns.forward.queries")
        try:
            loop = self._open_poller().loop
        except OSError:
            request.count("dns.forward.errors")
            _answer(request, None)
            return
        self._in_flight.add(request.client, 1)
        key = request.source, request.key, request.tcp
        lookup = self._pending.get(key)
        if lookup:
            request.count("dns.forward.joined")
            lookup.requests.append(request)
            return
        if self.health.all_fail(request.source.servers):
            self._all_failing += 1
        servers = self.health.in_order(request.source.servers, may_loop=not request.source.has_rule)
        lookup = self._pending[key] = _Lookup(request, servers, loop.time() + self._settings.budget_s)
        self._try_next(lookup)

    def _open_poller(self) -> Poller:
        if self._poller is None:
            self._poller = Poller()
            self._attempts = Timeouts(self._settings.server_timeout_s, self._on_timeout)
        return self._poller

    def _try_next(self, lookup: _Lookup) -> None:
        """Send the query to the next server. If no attempt is left, wait for the silent servers until the
        deadline, or finish the lookup if there are none.
        """
        if not lookup.servers and not lookup.exchanges:
            self._finish(lookup)
            return
        first = lookup.requests[0]
        poller = self._open_poller()
        wait_s = lookup.deadline - poller.loop.time()
        server = lookup.servers.pop(0) if lookup.servers else None
        lookup.current = server
        if server is not None and server in lookup.exchanges:
            lookup.exchanges[server].resend()
        elif server is not None:
            if lookup.exchanges and self._in_flight.total > BUSY_SHARE * self._settings.in_flight:
                _close_exchanges(lookup)
            done = partial(self._on_result, lookup, server, self._clock())
            exchange = Exchange(poller, first.query, server, first.count, done, tcp=first.tcp)
            lookup.exchanges[server] = exchange
            if exchange.is_sent:
                lookup.is_sent = True
        self._stop_timers(lookup)
        if server is not None and wait_s >= self._settings.server_timeout_s:
            self._attempts.add(lookup)
        else:
            lookup.timer = poller.loop.call_later(wait_s, self._on_deadline, lookup, wait_s)

    def _stop_timers(self, lookup: _Lookup) -> None:
        if lookup.timer is not None:
            lookup.timer.cancel()
        self._attempts.discard(lookup)

    def _on_timeout(self, lookup: _Lookup) -> None:
        first = lookup.requests[0]
        server = lookup.current
        assert server is not None
        first.count("dns.forward.timeouts")
        self._times.add(server, None, self._settings.server_timeout_s)
        self.health.has_failed(server, first.source.vpc_id)
        self._try_next(lookup)

    def _on_deadline(self, lookup: _Lookup, waited_s: float) -> None:
        lookup.requests[0].count("dns.forward.out_of_time")
        if lookup.current is not None:
            self._times.add(lookup.current, None, max(0.0, waited_s))
        if lookup.last is not None and lookup.last.is_lame:
            lookup.last = None  # it would deny records that the silent server may have
        self._finish(lookup)

    def _on_result(self, lookup: _Lookup, server: Upstream, began: float, result: Reply | Exception) -> None:
        first = lookup.requests[0]
        del lookup.exchanges[server]
        self._times.add(server, result.rcode if isinstance(result, Reply) else None, self._clock() - began)
        if isinstance(result, Reply):
            result.server = server
            lookup.last = result
            if not _is_error(result):
                self._finish(lookup)
                return
        else:
            first.count("dns.forward.errors")
            self.health.has_failed(server, first.source.vpc_id)
        lookup.servers = [each for each in lookup.servers if each != server]
        if lookup.current is None or lookup.current == server:
            self._try_next(lookup)

    def _finish(self, lookup: _Lookup) -> None:
        first = lookup.requests[0]
        reply = lookup.last
        source = first.source
        key = (first.source, first.key, first.tcp)
        del self._pending[key]
        _close_exchanges(lookup)
        self._stop_timers(lookup)
        if reply is not None and reply.is_conclusive:
            lifetime = reply.lifetime(source.cache_s, source.negative_cache_s)
            self._cache.put(source, first.key, reply, lifetime, self._clock())
            self._failures.discard(key)
        elif lookup.is_sent and (reply is None or not reply.truncated):
            self._failures.put(key, reply, self._clock())
        has_failed = reply is None or _is_error(reply)
        for request in lookup.requests:
            self._in_flight.add(request.client, -1)
            if has_failed:
                self._fail(request, reply)
            else:
                _answer(request, reply)
        self._dequeue_soon()

    async def _probe(self, query: Query, server: Upstream) -> None:
        results: asyncio.Queue[Reply | Exception] = asyncio.Queue()
        exchange = Exchange(self._open_poller(), query, server, uncounted, results.put_nowait, tcp=False)
        try:
            async with asyncio.timeout(self._settings.probe_s):
                result = await results.get()
            if isinstance(result, Exception):
                raise result
        finally:
            exchange.close()


def _is_error(reply: Reply) -> bool:
    return reply.rcode in TRY_NEXT or reply.is_lame


def _close_exchanges(lookup: _Lookup) -> None:
    while lookup.exchanges:
        lookup.exchanges.popitem()[1].close()


def _answer(request: _Request, reply: Reply | None, age: int = 0) -> None:
    """Give the reply to the request's callback, unless that was called already.

    If `reply` is None, the client gets the request's expired cached reply with the TTL `STALE_TTL`, if there
    is one.
    """
    on_reply = request.on_reply
    request.on_reply = None
    if on_reply is None:
        return
    if request.timeouts is not None:
        request.timeouts.discard(request)
    if reply is None and request.expired is not None:
        request.count("dns.cache.stale")
        reply = stale(request.expired.reply, STALE_TTL)
    try:
        on_reply(reply, age)
    except Exception:  # other clients wait for the same reply
        log.exception("answer a forwarded query of %s", request.client[1])


def uncounted(event: str) -> None:
    pass


def _prefetch_from(entry: CachedReply) -> float:
    lifetime = entry.expires - entry.stored
    return entry.expires - (PREFETCH_SHARE * lifetime if lifetime >= PREFETCH_LIFETIME_S else 0)


def _hit(entry: CachedReply, now: float) -> CacheHit:
    age = int(now - entry.stored)
    return new_tuple(CacheHit, (entry.reply, age, min(entry.expires, entry.stored + age + 1)))


def _key(query: Query) -> CacheKey:
    return new_tuple(CacheKey, (query.qname, query.qtype, query.do, bool(query.flags & CD)))


def with_qname(query: Query, qname: bytes) -> Query:
    """Return `query` with another name, to follow an alias."""
    return Query(query.ident, query.flags, qname + query.question[len(query.qname) :], query.edns)
