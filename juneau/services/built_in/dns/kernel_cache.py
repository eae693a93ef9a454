"""Admission to the kernel's DNS cache: which replies are stored, how often, and how their hits are counted.

BPF answers repeated queries from that cache. Each VPC has quotas for a *window* of one second: for the
queries that are considered for the cache, and for the replies that are stored.

A reply is built anew from the node's current view of the cluster, and stored in the same step of the event
loop. So no change can come between the two.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from juneau.model.ids import TenantId
from juneau.model.kernel_dns_cache import (
    MAX_QUERY_BYTES,
    MAX_RECORDS,
    MAX_REPLY_BYTES,
    Freshness,
    KernelDnsCache,
    KernelReply,
    Scope,
)
from juneau.netstack.types import Malformed
from juneau.services.built_in.dns.message import (
    HEADER,
    RCODE,
    RR,
    TCP_MAX,
    Answer,
    Query,
    Reject,
    Type,
    build_answer,
    parse_query,
    read_rr,
)
from juneau.services.built_in.dns.resolver import RCODE_EVENTS, Resolver
from juneau.services.built_in.dns.statistics import shape_of
from juneau.services.built_in.dns.upstream_replies import Reply, build_from_reply

WINDOW_S: Final = 1.0
"""The length of a window in seconds. In each window, a VPC has quotas for the queries that are considered for
the cache and for the replies that are stored. They bound what the cache adds to the cost of a flood.
"""
EXAMINED: Final = 500
"""The number of a VPC's queries that are considered for the cache in one window (`WINDOW_S`) if none is a
repeat. After that, no reply is stored until the next window.
"""
EXAMINED_PER_REPEAT: Final = 16
"""The number by which a VPC's quota of queries that are considered for the cache grows in the current window,
for each query that is seen a second time in it. So only a flood of unique names soon uses up that quota.
"""
STORED: Final = 500
STORED_AT_FIRST_USE: Final = 50
"""Once the resolver has tried to store this many replies of a VPC in a window, a reply is stored only when
its query is repeated within the window.
"""
_TTL_BEFORE_DATA: Final = RR.size - 4
_EVENTS: Final = ("udp.requests", "udp.responses", "dns.queries_udp", "dns.kernel_cache.hits")


@dataclass(slots=True)
class _Window:
    to_examine: int = EXAMINED
    stored: int = 0
    uses: dict[tuple[int, bytes], int] = field(default_factory=dict)
    """How often each query was seen in this window, by Subnet id and the query's bytes after its id."""


class KernelCacheAdmission:
    def __init__(self, cache: KernelDnsCache, resolver: Resolver) -> None:
        self._cache = cache
        self._resolver = resolver
        self._windows: dict[int, _Window] = {}
        self.throttled: set[int] = set()
        """The ids of the VPCs that have used up a quota of the current window. A hot path can test this set
        to save the call of `offer`.
        """
        resolver.on_invalidated = self._invalidate
        resolver.on_scopes_invalidated = self._invalidate

    def offer(self, messages: Iterable[bytes], tenant: TenantId, events: Counter[str]) -> None:
        """Store the replies to these queries in the kernel's cache, as far as the VPC's quotas allow and BPF
        can repeat them. Stored replies count their later hits in `events`.

        The resolver has just answered the queries over UDP. They may contain any bytes.
        """
        if not self._windows:
            asyncio.get_running_loop().call_later(WINDOW_S, self.end_window)
        window = self._windows.get(tenant.vpc_id)
        if window is None:
            window = _Window()
            self._windows[tenant.vpc_id] = window
        for message in messages:
            if not window.to_examine or window.stored >= STORED:
                self.throttled.add(tenant.vpc_id)
                return
            window.to_examine -= 1
            if len(message) > MAX_QUERY_BYTES:
                continue
            key = tenant.subnet_id, message[2:]
            uses = window.uses.get(key, 0) + 1
            window.uses[key] = uses
            # Further uses were queued before the reply was stored, or it cannot be stored.
            if uses == 2 or (uses == 1 and window.stored < STORED_AT_FIRST_USE):
                window.stored += 1
                if uses > 1:
                    window.to_examine += EXAMINED_PER_REPEAT
                self._store(message, tenant, events, is_repeated=uses > 1)

    def end_window(self) -> None:
        self._windows.clear()
        self.throttled.clear()

    def _invalidate(self, vpc_id: int, scopes: Collection[Scope] | None = None) -> None:
        self._cache.invalidate(vpc_id, scopes)
        window = self._windows.get(vpc_id)
        if window:
            window.uses.clear()

    def _store(self, message: bytes, tenant: TenantId, events: Counter[str], *, is_repeated: bool) -> None:
        try:
            query = parse_query(message)
        except Reject:
            return
        found = self._resolver.repeatable(query, tenant)
        if found is None:
            return
        reply = _of_answer(query, found) if isinstance(found, Answer) else _of_upstream(query, *found)
        if reply is None or len(reply.message) > MAX_REPLY_BYTES:
            return
        names: tuple[str, ...] = (*_EVENTS, RCODE_EVENTS[reply.message[3] & RCODE])
        if not isinstance(found, Answer):
            names += ("dns.cache.hits",)
        shape = shape_of(tenant.vpc_id, False, query.qtype, len(message), reply.message)
        on_hits = partial(self._count, tenant, events, names, shape)
        try:
            reply = reply._replace(scopes=self._resolver.scopes_of(query, reply.message, tenant))
        except Malformed:
            return
        self._cache.store(tenant, message, reply, on_hits, is_repeated=is_repeated)

    def _count(
        self, tenant: TenantId, events: Counter[str], names: Iterable[str], shape: bytes, hits: int
    ) -> None:
        for name in names:
            events[name] += hits
        self._resolver.count_repeats(tenant, shape, hits)


def _of_answer(query: Query, answer: Answer) -> KernelReply | None:
    """Return an answer from the cluster's own data in the form for the kernel's cache, or None if BPF cannot
    repeat it.

    That is so with more than 32 (`MAX_RECORDS`) answer records, or more than one additional record. It is
    also so with several answer records besides CNAMEs, unless they are A records with one name and TTL: they
    must come in a random order, and BPF can shuffle no others.
    """
    if len(answer.answers) > MAX_RECORDS or len(answer.additional) > 1:
        return None

    message = build_answer(query, answer, TCP_MAX)
    offsets = _data_offsets(query, message)
    reply = KernelReply(message, [at - _TTL_BEFORE_DATA for at in offsets])

    final = [record for record in answer.answers if record.rtype != Type.CNAME]
    if len(final) < 2:
        return reply  # nothing to shuffle

    # BPF swaps only the addresses, so the records must be equal in all else.
    if {record[:3] for record in final} != {(final[0].owner, Type.A, final[0].ttl)}:
        return None

    # They follow the CNAMEs, and are of equal size.
    places = offsets[len(answer.answers) - len(final) : len(answer.answers)]
    record_bytes = places[1] - places[0]
    return reply._replace(shuffled=range(places[0], places[-1] + 1, record_bytes))


def _of_upstream(query: Query, reply: Reply, freshness: Freshness) -> KernelReply:
    start = HEADER.size + len(query.question)
    ttl_offsets = [start + at for at, _ in reply.ttls]
    return KernelReply(build_from_reply(query, reply, TCP_MAX), ttl_offsets, freshness=freshness)


def _data_offsets(query: Query, message: bytes) -> list[int]:
    """Return where the data of each record begins, except that of OPT."""
    offsets = []
    at = HEADER.size + len(query.question)
    while at < len(message):
        at, rtype, _, _, length = read_rr(message, at)
        if rtype != Type.OPT:
            offsets.append(at)
        at += length
    return offsets
