"""The resolver: answers queries from local data at once, and others by forwarding them to an upstream server.

One resolver serves all VPCs of a process, and the same name can have a different answer in each. Most queries
are repeats, so they are answered from three caches: the kernel's, which BPF serves; `HotAnswers`, which has
complete answers by the bytes of the query; and the forwarder's cache of upstream replies.

`Resolver._decide` has the order of the decisions, for clients and for the kernel's cache alike: invalid
queries, local names (in the order of `LocalNames.find`), aliases of services, `OutsideNames`, cached replies,
upstream servers.

A *tenant* is a Subnet of a VPC. `OutsideNames` has the outside names that its Pods may resolve. A
*grant* is a BPF map entry that allows egress to an address to which an allowed name has resolved.

A change must keep this: every cache is keyed by the VPC or the Subnet, and `forget` drops the answers that a
change of the cluster affects. No name leaves the node unless `OutsideNames` allows it. A reply gets its
grants before any client gets the reply.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final, Protocol, TypeAlias

from juneau.model.cluster import CLUSTER_DOMAIN, ClusterView, Subnet, Vpc
from juneau.model.ids import TenantId
from juneau.model.kernel_dns_cache import Freshness, Scope
from juneau.model.name_grants import NameGrants
from juneau.model.pod_identity import PodIdentity
from juneau.model.view_change import AffectedVpcs
from juneau.netstack.types import Malformed, new_tuple
from juneau.services.built_in.dns import names, scopes
from juneau.services.built_in.dns.answer_cache import (
    HOT_MAX_QUERY,
    NEVER,
    HotAnswer,
    HotAnswers,
    NxdomainTemplates,
    TenantAnswers,
)
from juneau.services.built_in.dns.answer_grants import AnswerGrants
from juneau.services.built_in.dns.cluster_zone import any_answer
from juneau.services.built_in.dns.forwarder import Count, Forwarder, OnReply, uncounted, with_qname
from juneau.services.built_in.dns.local_names import MAX_CHAIN, Alias, LocalNames
from juneau.services.built_in.dns.message import (
    CLASS_IN,
    TC,
    TCP_MAX,
    Answer,
    Query,
    Rcode,
    Record,
    Reject,
    Type,
    build_answer,
    build_reject,
    parse_query,
    type_text,
)
from juneau.services.built_in.dns.outside_names import OutsideNames
from juneau.services.built_in.dns.querylog import QueryLog
from juneau.services.built_in.dns.settings import (
    DnsSettings,
    ResolverSettings,
    Upstream,
    parse_upstream,
    read_resolv_conf,
)
from juneau.services.built_in.dns.statistics import Statistics
from juneau.services.built_in.dns.upstream_cache import CacheHit, UpstreamConfig
from juneau.services.built_in.dns.upstream_replies import Reply, build_from_reply, records_of
from juneau.services.metrics import Family

log = logging.getLogger(__name__)

RESOLV_CONF_S: Final = 2.0
"""The number of seconds after which the next uncached query reads resolv.conf again. The file is also read
again after a change of more than one object in the cluster.
"""
KEPT_RCODES: Final = frozenset({Rcode.NOERROR, Rcode.NXDOMAIN})
"""The response codes of the local answers that may be cached."""
RCODE_EVENTS: Final = {int(rcode): f"dns.{rcode.name}" for rcode in Rcode}
META_TYPES: Final = range(128, 256)
"""Query types that do not ask for data, such as zone transfers and TKEY (RFC 6895 section 3.1). They get
REFUSED, except for ANY.
"""

_NO_ANSWERS: Final = TenantAnswers()
_DEFAULT: Final = DnsSettings()


class Pending:
    """An answer that needs an upstream server. The query is forwarded only by `start(send)`, which later
    passes the answer in wire form to `send`, or by `await pending()`, which returns it.
    """

    # Fields instead of closures: a full queue has thousands of these, which the garbage collector traverses.
    __slots__ = ("_resolver", "_send", "alias", "began", "caller", "count", "query", "size", "source", "tcp")

    def __init__(
        self,
        resolver: Resolver,
        query: Query,
        alias: Alias | None,
        source: UpstreamConfig,
        caller: QuerySender,
        count: Count,
        tcp: bool,
    ) -> None:
        self._resolver = resolver
        self.query = query
        self.alias = alias
        self.source = source
        self.caller = caller
        self.count = count
        self.tcp = tcp
        self.size = 0
        """The size of the query in bytes."""
        self.began = 0.0
        """The time at which the query arrived."""

    def start(self, send: Callable[[bytes], None]) -> None:
        self._send = send
        self._ask(self._on_reply)

    async def __call__(self) -> bytes:
        replied: asyncio.Future[tuple[Reply | None, int]] = asyncio.get_running_loop().create_future()

        def on_reply(reply: Reply | None, age: int) -> None:
            if not replied.cancelled():
                replied.set_result((reply, age))

        self._ask(on_reply)
        result = await replied
        return self._resolver.complete(self, result[0], result[1])

    def _ask(self, on_reply: OnReply) -> None:
        if self.alias is None:
            query = _outgoing(self.query, self.caller)
            tcp = self.tcp
        else:
            query = with_qname(self.query, self.alias.target)
            tcp = True
        self._resolver.forwarder.ask(query, self.source, self.caller.client, self.count, tcp, on_reply)

    def _on_reply(self, reply: Reply | None, age: int) -> None:
        self._send(self._resolver.complete(self, reply, age))


Outcome: TypeAlias = bytes | Pending | None
"""The result of a query: the answer, an answer that is still pending, or None if the client must get no
answer.
"""


class FromPod(Protocol):
    """A datagram or a connection that knows the Pod that sent it. The Pod is looked up only for a denied
    query.
    """

    @property
    def pod(self) -> PodIdentity | None: ...


class _Policy:
    """A Subnet's DNS settings, with plain copies of what each query reads: whether there is an
    alias, a forward rule or a query log. The attributes of `DnsSettings` are slow to read.
    """

    __slots__ = ("has_aliases", "has_rules", "outside", "query_log", "settings", "source")

    def __init__(self, settings: DnsSettings, source: UpstreamConfig, outside: OutsideNames) -> None:
        self.settings = settings
        self.has_aliases = bool(settings.aliases)
        self.outside = outside
        self.has_rules = bool(settings.forward)
        self.query_log = settings.query_log
        self.source = source
        """The upstream servers and cache settings for names that have no forward rule."""


class QuerySender:
    __slots__ = ("client", "policy", "settings", "subnet", "vpc", "vpc_id")

    def __init__(self, vpc: Vpc, vpc_id: int, subnet: Subnet, client: str, policy: _Policy) -> None:
        """Describe the sender of a query. `client` is the Pod's address, or "" if the resolver asks on its
        own.
        """
        self.vpc = vpc
        self.vpc_id = vpc_id
        self.subnet = subnet
        self.client = client
        self.policy = policy
        self.settings = policy.settings


class Resolver:
    """The resolver of a node. It never uses the cached answers of one VPC for another."""

    def __init__(
        self,
        settings: ResolverSettings,
        view: Callable[[], ClusterView],
        settings_of: Callable[[TenantId], DnsSettings] = lambda tenant: _DEFAULT,
        *,
        clock: Callable[[], float] = time.monotonic,
        rng: random.Random | None = None,
        grants: NameGrants | None = None,
    ) -> None:
        """Create the resolver. `settings_of` returns the DNS settings that operators have chosen for a
        Subnet.
        """
        self._settings = settings
        self._view = view
        self._clock = clock
        self._settings_of = settings_of
        self.forwarder = Forwarder(settings, clock=clock)
        self._rng = rng or random.Random()
        self.log = QueryLog()
        self.on_invalidated: Callable[[int], None] = lambda vpc_id: None
        """A callback that gets a VPC's id when any answer for that VPC may have changed."""
        self.on_scopes_invalidated: Callable[[int, Collection[Scope]], None] = lambda vpc_id, scopes: None
        """A callback that gets a VPC's id and some scopes (groups of names that are invalidated together). It
        is called instead of `on_invalidated` if only the answers in these scopes may have changed.
        """
        self.on_denied: Callable[[TenantId, str, str, PodIdentity | None], None] = lambda *_: None
        """A callback for each query for a denied name. It gets the tenant, the client's address, the
        name and the Pod.
        """
        self._grants: AnswerGrants | None = None
        self._evicted_grants: Counter[str] = Counter()
        """The number of egress grants that were evicted before their expiry because a quota was full, by VPC
        name.
        """
        if grants is not None:
            self._grants = AnswerGrants(grants, view, clock)
            grants.on_evicted = self._on_grant_evicted
        self._policies: dict[TenantId, _Policy] = {}
        self._outside: dict[int, dict[int, OutsideNames]] = {}
        """The outside names by the ids of VPC and Subnet. Unlike `_policies`, they outlast the frequent
        changes of Pods and Services, because their lists can be long.
        """
        self._use(ClusterView(synced=False))
        self._hot = HotAnswers()
        self._statistics = Statistics()
        self._upstreams = self._read_upstreams()
        self._upstreams_until = clock() + RESOLV_CONF_S

    def close(self) -> None:
        self.forwarder.close()

    def families(self) -> Iterator[Family]:
        yield from self._statistics.families(self._view())
        yield from self.forwarder.families()
        evicted = {(vpc,): number for vpc, number in self._evicted_grants.items()}
        yield Family("dns_grant_evictions_total", "DNS grants evicted early by a quota.", ("vpc",), evicted)

    def resolve(
        self,
        message: bytes,
        tenant: TenantId,
        client: str,
        events: Counter[str],
        *,
        tcp: bool = False,
        via: FromPod | None = None,
    ) -> Outcome:
        """Answer `message`, which may contain any bytes, and count events in `events`. This never raises.

        Return the answer in wire form, a `Pending` if an upstream server must be asked, or None if `message`
        is a response or too short. `client` is the Pod's address. `via` is the datagram or connection, which
        names the Pod in a denial.
        """
        answers, _ = self.known_answers((message,), tenant, events, tcp)
        if answers:
            return answers[0]
        return self._resolve(message, tenant, client, via, partial(_add, events), tcp=tcp)

    def known_answers(
        self, messages: Iterable[bytes], tenant: TenantId, events: Counter[str], tcp: bool = False
    ) -> tuple[list[bytes], list[bytes]]:
        """Return two lists: the answers that `HotAnswers` has for `messages`, each with its query's id and
        ready to be sent, and the remaining queries. The answers are counted in `events` and the metrics.
        """
        view = self._view()
        if view is not self.local.view:  # for changes within the same view see `forget`
            self._use(view)
            self._hot.clear()
        known = self._hot.tenants.get(tenant, _NO_ANSWERS)
        shapes = self._statistics.shapes
        answers = []
        left = []
        for message in messages:
            key = (message[2:],) if tcp else message[2:]
            hot = known.recent.get(key) or self._hot.recall(known, key)
            if hot is None:
                left.append(message)
                continue
            wire, event, shape, until = hot
            if until != NEVER:
                if self._clock() >= until:
                    left.append(message)
                    continue
                events["dns.cache.hits"] += 1
            events[event] += 1
            shapes[shape] += 1
            answers.append(message[:2] + wire)
        return answers, left

    def forget(self, vpcs: Collection[Vpc]) -> None:
        """Drop answers and data that were derived from the cluster's objects for these VPCs. Cached upstream
        replies stay, except for a deleted VPC, which also loses its metrics and its query log.
        """
        serial = int(time.time())
        self._policies.clear()
        if isinstance(vpcs, AffectedVpcs):
            affected = scopes.of_change(vpcs.versions, self._view())
        else:
            affected = None
            self._upstreams_until = 0.0
        for vpc in vpcs:
            self.local.zone.forget(vpc.name, serial=serial)
            self.local.private.forget(vpc.name, serial=serial)
            if affected is None:
                self._outside.pop(vpc.vpc_id, None)
                self._invalidate(vpc)
            else:
                self._hot.forget(vpc.vpc_id)
                self.on_scopes_invalidated(vpc.vpc_id, affected)
            if vpc.vpc_id not in self._view().vpc_by_id:  # another VPC may get the id
                self.forwarder.flush(vpc.vpc_id)
                self._statistics.forget(vpc.vpc_id)
                del self._evicted_grants[vpc.name]
                self.log.forget(vpc.name)

    def flush(self, vpc: Vpc) -> int:
        """Drop all cached replies of upstream servers for a VPC. Return how many there were."""
        self._invalidate(vpc)
        return self.forwarder.flush(vpc.vpc_id)

    def _invalidate(self, vpc: Vpc) -> None:
        self._hot.forget(vpc.vpc_id)
        self.on_invalidated(vpc.vpc_id)
        if self._grants is not None:
            self._grants.forget(vpc)

    def _on_grant_evicted(self, vpc_id: int) -> None:
        """Count that one of the VPC's grants was evicted before its expiry, and invalidate the VPC's cached
        answers, because no cache may repeat an address that is no longer allowed.
        """
        vpc = self._view().vpc_by_id.get(vpc_id)
        if vpc:
            self._evicted_grants[vpc.name] += 1
            self._invalidate(vpc)

    def repeatable(self, query: Query, tenant: TenantId) -> Answer | tuple[Reply, Freshness] | None:
        """Return the answer that the kernel's cache may repeat for `query` to every Pod of the Subnet: a
        local `Answer`, or a cached upstream reply and how long it may be served. No counter is increased.

        Return None if no reply is cached, if the answer is an error or a denial, or if the query has EDNS
        options or must be logged.
        """
        caller = self.caller(tenant, "")
        if caller is None or not _may_repeat(query, caller) or self._view() is not self.local.view:
            return None
        outcome = self._decide(query, caller, None, uncounted, tcp=False, is_asked=False)
        if isinstance(outcome, CacheHit):
            return self.forwarder.peek(query, self.source(query.qname, caller))
        return outcome if isinstance(outcome, Answer) and _is_cacheable(outcome) else None

    def scopes_of(self, query: Query, answer: bytes, tenant: TenantId) -> frozenset[Scope]:
        """Return the scopes (groups of names that are invalidated together) of the queried name and of the
        CNAME targets in `answer`. Raises Malformed if `answer` cannot be parsed.
        """
        vpc = self._view().vpc_by_id[tenant.vpc_id]
        chain = query.qname, *(record.data.lower() for record in records_of(answer, Type.CNAME))
        return frozenset(
            scope
            for name in chain
            for scope in scopes.of_name(name, query.qtype, vpc, self.local.zone, self.local.private)
        )

    def count_repeats(self, tenant: TenantId, shape: bytes, times: int) -> None:
        """Add to the metrics that the kernel's cache has sent an answer `times` times. `shape` is the
        answer's key in `Statistics.shapes`, which packs its type, response code and sizes.
        """
        if tenant.vpc_id in self._view().vpc_by_id:
            self._statistics.shapes[shape] += times

    def _resolve(
        self, message: bytes, tenant: TenantId, client: str, via: FromPod | None, count: Count, *, tcp: bool
    ) -> Outcome:
        began = self._clock()
        if began >= self._upstreams_until:
            self._update_upstreams()
        try:
            query = parse_query(message)
        except Reject as reject:
            if reject.rcode is None:
                count("dns.ignored")
                return None
            count(_event(reject.rcode))
            wire = build_reject(message, reject.rcode)
            self._measure(tenant.vpc_id, tcp, 0, len(message), began, wire)
            return wire
        caller = self.caller(tenant, client)
        outcome = self._decide(query, caller, via, count, tcp=tcp, is_asked=True)
        if isinstance(outcome, Pending):
            outcome.size = len(message)
            outcome.began = began
            return outcome
        if isinstance(outcome, CacheHit):
            wire = self._finish_reply(query, outcome.reply, count, tcp=tcp, age=outcome.age)
        else:
            wire = self._finish(query, outcome, count, tcp=tcp)
        shape = self._measure(tenant.vpc_id, tcp, query.qtype, len(message), began, wire)
        if caller is not None and caller.policy.query_log and not _refuse(query):
            self._log(query, caller, wire, "cache" if isinstance(outcome, CacheHit) else "local", began)
        if caller is None or len(message) > HOT_MAX_QUERY or not _may_repeat(query, caller):
            return wire
        # The caching is not a method of its own, because each uncached query would pay for the call.
        key = (message[2:],) if tcp else message[2:]
        if isinstance(outcome, CacheHit):
            hot = wire[2:], _event(outcome.reply.rcode), shape, outcome.until
            self._hot.store(self._hot.of(tenant), key, hot)
        # With several records, each answer has them in another order, so it is not cached.
        elif len(outcome.answers) < 2 and _is_cacheable(outcome):
            hot = wire[2:], _event(outcome.rcode), shape, NEVER
            if outcome.rcode == Rcode.NXDOMAIN and isinstance(key, bytes):
                self._learn_missing(tenant, key, query.qname, hot)
            self._hot.store(self._hot.of(tenant), key, hot)
        return wire

    def _learn_missing(self, tenant: TenantId, query: bytes, name: bytes, hot: HotAnswer) -> None:
        zone = self.local.zone
        vpc = self.local.view.vpc_by_id[tenant.vpc_id]
        if zone.surely_lacks(name, vpc):  # not a name of another zone, nor an alias for a missing one
            known = self._hot.of(tenant)
            if known.missing is None:
                known.missing = NxdomainTemplates(zone, vpc, self.local.private.endpoint_names(vpc))
            known.missing.learn(query, name, hot)

    def _decide(
        self,
        query: Query,
        caller: QuerySender | None,
        via: FromPod | None,
        count: Count,
        *,
        tcp: bool,
        is_asked: bool,
    ) -> Answer | CacheHit | Pending:
        """Return the answer to a query, the cached reply to answer it with, or a lookup that is still to be
        made.

        `is_asked` is False if no client has sent the query. Then no denial is reported, and no prefetch
        starts.
        """
        refused = _refuse(query)
        if refused:
            return refused
        if caller is None or self.forwarder.health.is_own(query):
            count("dns.unknown_tenant" if caller is None else "dns.forward.loop")
            return Answer(Rcode.SERVFAIL)
        found = self.local.follow(query.qname, query.qtype, caller.vpc, caller.subnet.dns)
        if isinstance(found, Answer):
            return found
        if found is None:
            name = query.qname
            aliases: tuple[Record, ...] = ()
        else:
            name = found.target
            aliases = found.records
        if caller.policy.has_aliases and name in caller.settings.aliased_services:
            address = caller.subnet.address_of(caller.settings.aliased_services[name])
            return self.local.of_aliased_service(name, query.qtype, address, aliases)
        if not self.allows(name, caller):
            if is_asked:
                self._report_denial(name, caller, via, count)
            # NXDOMAIN lets a client go on in its search list. Without AA no cache hides a repeat.
            return Answer(Rcode.NXDOMAIN, False, aliases)
        source = self.source(name, caller)
        if found is None:
            if query.qtype == Type.ANY:
                return any_answer(name)
            hit = self.forwarder.lookup(_outgoing(query, caller), source, is_asked=is_asked)
            if hit:
                count("dns.cache.hits")
                replacement = self._instead_of(hit.reply, hit.age, query, source, caller, count)
                return hit if replacement is None else replacement
            count("dns.cache.misses")
        if source.servers:
            return Pending(self, query, found, source, caller, count, tcp)
        return _without_servers(source, aliases, count)

    def _measure(self, vpc_id: int, tcp: bool, qtype: int, size: int, began: float, wire: bytes) -> bytes:
        return self._statistics.add(vpc_id, tcp, qtype, size, wire, self._clock() - began)

    def _log(self, query: Query, caller: QuerySender, wire: bytes, source: str, began: float) -> None:
        """Record the query and its result for `juneau dns log`. `wire` is the answer, `source` is "local",
        "cache" or "upstream", and `began` is the query's arrival time on the resolver's clock.
        """
        name = names.text(query.qname)
        kind = type_text(query.qtype)
        where = (caller.vpc.name, caller.subnet.name, caller.client)
        took = round((self._clock() - began) * 1000, 3)
        rcode = _event(wire[3] & 0x0F).removeprefix("dns.")
        self.log.add(time.time(), *where, name, kind, rcode, source, took)

    def _finish(self, query: Query, answer: Answer, count: Count, *, tcp: bool) -> bytes:
        count(_event(answer.rcode))
        return build_answer(query, answer, TCP_MAX if tcp else query.udp_limit)

    def caller(self, tenant: TenantId, client: str) -> QuerySender | None:
        view = self._view()
        subnet = view.subnet_by_vni.get(tenant.subnet_id)
        vpc = view.vpcs.get(subnet.vpc) if subnet else None
        if subnet is None or vpc is None or vpc.vpc_id != tenant.vpc_id:
            return None
        settings = self._settings_of(tenant)
        policy = self._policies.get(tenant)
        if policy is None or policy.settings is not settings:
            source = self._source(tenant.vpc_id, settings, settings.upstreams, has_rule=False)
            of_vpc = self._outside.setdefault(tenant.vpc_id, {})
            outside = of_vpc.get(subnet.vni)
            if outside is None or outside.settings is not settings:
                outside = of_vpc[subnet.vni] = OutsideNames(view, subnet, settings)
            policy = self._policies[tenant] = _Policy(settings, source, outside)
        return QuerySender(vpc, tenant.vpc_id, subnet, client, policy)

    def source(self, name: bytes, caller: QuerySender) -> UpstreamConfig:
        """Return the upstream servers and cache settings for a name that is not local. The servers are those
        of the longest matching forward rule, otherwise the Subnet's `upstreams`, otherwise the node's
        nameservers.
        """
        if not caller.policy.has_rules:
            return caller.policy.source
        domain = caller.settings.rule_for(name)
        if domain is None:
            return caller.policy.source
        return self._source(caller.vpc_id, caller.settings, caller.settings.rules[domain], has_rule=True)

    def _source(
        self, vpc_id: int, chosen: DnsSettings, servers: tuple[Upstream, ...] | None, *, has_rule: bool
    ) -> UpstreamConfig:
        is_chosen = servers is not None
        servers = self._upstreams if servers is None else servers
        seconds = chosen.cache_seconds, chosen.negative_cache_seconds, chosen.stale_seconds
        return new_tuple(UpstreamConfig, (vpc_id, servers, *seconds, is_chosen, has_rule))

    def _use(self, view: ClusterView) -> None:
        settings = self._settings
        serial = int(time.time())
        self._policies.clear()
        self._outside.clear()
        domain = view.domain if settings.domain == CLUSTER_DOMAIN else settings.domain
        self.local = LocalNames(view, domain=domain, ttl=settings.ttl_s, serial=serial, rng=self._rng)
        if self._grants is not None:
            self._grants.clear()

    # Upstream servers

    def allows(self, name: bytes, caller: QuerySender) -> bool:
        """Return whether a query for this name may leave the node."""
        outside = caller.policy.outside
        if outside.allows(name):
            return True
        return self._grants is not None and self._grants.is_allowed_target(name, caller.vpc, outside)

    def asks_nameservers(self, name: bytes, caller: QuerySender) -> bool:
        """Return whether a query for this name may go to a nameserver of the node."""
        return not set(self.source(name, caller).servers).isdisjoint(self._upstreams)

    def _report_denial(self, name: bytes, caller: QuerySender, via: FromPod | None, count: Count) -> None:
        count("dns.denied")
        tenant = TenantId(caller.vpc_id, caller.subnet.vni)
        self.on_denied(tenant, caller.client, names.dotted(name), None if via is None else via.pod)

    def complete(self, pending: Pending, reply: Reply | None, age: int) -> bytes:
        """Return the answer to `pending` in wire form, once the servers have replied or failed. Write its
        egress grants, count it and log it. `age` is the reply's age in seconds. If `reply` is None, the
        answer is SERVFAIL.
        """
        query = pending.query
        caller = pending.caller
        began = pending.began
        count = pending.count
        tcp = pending.tcp
        if pending.alias is not None:
            wire = self._followed(pending, pending.alias, reply, age)
        elif reply is None:
            wire = self._finish(query, Answer(Rcode.SERVFAIL), count, tcp=tcp)
        else:
            answer = self._instead_of(reply, age, query, pending.source, caller, count)
            if answer is None:
                wire = self._finish_reply(query, reply, count, tcp=tcp, age=age)
            else:
                wire = self._finish(query, answer, count, tcp=tcp)
        if caller.policy.query_log:
            self._log(query, caller, wire, "upstream", began)
        self._measure(caller.vpc_id, tcp, query.qtype, pending.size, began, wire)
        return wire

    def _grant(
        self, query: Query, reply: Reply, age: int, source: UpstreamConfig, caller: QuerySender, count: Count
    ) -> bool:
        """Write the grants that allow egress to the addresses in an upstream reply, if it came from a
        nameserver of the node and a rule allows the name. Return False if a needed grant could not be
        written. Call this before any use of a reply.
        """
        if self._grants is None:
            return True
        is_trusted = not source.is_chosen or reply.server in self._upstreams
        return self._grants.open(query, reply, age, caller.vpc, caller.policy.outside, count, is_trusted)

    def _instead_of(
        self, reply: Reply, age: int, query: Query, source: UpstreamConfig, caller: QuerySender, count: Count
    ) -> Answer | None:
        """Write the egress grants of an upstream reply, and return None if the client gets that reply.
        Otherwise return its replacement: SERVFAIL if a grant could not be written, or the local answer if a
        CNAME in the reply points to a local name.
        """
        if not self._grant(query, reply, age, source, caller, count):
            return Answer(Rcode.SERVFAIL)
        return self._resolve_local_alias(query, reply, caller, age)

    def _resolve_local_alias(
        self, query: Query, reply: Reply, caller: QuerySender, age: int
    ) -> Answer | None:
        """If a CNAME in an upstream reply points to a local name, return the chain with this VPC's local
        answer; otherwise None. Return SERVFAIL if the chain is too long, or the client's Subnet is gone.
        """
        if not reply.has_alias:
            return None
        tenant = TenantId(caller.vpc_id, caller.subnet.vni)
        now = self.caller(tenant, caller.client)  # the VPC may have changed during the query
        if now is None:
            return Answer(Rcode.SERVFAIL)
        chain: list[Record] = []
        with suppress(Malformed):
            for record in records_of(build_from_reply(query, reply, TCP_MAX, age=age), Type.CNAME):
                if len(chain) == MAX_CHAIN:
                    return Answer(Rcode.SERVFAIL)
                chain.append(record)
                found = self.local.follow(record.data.lower(), query.qtype, now.vpc, now.subnet.dns)
                if isinstance(found, Answer) and query.qtype != Type.CNAME:
                    return found._replace(aa=False, answers=(*chain, *found.answers))
        return None

    def _followed(self, pending: Pending, alias: Alias, reply: Reply | None, age: int) -> bytes:
        """Return the answer in wire form for a local CNAME whose target is not local: the CNAME records of
        `alias`, then the records of the upstream `reply` for the target. If that reply was truncated, set TC.
        Without a reply or its grants, the answer is SERVFAIL.
        """
        query = pending.query
        caller = pending.caller
        count = pending.count
        tcp = pending.tcp
        question = with_qname(Query(query.ident, query.flags, query.question, None), alias.target)
        if reply is None or not self._grant(question, reply, age, pending.source, caller, count):
            return self._finish(query, Answer(Rcode.SERVFAIL, True, alias.records), count, tcp=tcp)
        found = self._resolve_local_alias(question, reply, caller, age)
        if found is not None:
            answer = found._replace(answers=(*alias.records, *found.answers))
        else:
            answer = _completed(alias, build_from_reply(question, reply, TCP_MAX, age=age), query.qtype)
        wire = self._finish(query, answer, count, tcp=tcp)
        if reply.truncated:
            return wire[:2] + bytes((wire[2] | TC >> 8,)) + wire[3:]  # TC is in the first byte of the flags
        return wire

    def _finish_reply(self, query: Query, reply: Reply, count: Count, *, tcp: bool, age: int = 0) -> bytes:
        count(_event(reply.rcode))
        return build_from_reply(query, reply, TCP_MAX if tcp else query.udp_limit, age=age)

    def _update_upstreams(self) -> None:
        """Read the node's nameservers again, and invalidate all answers if they have changed.

        A file without servers changes nothing, so that stale answers go on while a laptop has no network.
        """
        self._upstreams_until = self._clock() + RESOLV_CONF_S
        found = self._read_upstreams()
        if found and found != self._upstreams:
            log.info("the node's nameservers are now %s", ", ".join(map(str, found)))
            self._upstreams = found
            self._policies.clear()
            for vpc in self._view().vpcs.values():
                self._invalidate(vpc)

    def _read_upstreams(self) -> tuple[Upstream, ...]:
        if self._settings.upstreams is None:
            return read_resolv_conf(self._settings.resolv_conf)
        return tuple(map(parse_upstream, self._settings.upstreams))


def _without_servers(source: UpstreamConfig, aliases: tuple[Record, ...], count: Count) -> Answer:
    """Return the error for a name that has no upstream server, with the local CNAME records `aliases` that
    led to it. It is REFUSED if the VPC has configured an empty list and there are no aliases, otherwise
    SERVFAIL.
    """
    if not source.is_chosen:
        count("dns.forward.no_upstream")
    rcode = Rcode.REFUSED if source.is_chosen and not aliases else Rcode.SERVFAIL
    return Answer(rcode, bool(aliases), aliases)


def _outgoing(query: Query, caller: QuerySender) -> Query:
    """Return the query to forward. Unless every name is allowed, its name is in lower case, because the case
    of the letters could carry data.
    """
    if caller.policy.outside.allows_all or query.question.startswith(query.qname):
        return query
    return with_qname(query, query.qname)


def _may_repeat(query: Query, caller: QuerySender) -> bool:
    """Return whether a cache may repeat the answer to this query: False if the Subnet has a query log, which
    must see each repeat, or if the query has EDNS options, such as a cookie, and so will not come again.
    """
    return not (query.has_options or caller.policy.query_log)


def _is_cacheable(answer: Answer) -> bool:
    return answer.aa and answer.rcode in KEPT_RCODES


def _refuse(query: Query) -> Answer | None:
    """Return the error answer for a query that fails whatever its name: an EDNS version other than 0, a class
    other than IN, the type OPT, or a meta type other than ANY. Otherwise return None.
    """
    if query.edns is not None and query.edns.version != 0:
        return Answer(Rcode.BADVERS)
    if query.qclass != CLASS_IN:
        return Answer(Rcode.REFUSED)
    if query.qtype == Type.OPT:
        return Answer(Rcode.FORMERR)
    if query.qtype in META_TYPES and query.qtype != Type.ANY:
        return Answer(Rcode.REFUSED)
    return None


def _completed(alias: Alias, message: bytes, qtype: int) -> Answer:
    try:
        rcode = Rcode(message[3] & 0x0F)
        found = tuple(records_of(message, qtype))
    except ValueError:  # includes Malformed
        return Answer(Rcode.SERVFAIL, True, alias.records)
    return Answer(rcode, True, alias.records + found)


def _add(events: Counter[str], event: str) -> None:
    events[event] += 1


def _event(rcode: int) -> str:
    return RCODE_EVENTS.get(rcode, "dns.rcode_other")
