"""Converts ClusterNetworkPolicies to the types of `model.netpol.cluster_policy`. It fails closed."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from juneau.control.api.conversion.network_policies import range_of, selector_of
from juneau.control.api.resources.cluster_network_policy import (
    ClusterEgressPeer,
    ClusterEgressRule,
    ClusterIngressRule,
    ClusterNetworkPolicy,
    ClusterPods,
    ClusterProtocol,
    ClusterTransport,
)
from juneau.control.api.resources.network_policy import PolicySelector
from juneau.model.domain_patterns import parse_pattern
from juneau.model.ids import Protocol
from juneau.model.name_grants import EVERY_VPC, NameRule, PolicyNames, policy_rule_id
from juneau.model.netpol.cluster_policy import (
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
from juneau.model.netpol.port_sets import split_into_prefixes
from juneau.model.netpol.semantics import EVERYTHING, Direction, Selector

_ALL_SCTP: Final = (port_number(SCTP, 0), 16)


class _Unsupported(Exception):
    """Raised for a part of a policy that juneau does not support. The message names that part."""


def cluster_policy_of(policy: ClusterNetworkPolicy) -> ClusterPolicy:
    """Convert a ClusterNetworkPolicy. Its unsupported parts fail closed, and the result lists them as
    `shortfalls`.
    """
    spec = policy.spec
    reader = _RuleReader(policy)
    rules = list(reader.rules())
    try:
        tier = Tier(spec.tier)
        subject = _convert_pod_selection(spec.subject)
    except (ValueError, _Unsupported):
        # We cannot tell which Pods are meant. So select all Pods, and drop the rules that would allow
        # traffic. An unknown tier counts as Admin, which is evaluated first.
        reader.shortfalls.append("the tier or subject is not supported, so its Deny rules apply to all Pods")
        tier = Tier.BASELINE if spec.tier == Tier.BASELINE else Tier.ADMIN
        subject = PodSelection(EVERYTHING, EVERYTHING)
        rules = [
            rule._replace(has_unknown_subject=True) for rule in rules if rule.action is not Action.ACCEPT
        ]
    return ClusterPolicy(policy.name, tier, spec.priority, subject, tuple(rules), tuple(reader.shortfalls))


def domain_name_rules_of(resource: ClusterNetworkPolicy) -> PolicyNames | None:
    """Return the rules of a policy that allow egress to domain names, or None if it has none. The DNS service
    needs them to allow the addresses that those names resolve to.
    """
    policy = cluster_policy_of(resource)
    rules = tuple(rule.domain_names for rule in policy.rules if rule.domain_names)
    return PolicyNames(resource.name, EVERY_VPC, rules, policy.subject.namespaces) if rules else None


class _RuleReader:
    def __init__(self, policy: ClusterNetworkPolicy) -> None:
        self._policy = policy
        self.shortfalls: list[str] = []
        self._identity_counts: Counter[str] = Counter()

    def rules(self) -> Iterator[ClusterRule]:
        """Yield the converted rules of the policy. For each that cannot be enforced as it is written, append
        a message to `self.shortfalls`.
        """
        for direction in Direction:
            for number, written in enumerate(getattr(self._policy.spec, direction), 1):
                rule_label = f"{direction} rule {number}"
                if written.name:
                    rule_label += f" ({written.name})"
                title = f"{self._policy}, {rule_label}"

                try:
                    yield self._convert_rule(written, title, direction)
                except _Unsupported as error:
                    # Fail closed, as the API prescribes for unknown peers: an Accept rule is dropped, and a
                    # Deny or Pass rule is replaced by one that denies everything.
                    effect = "matches nothing" if written.action == Action.ACCEPT else "denies everything"
                    self.shortfalls.append(f"in a Subnet, {rule_label} {effect}: {error} is not supported")
                    if written.action != Action.ACCEPT:
                        yield make_deny_all_rule(title, direction)

                # BPF does not read the ports of SCTP, so the converted rule fails closed for them. Tell the
                # author what that means for this action.
                if any(protocol.sctp for protocol in written.protocols or ()):
                    if written.action == Action.PASS:
                        effect = "may match any"
                    elif written.action == Action.DENY:
                        effect = "matches every"
                    else:
                        effect = "matches no"
                    self.shortfalls.append(f"in a Subnet, {rule_label} {effect} SCTP port")

    def _convert_rule(
        self, written: ClusterIngressRule | ClusterEgressRule, title: str, direction: Direction
    ) -> ClusterRule:
        """Convert one rule of the policy. Raise _Unsupported if juneau cannot enforce a part of it."""
        if written.action not in tuple(Action):
            raise _Unsupported(f"the action {written.action!r}")
        rule = ClusterRule(title, direction, Action(written.action))

        if written.protocols:  # without them, the rule keeps its default, which matches all ports
            port_prefixes: list[Prefix] = []
            port_names = []
            for protocol in written.protocols:
                port_prefixes += _protocol_prefixes(protocol, rule.action)
                if protocol.destination_named_port:
                    port_names.append(protocol.destination_named_port)
            rule = rule._replace(ports=tuple(port_prefixes), port_names=tuple(port_names))

        domain_names: list[str] = []
        for peer in written.peers:
            match peer:
                case ClusterEgressPeer(networks=tuple(cidrs)):
                    rule = rule._replace(networks=(*rule.networks, *_ipv4_prefixes(cidrs)))
                case ClusterEgressPeer(nodes=PolicySelector() as nodes):
                    rule = rule._replace(nodes=(*rule.nodes, _convert_selector(nodes)))
                case ClusterEgressPeer(domain_names=tuple(peer_names)):
                    domain_names += peer_names
                case _:  # a peer of namespaces or Pods; an unknown type raises _Unsupported
                    rule = rule._replace(pods=(*rule.pods, _convert_pod_selection(peer)))

        if domain_names:
            rule = rule._replace(domain_names=self._make_name_rule(rule, written.name, domain_names))
        return rule

    def _make_name_rule(self, rule: ClusterRule, rule_name: str, domain_names: list[str]) -> NameRule:
        """Return a NameRule, which is an id and the allowed domain patterns, for one rule of the policy.
        Raise _Unsupported for an invalid domain name, or unless the rule is an Accept rule of the Admin tier.

        The id does not depend on the domain names, or on rules with another name or other ports. So the
        addresses that DNS has allowed for this rule stay allowed when those change.
        """
        if rule.action is not Action.ACCEPT or self._policy.spec.tier != Tier.ADMIN:
            raise _Unsupported("domainNames outside an Accept rule of the Admin tier")

        # Rules with the same name and ports are numbered, so that each gets an id of its own.
        identity = f"{self._policy.name} {rule_name!r} {rule.ports}"
        self._identity_counts[identity] += 1
        rule_id = policy_rule_id(f"{identity} {self._identity_counts[identity]}")
        return NameRule(rule_id, tuple(map(_domain_pattern, domain_names)))


def _ipv4_prefixes(cidrs: tuple[str, ...]) -> Iterator[Prefix]:
    """Yield each IPv4 CIDR as a pair of address and prefix length. Skip the others: a Vpc has no IPv6."""
    for cidr in cidrs:
        address_range = range_of(cidr)
        if address_range is not None:
            first, last = address_range
            yield next(split_into_prefixes(first, last, bits=32))  # the range of a CIDR is exactly one prefix


def _domain_pattern(name: str) -> str:
    try:
        return parse_pattern(name)
    except ValueError:
        raise _Unsupported(f"the domain name {name!r}") from None


def _convert_pod_selection(peer: ClusterPods) -> PodSelection:
    """Convert a subject or peer that selects whole namespaces, or Pods in namespaces. Raise _Unsupported if
    it does neither.
    """
    if peer.namespaces is not None:
        return PodSelection(_convert_selector(peer.namespaces), EVERYTHING)
    if peer.pods is None or peer.pods.pod_selector is None:
        raise _Unsupported("a peer's type")
    return PodSelection(
        _convert_selector(peer.pods.namespace_selector), _convert_selector(peer.pods.pod_selector)
    )


def _convert_selector(selector: PolicySelector) -> Selector:
    """Convert a selector. Raise _Unsupported for an operator that is unknown, or that wrongly has or lacks
    values. The CRD does not reject those.
    """
    for expression in selector.match_expressions:
        valid_operators = ("In", "NotIn") if expression.values else ("Exists", "DoesNotExist")
        if expression.operator not in valid_operators:
            raise _Unsupported(f"the operator {expression.operator!r} with {len(expression.values)} values")
    return selector_of(selector)


def _protocol_prefixes(entry: ClusterProtocol, action: Action) -> Iterator[Prefix]:
    """Yield the prefixes of (protocol, port) keys that one entry of a rule's `protocols` matches."""
    if entry.tcp:
        yield from _port_prefixes(Protocol.TCP, entry.tcp)
        return
    if entry.udp:
        yield from _port_prefixes(Protocol.UDP, entry.udp)
        return
    if not entry.sctp and not entry.destination_named_port:
        raise _Unsupported("a protocol")

    # The entry has an SCTP port, or a port name that may stand for one. BPF does not read the ports of SCTP,
    # so fail closed: Deny matches all of them, Accept matches none, and Pass marks the port as unknown.
    if action is Action.DENY:
        yield _ALL_SCTP
    elif action is Action.PASS:
        # A port name may also stand for a TCP or UDP port of a Pod whose named ports are not known.
        protocols = (SCTP,) if entry.sctp else (SCTP, Protocol.TCP, Protocol.UDP)
        yield from ((unknown_port(protocol), 32) for protocol in protocols)


def _port_prefixes(protocol: Protocol, transport: ClusterTransport) -> Iterator[Prefix]:
    """Split a destination port or port range into prefixes of 32-bit (protocol, port) keys. Raise
    _Unsupported if it is missing or invalid.
    """
    port = transport.destination_port
    if port is None:
        raise _Unsupported(f"{protocol.name} without destinationPort")
    if port.range:
        first = port.range.start
        last = port.range.end
    else:
        first = last = port.number or 0  # a missing number fails the check below
    if not 1 <= first <= last <= 65535:
        raise _Unsupported("a destinationPort")
    return split_into_prefixes(port_number(protocol, first), port_number(protocol, last), bits=32)
