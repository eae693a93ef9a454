"""Orders the rules of all ClusterNetworkPolicies, and finds those that match a Pod, an address or a port.

The first matching rule of a tier decides, but BPF cannot walk through a list of selectors for each
connection. So each rule gets a slot in one table, in the order of evaluation, and a set of rules is an
integer with one bit for each slot. The sets that match the subject, the peer and the port are computed ahead.
Their intersection has the rules that match a connection, and within a tier its lowest bit decides.

A node may not know the labels of a Pod or namespace yet, and then they are None. A change must keep this
failing closed. A selector that depends on unknown labels matches in Deny rules, and not in Accept rules. In
an Admin Pass rule it is uncertain: that turns a later Accept into Pass, but skips no Deny. Rules that do not
fit into the table are replaced by one that denies everything. This module does no I/O.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from ipaddress import IPv4Address
from itertools import islice
from typing import Final, NamedTuple, TypeAlias

from juneau.model.netpol.cluster_policy import (
    ADMIN_RULES,
    ANY,
    DIRECTION_RULES,
    POD_NAME_RULES,
    POD_NAMED_PORTS,
    PREFIXES,
    SCTP,
    Action,
    ClusterPolicy,
    ClusterRule,
    PodSelection,
    Prefix,
    Tier,
    make_deny_all_rule,
    port_number,
    unknown_port,
)
from juneau.model.netpol.port_sets import content_id
from juneau.model.netpol.semantics import Direction, PolicyPod, Selector

Labels: TypeAlias = Mapping[str, str] | None

_SLOTS: Final = {
    (direction, tier): range(start + first, start + end)
    for direction, start in ((Direction.INGRESS, 0), (Direction.EGRESS, DIRECTION_RULES))
    for tier, first, end in ((Tier.ADMIN, 0, ADMIN_RULES), (Tier.BASELINE, ADMIN_RULES, DIRECTION_RULES))
}


class PodRules(NamedTuple):
    """The sets of rules that match one end of a connection. The defaults are those of an address that is not
    a Pod.
    """

    as_subject: int = 0
    as_peer: int = 0
    by_port: Mapping[tuple[int, int], int] | None = {}
    """The rules that name one of the Pod's ports, by that port's protocol and number. It is None if the Pod's
    ports are not known.
    """
    maybe_subject: int = 0
    """The Pass rules that may select the Pod as their subject, depending on unknown labels."""
    maybe_peer: int = 0
    """The Pass rules that may match the Pod or node as their peer, depending on unknown labels."""

    @property
    def is_uncertain(self) -> bool:
        return bool(self.maybe_subject or self.maybe_peer)

    @property
    def including_uncertain(self) -> PodRules:
        """A copy in which the Pass rules that may match, depending on unknown labels, count as matching."""
        return PodRules(self.as_subject | self.maybe_subject, self.as_peer | self.maybe_peer)


class PrefixRules:
    """The set of rules that lists each prefix, of addresses or of ports. A set has one bit for each rule."""

    def __init__(self) -> None:
        self.listed: dict[Prefix, int] = {ANY: 0}
        self._lengths = {0}

    def add(self, prefixes: Iterable[Prefix], rules: int) -> None:
        """Record that `rules`, a set with one bit for each rule, list these prefixes."""
        for prefix in prefixes:
            self.listed[prefix] = self.listed.get(prefix, 0) | rules
            _, length = prefix
            self._lengths.add(length)

    def rules_containing(self, value: int, length: int = 32) -> int:
        """Return the bit set of the rules that list a prefix which contains the prefix `value`/`length`."""
        rules = 0
        # A prefix can contain only prefixes of the same or a greater length. For each listed length, exactly
        # one prefix contains the given one, so look that up.
        for listed_length in self._lengths:
            if listed_length <= length:
                host_bits = 32 - listed_length
                prefix_start = value >> host_bits << host_bits  # clears the host bits
                rules |= self.listed.get((prefix_start, listed_length), 0)
        return rules


class _SelectionRules:
    """Finds the rules that select a Pod. It stores a set of rules for each pair of a namespace selector and a
    Pod selector. The pairs are indexed by a label that the namespace must have, so that other tenants'
    policies cost a Pod nothing.
    """

    def __init__(self) -> None:
        self._by_label: defaultdict[tuple[str, str] | None, dict[PodSelection, int]] = defaultdict(dict)

    def add(self, selection: PodSelection, rules: int) -> None:
        """Record that `rules`, a set with one bit for each rule, use this selection of Pods."""
        # A namespace can match only if it has one of the labels of an `In` requirement. A selection without
        # such a requirement is stored under None, which is checked for every Pod.
        labels: list[tuple[str, str] | None] = [None]
        for requirement in selection.namespaces.requirements:
            if requirement.operator == "In":
                labels = [(requirement.key, value) for value in requirement.values]
                break

        for label in labels:
            self._by_label[label][selection] = self._by_label[label].get(selection, 0) | rules

    def rules_selecting(self, namespace_labels: Labels, pod_labels: Labels, assumed: int) -> int:
        """Return the rules that select a Pod, as an integer with one bit for each rule.

        Labels are None if they are unknown. If a selector depends on unknown labels, we cannot tell whether
        it matches. It then counts as matching for the rules whose bits are set in `assumed`, and for no
        others.
        """
        # Selections are indexed by a label that the namespace must have, or by None if they require no label.
        # If the namespace's labels are unknown, any selection may match, so all are tried.
        index_keys = self._by_label if namespace_labels is None else (None, *namespace_labels.items())

        selecting_rules = 0
        for label in index_keys:
            for selection, rules in self._by_label.get(label, {}).items():
                # A mask has all bits set if the selector matches, none if it does not, and those of `assumed`
                # if that is unknown. A rule selects the Pod only if both selectors match.
                namespace_mask = _match_mask(selection.namespaces, namespace_labels, assumed)
                pod_mask = _match_mask(selection.pods, pod_labels, assumed)
                selecting_rules |= rules & namespace_mask & pod_mask
        return selecting_rules


class RuleTable:
    def __init__(self, policies: Iterable[ClusterPolicy] = ()) -> None:
        """Give each rule of the policies a slot, in the order of evaluation, and index the rules by what they
        match. A set of rules is an integer with one bit for each slot.
        """
        ordered = sorted(policies, key=lambda policy: (policy.tier, policy.priority, policy.name))
        self.generation = content_id(repr([policy.id for policy in ordered]))
        self.rules: dict[int, ClusterRule] = {}
        """The rules, by slot."""
        self.networks = PrefixRules()
        self.ports = PrefixRules()
        self.over_quota: set[str] = set()
        """The names of the policies with rules that do not fit into the table."""
        self.named_port_denials = 0
        """The set of the Deny rules that have a named port."""
        self._denials = 0
        self._with_domain_names = 0
        self._admin_passes = 0
        self._without_subject = 0
        """The set of the Pass rules whose policy has a subject or tier that juneau does not support."""
        self._subjects = _SelectionRules()
        self._peers = _SelectionRules()
        self._nodes: defaultdict[Selector, int] = defaultdict(int)
        self._port_names: defaultdict[str, int] = defaultdict(int)

        for direction, tier in _SLOTS:
            self._fill_slots(direction, tier, (policy for policy in ordered if policy.tier is tier))
        self.by_id = {rule.id: rule for rule in self.rules.values()}

        # BPF needs rules for a Pod whose labels have not arrived, and for an address that it does not know.
        self.unknown = self.rules_of_pod(None, None)
        any_peer = (
            self.unknown.including_uncertain.as_peer | self.rules_of_node(None).including_uncertain.as_peer
        )
        self.missing = self.unknown._replace(
            as_peer=any_peer & self._denials, maybe_peer=any_peer & self._admin_passes
        )
        """The rules that are assumed to match an address that BPF finds in no map, and which may be a Pod, a
        node, or neither. To fail closed, every Deny rule with a peer of Pods or nodes matches it as a peer.
        """

    def rules_of_pod(self, namespace_labels: Labels, pod: PolicyPod | None) -> PodRules:
        """Return the rules that match a Pod, as their subject, as their peer, or by a named port. Each set of
        rules is an integer with one bit for each rule. `namespace_labels` and `pod` are None if they are
        unknown.
        """
        pod_labels = pod.labels if pod else None
        # Translate the port names that rules use into this Pod's protocols and numbers.
        rules_by_port: dict[tuple[int, int], int] = {}
        for (protocol, name), port in pod.ports if pod else ():
            if name in self._port_names:
                rules_by_port[protocol, port] = (
                    rules_by_port.get((protocol, port), 0) | self._port_names[name]
                )
        # A Pod with more named ports than the limit is treated like one whose ports have not arrived yet.
        are_ports_known = pod_labels is not None and len(rules_by_port) <= POD_NAMED_PORTS

        as_subject, maybe_subject = self._rules_selecting(self._subjects, namespace_labels, pod_labels)
        as_peer, maybe_peer = self._rules_selecting(self._peers, namespace_labels, pod_labels)
        # If juneau does not support the subject of a policy, its Pass rules select no Pod for certain, so
        # their bits are cleared. Those of the Admin tier may select any Pod.
        return PodRules(
            as_subject=as_subject & ~self._without_subject,
            as_peer=as_peer,
            by_port=rules_by_port if are_ports_known else None,
            maybe_subject=maybe_subject | (self._without_subject & self._admin_passes),
            maybe_peer=maybe_peer,
        )

    def _rules_selecting(
        self, rules: _SelectionRules, namespace_labels: Labels, pod_labels: Labels
    ) -> tuple[int, int]:
        """Return which of `rules` select a Pod for certain, and which Admin Pass rules only may select it.
        Each result is an integer with one bit for each rule. Labels are None if they are unknown.

        The results are separate because a Pass rule that only may match must fail closed both ways: it
        overrides a later Accept rule, but does not skip a later Deny rule.
        """
        # To fail closed, a Deny rule counts as certain if its selector depends on unknown labels.
        matching = rules.rules_selecting(namespace_labels, pod_labels, assumed=self._denials)
        if namespace_labels is not None and pod_labels is not None:
            return matching, 0  # all labels are known, so no rule is in doubt
        # Search again, but now assume a match for the Admin Pass rules, instead of for the Deny rules.
        possible = rules.rules_selecting(namespace_labels, pod_labels, assumed=self._admin_passes)
        only_possible = possible & ~matching
        return matching, only_possible

    def rules_of_node(self, labels: Labels) -> PodRules:
        """Return the rules that have a node with these labels as their peer.

        If the labels are unknown (None), a Deny rule that depends on them matches, and an Admin Pass rule may
        match.
        """
        matching = 0
        possible = 0
        for selector, rules in self._nodes.items():
            # A set of rules has one bit for each rule. The mask keeps all of `rules` if the selector matches,
            # none if it does not, and those in `assumed` if that depends on unknown labels.
            matching |= rules & _match_mask(selector, labels, assumed=self._denials)
            possible |= rules & _match_mask(selector, labels, assumed=self._admin_passes)
        only_possible = possible & ~matching
        return PodRules(as_peer=matching, maybe_peer=only_possible)

    def domain_name_slots(self, subject: PodRules, limit: int = POD_NAME_RULES) -> list[int]:
        """Return the slots of the first `limit` rules with `domainNames` that select a Pod. `subject` has the
        rules that match that Pod.
        """
        return list(islice(_slots_of(subject.as_subject & self._with_domain_names), limit))

    def matching_rules(
        self, subject: PodRules, peer: PodRules, address: IPv4Address, protocol: int, port: int
    ) -> int:
        """Return the rules, of both directions, that match a connection with a peer at `address`.

        A set of rules is an integer with one bit for each rule, and a lower bit is evaluated earlier. A rule
        matches if it is in the sets of the subject, of the port, and of the peer or its address.
        """
        network_rules = self.networks.rules_containing(int(address))
        ingress_rules = (1 << DIRECTION_RULES) - 1  # the ingress rules have the low bits
        egress_rules = ~ingress_rules

        # A named port is resolved in the destination: the subject for ingress, and the peer for egress.
        matching = 0
        directions = (subject.by_port, ingress_rules), (peer.by_port, egress_rules)
        for rules_by_named_port, direction_rules in directions:
            port_rules = self.ports.rules_containing(port_number(protocol, port))
            if port:  # port 0 cannot have a name
                if rules_by_named_port is None:
                    port_rules |= self.named_port_denials  # the port may have any name, so fail closed
                else:
                    port_rules |= rules_by_named_port.get((protocol, port), 0)
            certain = direction_rules & subject.as_subject & port_rules & (peer.as_peer | network_rules)
            matching |= certain

            # A Pass rule that only may match can override an Accept, but never a Deny. So such rules are
            # added only if the first certain rule accepts.
            first_rule = self.rules[next(_slots_of(certain))] if certain else None
            if first_rule is not None and first_rule.action is Action.ACCEPT:
                # A port is in doubt if its name is unknown, and always for SCTP: BPF does not read those.
                if rules_by_named_port is None or protocol == SCTP:
                    port_rules |= self.ports.rules_containing(unknown_port(protocol)) & self._admin_passes
                subject_rules = subject.including_uncertain.as_subject
                peer_rules = peer.including_uncertain.as_peer | network_rules
                matching |= direction_rules & subject_rules & port_rules & peer_rules
        return matching

    def deciding_rule(self, matching: int, direction: Direction, tier: Tier) -> ClusterRule | None:
        """Return the rule of a tier that accepts or denies a connection, or None if the next tier decides.
        `matching` is the set of rules that match the connection.
        """
        for slot in _slots_of(matching):
            if slot in _SLOTS[direction, tier]:
                # Only the tier's first matching rule counts. If that is a Pass rule, it skips the rest of the
                # tier.
                rule = self.rules[slot]
                return None if rule.action is Action.PASS else rule
        return None

    def tier_of(self, rule: ClusterRule) -> Tier:
        is_admin = any(self.rules.get(slot) is rule for slot in _SLOTS[rule.direction, Tier.ADMIN])
        return Tier.ADMIN if is_admin else Tier.BASELINE

    def _fill_slots(self, direction: Direction, tier: Tier, policies: Iterable[ClusterPolicy]) -> None:
        """Put the rules of one direction and tier into their slots.

        A rule does not fit if only the last slot is left, or if it would exceed `PREFIXES`. From the first
        such rule on, all rules share the last slot, which denies everything to the subjects of their
        policies.
        """
        slot = _SLOTS[direction, tier][0]
        last_slot = _SLOTS[direction, tier][-1]
        overflow_rule = make_deny_all_rule(
            f"ClusterNetworkPolicies above the quota of {tier} {direction} rules", direction
        )
        for policy in policies:
            for rule in policy.rules:
                if rule.direction is not direction:
                    continue
                listed_prefixes = len(self.networks.listed) + len(self.ports.listed)
                new_prefixes = len(rule.networks) + len(rule.ports)
                if slot == last_slot or listed_prefixes + new_prefixes > PREFIXES:
                    slot = last_slot  # the later rules overflow too, even if they would fit
                    self.over_quota.add(policy.name)
                    self._add_rule(last_slot, policy.subject, overflow_rule)
                else:
                    self._add_rule(slot, policy.subject, rule)
                    slot += 1

    def _add_rule(self, slot: int, subject: PodSelection, rule: ClusterRule) -> None:
        """Put a rule into a slot, and set the slot's bit in each index that the rule belongs to."""
        self.rules[slot] = rule
        bit = 1 << slot
        self._subjects.add(subject, bit)
        self.networks.add(rule.networks, bit)
        self.ports.add(rule.ports, bit)
        for selection in rule.pods:
            self._peers.add(selection, bit)
        for selector in rule.nodes:
            self._nodes[selector] |= bit
        for name in rule.port_names:
            self._port_names[name] |= bit
        if rule.domain_names:
            self._with_domain_names |= bit

        # Where labels or ports are unknown, Deny and Pass rules are treated specially, so as to fail closed.
        if rule.action is Action.DENY:
            self._denials |= bit
            if rule.port_names:
                self.named_port_denials |= bit
        elif rule.action is Action.PASS:
            # No tier follows the Baseline tier, so a Pass rule there allows like an Accept rule.
            if slot in _SLOTS[rule.direction, Tier.ADMIN]:
                self._admin_passes |= bit
            if rule.has_unknown_subject:
                self._without_subject |= bit


@lru_cache(maxsize=1)
def cached_rule_table(*policies: ClusterPolicy) -> RuleTable:
    return RuleTable(policies)


def _match_mask(selector: Selector, labels: Labels, assumed: int) -> int:
    """Return a mask for a set of rules that use `selector`, where a set has one bit for each rule. The mask
    has all bits set (-1) if the selector matches the labels, and none (0) if it does not.

    If the labels are unknown (None) and the selector depends on them, return the set of rules `assumed`.
    """
    if selector.matches(labels):
        return -1
    return assumed if labels is None else 0


def _slots_of(rules: int) -> Iterator[int]:
    """Yield the positions of the bits that are set in `rules`, the lowest first. Each is the slot
    of a rule.
    """
    while rules:
        lowest_bit = rules & -rules
        yield lowest_bit.bit_length() - 1
        rules ^= lowest_bit
