"""Cache of complete answers in wire format, keyed by the bytes of the query: a hit parses and builds nothing.

Queries and answers are without their id here. Each Subnet has its own limit, and two dictionaries of answers:
new answers go into `recent`, and when that is full, it replaces `older`. An NXDOMAIN template is a stored
answer from which the answers for other missing names of the same length are built.
"""

from __future__ import annotations

import math
from collections.abc import Container
from typing import Final, TypeAlias

from juneau.model.cluster import Vpc
from juneau.model.ids import TenantId
from juneau.services.built_in.dns.cluster_zone import Zone
from juneau.services.built_in.dns.message import HEADER, U16

NEVER: Final = math.inf
"""The expiry time of answers from the cluster's own data. They stay until the cluster changes or they are
evicted, so a hit on one does not read the clock.
"""
HOT_PER_TENANT: Final = 4096
HOT_IN_ALL: Final = 100_000
"""The limit of cached answers for all Subnets together, which take about 40 MB. Above it, the whole cache is
cleared.
"""
HOT_MAX_QUERY: Final = 300
"""The size in bytes of the longest query whose answer is cached. A longer query has options that differ each
time, so its answer would not be used again.
"""
MAX_PATTERNS: Final = 256
"""The most NXDOMAIN templates per Subnet. A client needs one for each query type and each length of a name.
At the limit, all of the Subnet's templates are dropped.
"""
_NAME_AT: Final = HEADER.size - U16.size

HotAnswer: TypeAlias = tuple[bytes, str, bytes, float]
"""A cached answer, as a plain tuple for speed. Its four members are: the answer's bytes; the name of the
event counter to increase when it is sent, such as `dns.NXDOMAIN`; the key under which the metrics count it,
which packs its VPC, transport, query type, response code and sizes; and its expiry time in seconds of the
resolver's clock, or infinity (`NEVER`).
"""

HotKey: TypeAlias = bytes | tuple[bytes]
"""The key of a cached answer, which is the query. Over TCP it is wrapped in a tuple, so that it never equals
a query over UDP.
"""


class NxdomainTemplates:
    """Builds NXDOMAIN answers for missing names in the cluster zone, even if a name was never queried before.

    Two such queries that differ only in the name, and not in its length, get answers that differ only in the
    name. So the resolver's answer to one is the template for all others.
    """

    def __init__(self, zone: Zone, vpc: Vpc, endpoints: Container[bytes]) -> None:
        """Create an empty set of templates. `endpoints` has the DNS names of the VPC's VpcEndpoints, which
        take precedence over the cluster zone and so never get an answer from a template.
        """
        self._zone = zone
        self._vpc = vpc
        self._endpoints = endpoints
        self._patterns: dict[tuple[bytes, int, bytes], tuple[bytes, bytes, str, bytes]] = {}
        """The templates. A key is a query's header, the offset after its name, and the bytes after that. A
        value is the answer's header, its bytes after the name, the name of its event counter, and the key
        under which the metrics count it.
        """

    def learn(self, query: bytes, name: bytes, hot: HotAnswer) -> None:
        """Store `hot`, the NXDOMAIN answer to `query`, as the template for queries that differ only in a name
        of the same length. `name` is the queried name in wire form.
        """
        if len(self._patterns) >= MAX_PATTERNS:
            self._patterns.clear()
        wire, event, shape, _ = hot
        end = _NAME_AT + len(name)
        self._patterns[query[:_NAME_AT], end, query[end:]] = wire[:_NAME_AT], wire[end:], event, shape

    def answer(self, query: bytes) -> HotAnswer | None:
        """Return an NXDOMAIN answer from a template, or None if the resolver must answer. `query` may contain
        any bytes.
        """
        end = query.find(0, _NAME_AT) + 1
        pattern = self._patterns.get((query[:_NAME_AT], end, query[end:]))
        if pattern is None:
            return None
        asked = query[_NAME_AT:end]
        name = asked.lower()
        if name in self._endpoints or not self._zone.surely_lacks(name, self._vpc):
            return None
        header, rest, event, shape = pattern
        return header + asked + rest, event, shape, NEVER


class TenantAnswers:
    __slots__ = ("missing", "older", "recent")

    def __init__(self) -> None:
        self.recent: dict[HotKey, HotAnswer] = {}
        self.older: dict[HotKey, HotAnswer] = {}
        """The answers that were in `recent` when it last became full. An entry that is hit moves back to
        `recent`.
        """
        self.missing: NxdomainTemplates | None = None


class HotAnswers:
    """Answers by tenant and query: the same bytes from the same Subnet get the same answer.

    The key is the whole query, so it includes letter case, EDNS and flags.
    """

    def __init__(self) -> None:
        self.tenants: dict[TenantId, TenantAnswers] = {}
        self._tenants_by_vpc: dict[int, set[TenantId]] = {}
        self._stored = 0
        """The count that is compared with `HOT_IN_ALL`: the answers stored since the last `clear`, minus
        those dropped with a Subnet's `older` table. Replaced and forgotten answers still count.
        """

    def of(self, tenant: TenantId) -> TenantAnswers:
        if tenant not in self.tenants:
            self.tenants[tenant] = TenantAnswers()
            self._tenants_by_vpc.setdefault(tenant.vpc_id, set()).add(tenant)
        return self.tenants[tenant]

    def recall(self, answers: TenantAnswers, key: HotKey) -> HotAnswer | None:
        """Look for an answer that `answers.recent` lacks, in `answers.older` and then, for a query over UDP,
        among the NXDOMAIN templates. Store it in `answers.recent` and return it, even if it has expired.
        Return None if there is none.
        """
        hot = answers.older.pop(key, None)
        if hot is None and answers.missing is not None and isinstance(key, bytes):
            hot = answers.missing.answer(key)
        if hot is not None:
            self.store(answers, key, hot)
        return hot

    def store(self, answers: TenantAnswers, key: HotKey, hot: HotAnswer) -> None:
        if len(answers.recent) >= HOT_PER_TENANT:
            self._stored -= len(answers.older)  # so that a flood does not clear the answers of others
            answers.older = answers.recent
            answers.recent = {}
        answers.recent[key] = hot
        self._stored += 1
        if self._stored > HOT_IN_ALL:
            self.clear()

    def forget(self, vpc_id: int) -> None:
        for tenant in self._tenants_by_vpc.pop(vpc_id, ()):
            del self.tenants[tenant]

    def clear(self) -> None:
        self.tenants.clear()
        self._tenants_by_vpc.clear()
        self._stored = 0
