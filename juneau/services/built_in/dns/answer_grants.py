"""Allows egress to the addresses in an upstream reply, before the client gets the reply.

NAT gateways and policies allow destinations by name, but BPF sees only addresses. So when a Pod resolves an
allowed name, the resolver writes a *grant* for each pair of an address and a rule that allows the name. The
Pod may connect as soon as it has the answer, so the grants come first; if that fails, the Pod gets SERVFAIL.

Replies are cached, and must not write their grants for each query. A reply therefore remembers the VPC's
*generation* in which it wrote them. A change of the rules, or an evicted grant, starts a new generation.

A change must keep three things. Only replies of the node's own nameservers grant anything, because a server
that a tenant has chosen could name any address. Only the addresses at the end of the name's CNAME chain
count. And the work for one reply, and for one VPC in a second, stays bounded.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from itertools import filterfalse, islice, product
from typing import Final

from juneau.base.rate_limit import RateLimit
from juneau.model.cluster import ClusterView, Pod, Vpc
from juneau.model.domain_patterns import patterns_matching
from juneau.model.index import Groups
from juneau.model.kernel_dns_cache import MAX_STALE_S
from juneau.model.name_grants import EVERY_VPC, GatewayNames, NameGrants, NameRules, PolicyNames, pattern_id
from juneau.model.netpol.cluster_policy import NamespaceLabels
from juneau.netstack.types import Malformed
from juneau.services.built_in.dns import names
from juneau.services.built_in.dns.aliases import Aliases, Origin
from juneau.services.built_in.dns.forwarder import STALE_TTL, Count
from juneau.services.built_in.dns.message import TCP_MAX, Query, Rcode, Record, Type
from juneau.services.built_in.dns.outside_names import OutsideNames
from juneau.services.built_in.dns.upstream_replies import Reply, build_from_reply, records_of

GRACE_S: Final = MAX_STALE_S + 2 * STALE_TTL
"""The number of seconds by which a grant outlasts the TTL of its DNS record. The kernel's DNS cache may still
serve an expired reply, and a client may keep that for a further TTL. This covers both, so no cache has to
renew a grant.
"""
MAX_TTL_S: Final = 86_400
"""The longest TTL that a grant honours, in seconds. No cache of ours keeps a reply longer."""
MAX_RECORDS: Final = 256
"""The most records of one upstream reply that are read to find its addresses and CNAME targets."""
MAX_GRANTS: Final = 1024
"""The most grants for one reply.

This limit and `MAX_RECORDS` bound how long a reply blocks the event loop.
"""
WRITES_PER_S: Final = 8192
"""The most grants, and address names for the flow log, that may be written per second for one VPC, except for
small new replies (`FREE_WRITES`). Above it, a reply that needs grants becomes SERVFAIL. Without it, a VPC
above its quota of grants would keep evicting and rewriting them, even for cached answers.
"""
FREE_WRITES: Final = 48
"""A new reply that needs at most this many writes of grants and names, as 16 addresses on two ports do, is
exempt from the rate limit `WRITES_PER_S`. The forwarder's queues pace such replies, and a burst of lookups
must succeed.
"""
MAX_ALIASES: Final = 16
"""The most CNAME targets of one reply that are recorded as aliases of the queried name. For a while, whatever
allows that name then allows these targets too.
"""
_PLAIN_A: Final = bytes.fromhex("c00c 0001 0001")
"""The first bytes of an A record whose owner points to the question. Such a record needs no parsing."""
_PLAIN_A_BYTES: Final = 16
_BY_VPC: Final = tuple(Groups(kind, lambda each: each.vpc) for kind in (PolicyNames, GatewayNames))
_LOCAL_PODS: Final = Groups(Pod, lambda pod: pod.vpc, lambda view, pod: not view.is_elsewhere(pod))
_pattern_id: Final = lru_cache(4096)(pattern_id)


class AnswerGrants:
    def __init__(
        self, grants: NameGrants, view: Callable[[], ClusterView], clock: Callable[[], float]
    ) -> None:
        self._grants = grants
        self._view = view
        self._clock = clock
        self._generations: dict[int, object] = {}
        """The current generation of each VPC, by VPC id. A reply whose `granted_in` equals it has its grants
        already.
        """
        self._indexes: dict[str, tuple[list[NameRules], dict[str, list[int]]]] = {}
        """A pair for each VPC name, and for "" (`EVERY_VPC`, rules that apply in all VPCs): the policies and
        NAT gateways that allow destinations by name, and the ids of their rules by domain pattern.
        """
        self._current: set[str] = set()
        """The VPC names, and "" for all VPCs, whose cached index of rules by domain pattern is known to be up
        to date with the cluster's policies and NAT gateways. Any other index is checked at its next use.
        """
        self._foreign: dict[str, set[int]] = {}
        """For each VPC name, the rule ids of the policies that select no namespace with a Pod of that VPC on
        this node. No grants are written for these rules.
        """
        self._aliases: dict[str, Aliases] = {}
        """The CNAME targets that each VPC's replies have named, by VPC name."""
        self._writes = RateLimit(WRITES_PER_S)

    def forget(self, vpc: Vpc) -> None:
        """Start a new generation for the VPC. Call this when its rules may have changed, or it has lost a
        grant.
        """
        self._generations.pop(vpc.vpc_id, None)
        self._foreign.pop(vpc.name, None)
        self._current -= {vpc.name, EVERY_VPC}
        if vpc.name not in self._view().vpcs:
            self._indexes.pop(vpc.name, None)
            self._aliases.pop(vpc.name, None)
        if vpc.vpc_id not in self._view().vpc_by_id:
            self._grants.forget(vpc.vpc_id)

    def clear(self) -> None:
        self._generations.clear()
        self._indexes.clear()
        self._current.clear()
        self._foreign.clear()
        self._aliases = {vpc: each for vpc, each in self._aliases.items() if vpc in self._view().vpcs}

    def is_allowed_target(self, name: bytes, vpc: Vpc, outside: OutsideNames) -> bool:
        """Return whether a recent CNAME chain has led to `name`, in wire form, from a name that `outside`
        allows.
        """
        return any(outside.allows(each.name) for each in self._origins(name, vpc))

    def _add_aliases(self, name: bytes, records: list[Record], age: int, vpc: Vpc, is_trusted: bool) -> None:
        """Record the targets in the CNAME chain of a reply as aliases of the queried `name`, so that what
        allows `name` allows them too. They last as long as a grant would. `age` is the reply's age in
        seconds, and `is_trusted` tells that no tenant has chosen its server.
        """
        aliases = self._aliases.setdefault(vpc.name, Aliases())
        now = self._clock()
        ttl = MAX_TTL_S
        for record in _chain(name, records)[:MAX_ALIASES]:
            ttl = min(ttl, record.ttl)
            aliases.add(record.data.lower(), Origin(name, now - age + ttl + GRACE_S, is_trusted), now)

    def _origins(self, name: bytes, vpc: Vpc) -> list[Origin]:
        return self._aliases[vpc.name].origins(name, self._clock()) if vpc.name in self._aliases else []

    def open(
        self,
        query: Query,
        reply: Reply,
        age: int,
        vpc: Vpc,
        outside: OutsideNames,
        count: Count,
        is_trusted: bool,
    ) -> bool:
        """Write the grants that the reply needs and does not have yet, and record its CNAME targets. Return
        False if the VPC is above its rate limit for grants, or writing one has failed.

        `age` is the reply's age in seconds. `is_trusted` tells that a nameserver of the node has sent it.
        Without that, or for another query type than A, no grant is written and the result is True.
        """
        records: list[Record] = []
        if reply.has_alias and (not outside.allows_all or self._has_rules(vpc)):
            records = _records(query, reply)
            self._add_aliases(query.qname, records, age, vpc, is_trusted)
        if query.qtype != Type.A or reply.negative or reply.rcode != Rcode.NOERROR:
            return True
        generation = self._generations.setdefault(vpc.vpc_id, object())
        origins = self._origins(query.qname, vpc)
        if origins:  # a new origin may have other rules, so the origins are a part of the generation
            generation = generation, {each.name for each in origins if each.is_trusted}
        if reply.granted_in != generation and (vpc.logs_flows or self._has_rules(vpc)):
            try:
                if not self._write(query, reply, records, age, vpc, count, is_trusted):
                    count("dns.grants.rate_limited")
                    return False
            except OSError:
                count("dns.grants.failed")
                return False
        reply.granted_in = generation
        reply.is_new = False
        return True

    def _has_rules(self, vpc: Vpc) -> bool:
        return bool(self._index(EVERY_VPC) or self._index(vpc.name))

    def _write(
        self,
        query: Query,
        reply: Reply,
        records: list[Record],
        age: int,
        vpc: Vpc,
        count: Count,
        is_trusted: bool,
    ) -> bool:
        """Write the reply's grants if `is_trusted`, at most `MAX_GRANTS`, and the name of each address for
        the flow log.

        Above the VPC's rate limit nothing is written, unless the reply is new and small (`FREE_WRITES`). The
        result is then False if the reply needs grants. In all other cases it is True.
        """
        name = names.dotted(query.qname)
        now = self._clock()
        rules = self._rules(name, vpc)
        allowed = [name] if rules else []
        origins = self._origins(query.qname, vpc)
        if origins:
            rules, allowed_origins = self._with_rules_of_origins(rules, origins, vpc)
            allowed += allowed_origins
        if allowed:
            name = allowed[0]
        is_free = reply.is_new and len(reply.answer_ends) * (1 + len(rules)) <= FREE_WRITES
        if not is_free and self._writes.wait_s(now, vpc.vpc_id):
            needs_grants = bool(rules) and is_trusted
            return not needs_grants
        start = now - age + GRACE_S
        addresses = {
            address: start + min(ttl, MAX_TTL_S) for address, ttl in _addresses(query, reply, records)
        }
        if not is_free:
            grant_count = min(len(rules) * len(addresses), MAX_GRANTS)
            self._writes.charge(now, vpc.vpc_id, len(addresses) + grant_count)
        if rules and not is_trusted:
            count("dns.grants.untrusted")
        elif rules:
            if len(rules) * len(addresses) > MAX_GRANTS or len(reply.answer_ends) > MAX_RECORDS:
                count("dns.grants.too_many")
            for address, rule_id in islice(product(addresses, rules), MAX_GRANTS):
                self._grants.grant(vpc.vpc_id, rule_id, rules[rule_id], address, addresses[address], name)
        patterns: list[str] = []
        if is_trusted:
            for each in allowed:
                patterns += _likely_patterns(each)
        try:
            for address, until in addresses.items():
                self._grants.record_name(vpc.vpc_id, address, name, until, patterns)
        except OSError:  # the grants work without their names
            pass
        return True

    def _with_rules_of_origins(
        self, rules: dict[int, int], origins: list[Origin], vpc: Vpc
    ) -> tuple[dict[int, int], list[str]]:
        """Return `rules` (pattern ids by rule id) extended by the rules that allow a trusted origin, and the
        names of the trusted origins that have such a rule. An origin is a name whose CNAME chain leads to the
        queried name. It is trusted if a nameserver of the node has sent that chain.
        """
        allowed = []
        for origin in origins:
            if not origin.is_trusted:
                continue
            name = names.dotted(origin.name)
            of_origin = self._rules(name, vpc)
            if of_origin:
                rules = of_origin | rules
                allowed.append(name)
        return rules, allowed

    def _rules(self, name: str, vpc: Vpc) -> dict[int, int]:
        """Return the ids of the rules that allow a dotted name in this VPC, each with the id of its most
        specific matching pattern. Policies that select no namespace with a Pod of the VPC on this node are
        left out. The search stops once there are more than `MAX_GRANTS` rules.
        """
        found: dict[int, int] = {}
        foreign = self._foreign_rules(vpc)
        patterns = patterns_matching(name)
        for index in (self._index(EVERY_VPC), self._index(vpc.name)):
            for pattern in patterns:
                if pattern in index:
                    own = filterfalse(foreign.__contains__, index[pattern])
                    for rule_id in islice(own, MAX_GRANTS + 1 - len(found)):
                        found.setdefault(rule_id, _pattern_id(pattern))
        return found

    def _foreign_rules(self, vpc: Vpc) -> set[int]:
        """Return the rule ids of the policies that select no namespace with a Pod of this VPC on this node.

        Their grants would use up the VPC's quota, and allow nothing.
        """
        if vpc.name not in self._foreign:
            view = self._view()
            used = {pod.namespace for pod in view[_LOCAL_PODS].get(vpc.name, {}).values()}
            namespaces = [view.all(NamespaceLabels).get(each) for each in used]
            foreign: set[int] = set()
            for policy in view.all(PolicyNames).values():
                # A namespace whose labels are not known yet may be selected.
                if not any(each is None or policy.namespaces.matches(each.labels) for each in namespaces):
                    foreign.update(rule.rule_id for rule in policy.rules)
            self._foreign[vpc.name] = foreign
        return self._foreign[vpc.name]

    def _index(self, vpc: str) -> dict[str, list[int]]:
        if vpc not in self._current:
            self._current.add(vpc)
            owners = [each for by_vpc in _BY_VPC for each in self._view()[by_vpc].get(vpc, {}).values()]
            if vpc not in self._indexes or self._indexes[vpc][0] != owners:
                self._indexes[vpc] = owners, _by_pattern(owners)
        return self._indexes[vpc][1]


def _by_pattern(owners: list[NameRules]) -> dict[str, list[int]]:
    found: dict[str, list[int]] = {}
    for owner in owners:
        for rule in owner.rules:
            for pattern in rule.patterns:
                found.setdefault(pattern, []).append(rule.rule_id)
    return found


def _addresses(query: Query, reply: Reply, records: list[Record]) -> list[tuple[bytes, int]]:
    """Return the packed addresses at the end of the name's CNAME chain, each with its TTL. Other records
    allow nothing.

    `records` has the reply's records if they were parsed already, and is empty otherwise.
    """
    found: list[tuple[bytes, int]] = []
    for index, end in enumerate(reply.answer_ends[:MAX_RECORDS]):
        start = index * _PLAIN_A_BYTES
        if end != start + _PLAIN_A_BYTES or not reply.body.startswith(_PLAIN_A, start):
            return _at_end_of_chain(query.qname, records or _records(query, reply))
        found.append((reply.body[end - 4 : end], reply.ttls[index][1]))
    return found


def _at_end_of_chain(name: bytes, records: list[Record]) -> list[tuple[bytes, int]]:
    chain = _chain(name, records)
    if chain:
        name = chain[-1].data.lower()
    return [
        (data, ttl)
        for owner, rtype, ttl, data in records
        if owner == name and rtype == Type.A and len(data) == 4
    ]


def _records(query: Query, reply: Reply) -> list[Record]:
    try:
        return list(islice(records_of(build_from_reply(query, reply, TCP_MAX), Type.A), MAX_RECORDS))
    except Malformed:
        return []


def _chain(name: bytes, records: list[Record]) -> list[Record]:
    """Return the CNAME records that lead on from `name`, in their order."""
    aliases = {each.owner: each for each in records if each.rtype == Type.CNAME}
    found = []
    while record := aliases.pop(name, None):
        found.append(record)
        name = record.data.lower()
    return found


def _likely_patterns(name: str) -> list[str]:
    """Return the name and at most seven of the wildcard patterns that match it, the widest ones. The list is
    limited because a Pod can choose a name with 127 labels.
    """
    return [name] + patterns_matching(name)[1:][-7:]
