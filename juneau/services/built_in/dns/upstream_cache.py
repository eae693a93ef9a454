"""The caches of upstream replies and failures. Each VPC has its own limit, so none can evict another's."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from typing import Final, NamedTuple, TypeAlias

from juneau.services.built_in.dns.settings import Upstream
from juneau.services.built_in.dns.upstream_replies import Reply

MAX_VPCS: Final = 4096
MAX_BODY: Final = 4096
"""The size in bytes of the largest reply that is cached, without its header and question."""
MAX_FAILURE_S: Final = 8
"""The most seconds for which a failed lookup is cached. The first failure is cached for 1 s, and each further
one twice as long, up to this or the VPC's negative caching limit (RFC 9520 section 3.2). It is short, because
clients get errors for so long after the servers have recovered.
"""
FAILURES_PER_VPC: Final = 1024
_BACKOFF_RESET_S: Final = 60
"""A lookup that fails this many seconds after its last cached failure has expired counts as failing for the
first time, so its backoff starts again.
"""


class CacheKey(NamedTuple):
    qname: bytes
    qtype: int
    do: bool
    cd: bool


class CachedReply:
    __slots__ = ("asked", "asked_at_age", "expires", "reply", "retry_at", "stored")

    def __init__(self, reply: Reply, stored: float, expires: float) -> None:
        self.reply = reply
        self.stored = stored
        self.expires = expires
        self.asked = 0
        """The number of distinct seconds in which a client has asked for the reply, which decides whether it
        is prefetched. Queries are not counted singly, because faster caches answer the repeats within one
        second.
        """
        self.asked_at_age = -1
        self.retry_at = 0.0
        """The time before which the reply is not refreshed, because the last attempt failed or a prefetch has
        begun.
        """


class CacheHit(NamedTuple):
    """A cached reply."""

    reply: Reply
    age: int
    """The reply's age in whole seconds, which is subtracted from its TTLs."""
    until: float
    """The time at which the reply expires or becomes one second older, so that `age` is no longer correct."""


class UpstreamConfig(NamedTuple):
    """The upstream servers and cache settings for queries of a VPC. Part of the cache key."""

    vpc_id: int
    servers: tuple[Upstream, ...]
    # Operators set the next three; see `DnsSettings`.
    cache_s: int = 3600
    negative_cache_s: int = 300
    stale_s: int = 3600
    is_chosen: bool = True
    """Whether the servers were configured for this VPC. Otherwise they are the node's nameservers."""
    has_rule: bool = False
    """Whether the servers come from a forward rule, and so serve only some domains."""


LookupKey: TypeAlias = tuple[UpstreamConfig, CacheKey, bool]
"""The key that identical lookups share: the servers and cache settings, the question with its DO and CD
flags, and whether a truncated reply is requested again over TCP.
"""


class ReplyCache:
    """The cache of upstream replies, with a limit per VPC. In all methods, `now` is in seconds of the same
    clock.
    """

    def __init__(self, entries_per_vpc: int) -> None:
        self._limit = entries_per_vpc
        self.evictions = 0
        self._vpcs: OrderedDict[int, OrderedDict[tuple[UpstreamConfig, CacheKey], CachedReply]] = (
            OrderedDict()
        )

    def get(self, source: UpstreamConfig, key: CacheKey, now: float) -> CachedReply | None:
        """Return the entry, which may have expired up to `source.stale_s` seconds ago, or None. An older one
        is deleted.
        """
        entries = self._vpcs.get(source.vpc_id)
        entry = entries.get((source, key)) if entries else None
        if entries is None or entry is None:
            return None
        if now >= entry.expires + source.stale_s:
            del entries[source, key]
            return None
        entries.move_to_end((source, key))
        return entry

    def put(self, source: UpstreamConfig, key: CacheKey, reply: Reply, lifetime: int, now: float) -> None:
        """Cache `reply` for `lifetime` seconds, in place of any older entry. If `lifetime` is 0 or the reply
        exceeds `MAX_BODY`, the older entry is only deleted. A full cache evicts the VPC's least recently used
        entry.
        """
        entries = self._vpcs.get(source.vpc_id)
        if entries is None:
            entries = self._vpcs[source.vpc_id] = OrderedDict()
        self._vpcs.move_to_end(source.vpc_id)
        entries.pop((source, key), None)
        if lifetime > 0 and len(reply.body) <= MAX_BODY:
            entries[source, key] = CachedReply(reply, now, now + lifetime)
        if len(entries) > self._limit:
            entries.popitem(last=False)
            self.evictions += 1
        if len(self._vpcs) > MAX_VPCS:
            self.evictions += len(self._vpcs.popitem(last=False)[1])

    @property
    def size(self) -> int:
        return sum(map(len, self._vpcs.values()))

    def items(self) -> Iterator[tuple[UpstreamConfig, CacheKey, CachedReply]]:
        for entries in self._vpcs.values():
            for (source, key), entry in entries.items():
                yield source, key, entry

    def drop(self, vpc_id: int) -> None:
        self._vpcs.pop(vpc_id, None)


class Failure(NamedTuple):
    reply: Reply | None
    """The last error reply without its records, or None if no server has replied."""
    seconds: int
    until: float


class FailureCache:
    """The lookups that have recently failed, because no server replied or all sent errors. They are not
    repeated for some seconds. They have their own cache, so that they evict no replies.
    """

    def __init__(self) -> None:
        self._vpcs: dict[int, OrderedDict[LookupKey, Failure]] = {}

    def get(self, key: LookupKey, now: float) -> Failure | None:
        entries = self._vpcs.get(key[0].vpc_id)
        found = entries.get(key) if entries else None
        return found if found is not None and now < found.until else None

    def put(self, key: LookupKey, reply: Reply | None, now: float) -> None:
        entries = self._vpcs.setdefault(key[0].vpc_id, OrderedDict())
        last = entries.pop(key, None)
        seconds = 1
        if last is not None and now < last.until + _BACKOFF_RESET_S:
            seconds = max(1, min(2 * last.seconds, MAX_FAILURE_S, key[0].negative_cache_s))
        error = None if reply is None else Reply(reply.rcode, reply.flags, b"", (0, 0, 0))
        entries[key] = Failure(error, seconds, now + seconds)
        if len(entries) > FAILURES_PER_VPC:
            entries.popitem(last=False)

    def discard(self, key: LookupKey) -> None:
        entries = self._vpcs.get(key[0].vpc_id)
        if entries:
            entries.pop(key, None)

    def drop(self, vpc_id: int) -> None:
        self._vpcs.pop(vpc_id, None)
