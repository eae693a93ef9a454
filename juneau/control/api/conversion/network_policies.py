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


def unenforced_part_messages(given: NetworkPolicy) -> Iterator[str]:
    """Yield a message if a policy has SCTP ports, which allow nothing, and one if it allows nothing at all,
    as when it is too large.
    """
    if any(port.protocol == "SCTP" for rule in rules_of(given) for port in rule.ports):
        yield "in a Subnet, a port with protocol SCTP allows nothing (only a rule without ports allows SCTP)"
    problem = _LazyPolicyBody(given).problem
    if problem:
        yield problem


def policy_of(given: NetworkPolicy) -> Policy:
    """Convert a NetworkPolicy. Only `podSelector` and `policyTypes` are converted now, and the rules on first
    use.
    """
    spec = given.spec
    directions = frozenset(each for each in Direction if each.title() in spec.directions)

    # With an operator of a later Kubernetes, the policy isolates each Pod that it may mean.
    known = tuple(each for each in selector_of(spec.pod_selector).requirements if each.operator in _OPERATORS)
    return Policy(given.namespace, given.name, Selector(known), directions, _LazyPolicyBody(given))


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
    carried = (each for each in ports if is_carried(each.protocol))
    named = tuple((PortName(Protocol[each.protocol], each.name), each.port) for each in carried)
    return PolicyPod(namespace, address, labels, named, name)


class _LazyPolicyBody:
    def __init__(self, given: NetworkPolicy) -> None:
        self._given = given
        self.spec = given.spec
        self._read: dict[Direction, list[Rule]] = {}

    @cached_property
    def _size(self) -> PolicySize:
        return size_of(self._given)

    @property
    def size(self) -> int:
        return self._size.items

    @cached_property
    def problem(self) -> str:
        for each in self.spec.pod_selector.match_expressions:
            if each.operator not in _OPERATORS:
                return f"in a Subnet it allows nothing, because the operator {each.operator!r} is unknown"

        found = (text for field, text in exceeded_limits(self._size) if field in _HARD_LIMITS)
        return next((f"in a Subnet it allows nothing, because {text}" for text in found), "")

    def rules(self, direction: Direction) -> Steps[Sequence[Rule]]:
        if direction not in self._read:
            spec = self._given.spec
            given_rules = spec.ingress if direction is Direction.INGRESS else spec.egress
            if self.problem:
                given_rules = ()
            made = []
            for given in given_rules:
                rule = yield from _convert_rule(given, self._given.namespace)
                if rule.peers and (rule.ports.entries or rule.port_names):
                    made.append(rule)
                yield
            self._read[direction] = made
        return self._read[direction]


def _convert_rule(given: IngressRule | EgressRule, namespace: str) -> Steps[Rule]:
    peers: list[PeerSelector | Block] = [] if given.peers else [ANYWHERE]
    for peer in given.peers:
        found = (
            _convert_peer_selectors(peer, namespace)
            if peer.ip_block is None
            else (yield from _convert_ip_block(peer.ip_block))
        )
        if found is not None:
            peers.append(found)
        yield
    if not given.ports:
        return Rule(tuple(peers), ALL_PORTS)
    ranges = []
    names = set()
    for each in given.ports:
        if is_carried(each.protocol):
            protocol = Protocol[each.protocol]
            port = each.port
            if isinstance(port, str):
                names.add(PortName(protocol, port))
            else:
                ranges.append(
                    pack_port_range(protocol)
                    if port is None
                    else pack_port_range(protocol, port, each.end_port or port)
                )
        yield
    return Rule(tuple(peers), (yield from make_port_set(ranges)), frozenset(names))


def _convert_peer_selectors(peer: PolicyPeer, namespace: str) -> PeerSelector | None:
    """Convert the selectors of a peer. Return None if it has none, and so matches nothing."""
    if peer.namespace_selector is None and peer.pod_selector is None:
        return None
    namespaces = namespace if peer.namespace_selector is None else selector_of(peer.namespace_selector)
    return PeerSelector(namespaces, selector_of(peer.pod_selector) if peer.pod_selector else EVERYTHING)


def _convert_ip_block(given: IpBlock) -> Steps[Block | None]:
    """Convert an ipBlock. Return None if it matches nothing, as it does if `cidr` or an entry of `except` is
    not an IPv4 CIDR.
    """
    ranges = []
    for text in (given.cidr, *given.without):
        found = range_of(text)
        if found is None:
            return None
        ranges.append(found)
        yield
    return (yield from make_block(ranges[0], ranges[1:]))


def range_of(cidr: str) -> tuple[int, int] | None:
    """Return the first and the last address of a CIDR as numbers, or None if the text is not an IPv4 CIDR."""
    found = _CIDR.fullmatch(cidr)
    if found is None:
        return None
    *octets, length = map(int, found.groups())
    if max(octets) > 255 or length > 32:
        return None
    address = int.from_bytes(bytes(octets), "big")
    hosts = (1 << (32 - length)) - 1
    return address & ~hosts, address | hosts


def selector_of(given: PolicySelector) -> Selector:
    """Convert a selector. Its requirements are sorted, so that selectors that differ only in their order are
    equal.
    """
    found = {Requirement(key, "In", (value,)) for key, value in given.match_labels.items()}
    found |= {Requirement(r.key, r.operator, tuple(sorted(r.values))) for r in given.match_expressions}
    return Selector(tuple(sorted(found)))
