"""Converts NetworkPolicies and Pods to the types of `model.netpol.semantics`.

The conversion fails closed: unsupported parts, such as SCTP and IPv6, and invalid ones allow nothing.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from ipaddress import IPv4Address
from typing import Final

from juneau.base.interruptible_work import Steps
from juneau.control.api.conversion.network_policy_size import PolicySize, exceeded_limits, rules_of, size_of
from juneau.control.api.resources import NetworkPolicy
from juneau.control.api.resources.network_interface import NamedPort
from juneau.control.api.resources.network_policy import (
    EgressRule,
    IngressRule,
    IpBlock,
    PolicyPeer,
    PolicySelector,
)
from juneau.model.ids import Protocol
from juneau.model.netpol.port_sets import ALL_PORTS, make_port_set, pack_port_range
from juneau.model.netpol.semantics import (
    ANYWHERE,
    EVERYTHING,
    Block,
    Direction,
    PeerSelector,
    Policy,
    PolicyPod,
    PortName,
    Requirement,
    Rule,
    Selector,
    make_block,
)
from juneau.model.policy import is_carried

_OPERATORS: Final = ("In", "NotIn", "Exists", "DoesNotExist")
_HARD_LIMITS: Final = ("selectors", "pairs")
"""The names of the size limits above which a stored policy allows nothing: that on peers with selectors, and
that on (peer, port) pairs. A policy that exceeds only other limits is still enforced, if it fits into the
quotas.
"""
_CIDR: Final = re.compile(r"0*(\d{1,3})\.0*(\d{1,3})\.0*(\d{1,3})\.0*(\d{1,3})/0*(\d{1,2})")
"""The pattern of a stored CIDR. API servers have accepted host bits, and leading zeros that do not mean
octal.
"""


def unenforced_part_messages(policy: NetworkPolicy) -> Iterator[str]:
    """Yield a message if a policy has SCTP ports, which allow nothing, and one if it allows nothing at all,
    as when it is too large.
    """
    if any(port.protocol == "SCTP" for rule in rules_of(policy) for port in rule.ports):
        yield "in a Subnet, a port with protocol SCTP allows nothing (only a rule without ports allows SCTP)"
    problem = _LazyPolicyBody(policy).problem
    if problem:
        yield problem


def policy_of(policy: NetworkPolicy) -> Policy:
    """Convert a NetworkPolicy. Only `podSelector` and `policyTypes` are converted now, and the rules on first
    use.
    """
    spec = policy.spec
    directions = frozenset(direction for direction in Direction if direction.title() in spec.directions)

    # A later Kubernetes may add operators. Without such a requirement the selector matches more Pods, so the
    # policy isolates each Pod that it may mean.
    requirements = selector_of(spec.pod_selector).requirements
    known_requirements = tuple(r for r in requirements if r.operator in _OPERATORS)
    return Policy(
        policy.namespace, policy.name, Selector(known_requirements), directions, _LazyPolicyBody(policy)
    )


def have_same_spec(one: Policy, other: Policy) -> bool:
    """Return whether two converted policies were made from NetworkPolicies with equal specs. Both must come
    from `policy_of`.
    """
    assert isinstance(one.body, _LazyPolicyBody)
    assert isinstance(other.body, _LazyPolicyBody)
    return one.body.spec == other.body.spec


def make_policy_pod(
    namespace: str,
    address: IPv4Address,
    labels: Mapping[str, str] | None,
    ports: Iterable[NamedPort],
    name: str = "",
) -> PolicyPod:
    """Return a Pod as network policies see it. Of its named ports, only those of TCP and UDP are kept."""
    named_ports = tuple(
        (PortName(Protocol[port.protocol], port.name), port.port)
        for port in ports
        if is_carried(port.protocol)
    )
    return PolicyPod(namespace, address, labels, named_ports, name)


class _LazyPolicyBody:
    def __init__(self, policy: NetworkPolicy) -> None:
        self._policy = policy
        self.spec = policy.spec
        self._converted_rules: dict[Direction, list[Rule]] = {}

    @cached_property
    def _size(self) -> PolicySize:
        return size_of(self._policy)

    @property
    def size(self) -> int:
        return self._size.items

    @cached_property
    def problem(self) -> str:
        """Why the policy allows nothing at all, or "" if it is enforced."""
        for expression in self.spec.pod_selector.match_expressions:
            if expression.operator not in _OPERATORS:
                return (
                    f"in a Subnet it allows nothing, because the operator {expression.operator!r} is unknown"
                )

        # Only some size limits disable a stored policy. Above the others, it is still enforced.
        for limit_name, message in exceeded_limits(self._size):
            if limit_name in _HARD_LIMITS:
                return f"in a Subnet it allows nothing, because {message}"
        return ""

    def rules(self, direction: Direction) -> Steps[Sequence[Rule]]:
        """Return the converted rules of one direction, without those that match nothing. They are converted
        on first use. Each bare `yield` lets the caller pause this work.
        """
        if direction not in self._converted_rules:
            written_rules = self.spec.ingress if direction is Direction.INGRESS else self.spec.egress
            if self.problem:  # fail closed: without rules, the policy allows nothing
                written_rules = ()

            rules = []
            for written in written_rules:
                rule = yield from _convert_rule(written, self._policy.namespace)
                if rule.peers and (rule.ports.entries or rule.port_names):
                    rules.append(rule)
                yield
            self._converted_rules[direction] = rules
        return self._converted_rules[direction]


def _convert_rule(rule: IngressRule | EgressRule, namespace: str) -> Steps[Rule]:
    """Convert a rule of a policy in `namespace`. Each bare `yield` lets the caller pause this work."""
    # In a NetworkPolicy, an empty list of peers or ports allows all of them.
    peers: list[PeerSelector | Block] = [] if rule.peers else [ANYWHERE]
    for peer in rule.peers:
        converted: PeerSelector | Block | None
        if peer.ip_block is None:
            converted = _convert_peer_selectors(peer, namespace)
        else:
            converted = yield from _convert_ip_block(peer.ip_block)
        if converted is not None:
            peers.append(converted)
        yield
    if not rule.ports:
        return Rule(tuple(peers), ALL_PORTS)

    port_ranges = []
    port_names = set()
    for entry in rule.ports:
        if is_carried(entry.protocol):  # a port of another protocol, such as SCTP, allows nothing
            protocol = Protocol[entry.protocol]
            if isinstance(entry.port, str):
                port_names.add(PortName(protocol, entry.port))
            elif entry.port is None:  # all ports of the protocol
                port_ranges.append(pack_port_range(protocol))
            else:
                port_ranges.append(pack_port_range(protocol, entry.port, entry.end_port or entry.port))
        yield
    ports = yield from make_port_set(port_ranges)
    return Rule(tuple(peers), ports, frozenset(port_names))


def _convert_peer_selectors(peer: PolicyPeer, namespace: str) -> PeerSelector | None:
    """Convert the selectors of a peer. Return None if it has none, and so matches nothing."""
    if peer.namespace_selector is None and peer.pod_selector is None:
        return None

    # Without a namespaceSelector, the peer selects Pods of the policy's own namespace.
    namespaces = namespace if peer.namespace_selector is None else selector_of(peer.namespace_selector)
    return PeerSelector(namespaces, selector_of(peer.pod_selector) if peer.pod_selector else EVERYTHING)


def _convert_ip_block(ip_block: IpBlock) -> Steps[Block | None]:
    """Convert an ipBlock. Return None if it matches nothing, as it does if `cidr` or an entry of `except` is
    not an IPv4 CIDR. Each bare `yield` lets the caller pause this work.
    """
    address_ranges = []
    for cidr in (ip_block.cidr, *ip_block.without):
        address_range = range_of(cidr)
        if address_range is None:
            return None
        address_ranges.append(address_range)
        yield
    whole_range, *excepted_ranges = address_ranges
    return (yield from make_block(whole_range, excepted_ranges))


def range_of(cidr: str) -> tuple[int, int] | None:
    """Return the first and the last address of a CIDR as numbers, or None if the text is not an IPv4 CIDR."""
    match = _CIDR.fullmatch(cidr)
    if match is None:
        return None
    *octets, prefix_length = map(int, match.groups())
    if max(octets) > 255 or prefix_length > 32:
        return None
    # Host bits may be set in the text, so clear them for the first address, and set them for the last.
    address = int.from_bytes(bytes(octets), "big")
    host_mask = (1 << (32 - prefix_length)) - 1
    return address & ~host_mask, address | host_mask


def selector_of(selector: PolicySelector) -> Selector:
    """Convert a selector. Its requirements are sorted, so that selectors that differ only in their order are
    equal.
    """
    # An entry of `matchLabels` means the same as an `In` expression with one value.
    requirements = {Requirement(key, "In", (value,)) for key, value in selector.match_labels.items()}
    requirements |= {
        Requirement(r.key, r.operator, tuple(sorted(r.values))) for r in selector.match_expressions
    }
    return Selector(tuple(sorted(requirements)))
