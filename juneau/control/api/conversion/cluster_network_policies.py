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


def cluster_policy_of(given: ClusterNetworkPolicy) -> ClusterPolicy:
    spec = given.spec
    reader = _RuleReader(given)
    rules = list(reader.rules())
    try:
        tier = Tier(spec.tier)
        subject = _convert_pod_selection(spec.subject)
    except (ValueError, _Unsupported):
        reader.shortfalls.append("the tier or subject is not supported, so its Deny rules apply to all Pods")
        tier = Tier.BASELINE if spec.tier == Tier.BASELINE else Tier.ADMIN
        subject = PodSelection(EVERYTHING, EVERYTHING)
        rules = [
            each._replace(has_unknown_subject=True) for each in rules if each.action is not Action.ACCEPT
        ]
    return ClusterPolicy(given.name, tier, spec.priority, subject, tuple(rules), tuple(reader.shortfalls))


def domain_name_rules_of(given: ClusterNetworkPolicy) -> PolicyNames | None:
    """Return the rules of a policy that allow egress to domain names, or None if it has none. The DNS service
    needs them to allow the addresses that those names resolve to.
    """
    policy = cluster_policy_of(given)
    rules = tuple(each.domain_names for each in policy.rules if each.domain_names)
    return PolicyNames(given.name, EVERY_VPC, rules, policy.subject.namespaces) if rules else None


class _RuleReader:
    def __init__(self, policy: ClusterNetworkPolicy) -> None:
        self._policy = policy
        self.shortfalls: list[str] = []
        self._name_rules: Counter[str] = Counter()

    def rules(self) -> Iterator[ClusterRule]:
        for direction in Direction:
            for number, given in enumerate(getattr(self._policy.spec, direction), 1):
                place = f"{direction} rule {number}" + (f" ({given.name})" if given.name else "")
                title = f"{self._policy}, {place}"
                try:
                    yield self._rule(given, title, direction)
                except _Unsupported as error:  # the API prescribes this for unknown peers
                    effect = "matches nothing" if given.action == Action.ACCEPT else "denies everything"
                    self.shortfalls.append(f"in a Subnet, {place} {effect}: {error} is not supported")
                    if given.action != Action.ACCEPT:
                        yield make_deny_all_rule(title, direction)
                if any(each.sctp for each in given.protocols or ()):
                    if given.action == Action.PASS:
                        effect = "may match any"
                    elif given.action == Action.DENY:
                        effect = "matches every"
                    else:
                        effect = "matches no"
                    self.shortfalls.append(f"in a Subnet, {place} {effect} SCTP port")

    def _rule(
        self, given: ClusterIngressRule | ClusterEgressRule, title: str, direction: Direction
    ) -> ClusterRule:
        if given.action not in tuple(Action):
            raise _Unsupported(f"the action {given.action!r}")
        rule = ClusterRule(title, direction, Action(given.action))
        if given.protocols:
            rule = rule._replace(
                ports=tuple(
                    prefix for each in given.protocols for prefix in _protocol_prefixes(each, rule.action)
                ),
                port_names=tuple(filter(None, (each.destination_named_port for each in given.protocols))),
            )
        names: list[str] = []
        for peer in given.peers:
            match peer:
                case ClusterEgressPeer(networks=tuple(cidrs)):
                    ranges = filter(None, map(range_of, cidrs))  # a Vpc has no IPv6
                    rule = rule._replace(
                        networks=(*rule.networks, *(next(split_into_prefixes(*r, 32)) for r in ranges))
                    )
                case ClusterEgressPeer(nodes=PolicySelector() as nodes):
                    rule = rule._replace(nodes=(*rule.nodes, _convert_selector(nodes)))
                case ClusterEgressPeer(domain_names=tuple(listed)):
                    names += listed
                case _:
                    rule = rule._replace(pods=(*rule.pods, _convert_pod_selection(peer)))
        return rule._replace(domain_names=self._name_rule(rule, given.name, names)) if names else rule

    def _name_rule(self, rule: ClusterRule, name: str, names: list[str]) -> NameRule:
        """Return a NameRule, which is an id and the allowed domain patterns, for the domain `names` of the
        policy's rule called `name`. Raise _Unsupported for an invalid domain name, or unless the rule is an
        Accept rule of the Admin tier.

        The id does not depend on the domain names, or on rules with another name or other ports. So the
        addresses that DNS has allowed for this rule stay allowed when those change.
        """
        if rule.action is not Action.ACCEPT or self._policy.spec.tier != Tier.ADMIN:
            raise _Unsupported("domainNames outside an Accept rule of the Admin tier")
        identity = f"{self._policy.name} {name!r} {rule.ports}"
        self._name_rules[identity] += 1
        rule_id = policy_rule_id(f"{identity} {self._name_rules[identity]}")
        return NameRule(rule_id, tuple(map(_domain_pattern, names)))


def _domain_pattern(name: str) -> str:
    try:
        return parse_pattern(name)
    except ValueError:
        raise _Unsupported(f"the domain name {name!r}") from None


def _convert_pod_selection(given: ClusterPods) -> PodSelection:
    if given.namespaces is not None:
        return PodSelection(_convert_selector(given.namespaces), EVERYTHING)
    if given.pods is None or given.pods.pod_selector is None:
        raise _Unsupported("a peer's type")
    return PodSelection(
        _convert_selector(given.pods.namespace_selector), _convert_selector(given.pods.pod_selector)
    )


def _convert_selector(given: PolicySelector) -> Selector:
    """Convert a selector. Raise _Unsupported for an operator that is unknown, or that wrongly has or lacks
    values. The CRD does not reject those.
    """
    for each in given.match_expressions:
        if each.operator not in (("In", "NotIn") if each.values else ("Exists", "DoesNotExist")):
            raise _Unsupported(f"the operator {each.operator!r} with {len(each.values)} values")
    return selector_of(given)


def _protocol_prefixes(given: ClusterProtocol, action: Action) -> Iterator[Prefix]:
    if given.tcp:
        yield from _port_prefixes(Protocol.TCP, given.tcp)
    elif given.udp:
        yield from _port_prefixes(Protocol.UDP, given.udp)
    elif not given.sctp and not given.destination_named_port:
        raise _Unsupported("a protocol")
    elif action is Action.DENY:  # BPF does not read the ports of SCTP, and a name may stand for one
        yield _ALL_SCTP
    elif action is Action.PASS:
        protocols = (SCTP,) if given.sctp else (SCTP, Protocol.TCP, Protocol.UDP)
        yield from ((unknown_port(each), 32) for each in protocols)


def _port_prefixes(protocol: Protocol, given: ClusterTransport) -> Iterator[Prefix]:
    port = given.destination_port
    if port is None:
        raise _Unsupported(f"{protocol.name} without destinationPort")
    if port.range:
        first = port.range.start
        last = port.range.end
    else:
        first = last = port.number or 0
    if not 0 < first <= last < 1 << 16:
        raise _Unsupported("a destinationPort")
    return split_into_prefixes(port_number(protocol, first), port_number(protocol, last), 32)
