"""Admission rules for NetworkPolicies: juneau's size limits, and the validation that an API server does.

Only a lab and `juneau validate` need the latter.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Network, IPv6Network, ip_network
from itertools import accumulate
from typing import Final

from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.conversion.network_policy_size import (
    NAMESPACE_ITEMS,
    NAMESPACE_POLICIES,
    PolicySize,
    exceeded_limits,
    size_of,
)
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources.meta import DNS_NAME
from juneau.control.api.resources.network_policy import (
    EgressRule,
    IngressRule,
    IpBlock,
    NetworkPolicy,
    PolicyPeer,
    PolicyPort,
    PolicySelector,
)

_WORD: Final = r"[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?"
_LABEL_KEY: Final = re.compile(rf"((?=[^/]{{1,253}}/){DNS_NAME.pattern}/)?{_WORD}")
_LABEL_VALUE: Final = re.compile(f"({_WORD})?")
_PORT_NAME: Final = re.compile(r"(?=.{1,15}$)(?=.*[a-z])[a-z0-9]+(-[a-z0-9]+)*")
_PORTS: Final = range(1, 65536)


def check_policy_limits(objects: Objects, new: NetworkPolicy, old: NetworkPolicy | None) -> Iterator[Refusal]:
    """Refuse a policy that is created above a size limit, or grows above one. The limits apply to the policy
    itself, and to the number and the total size of the policies in its namespace.

    A stored policy that is too large may still be changed, as long as it does not grow.
    """
    size = size_of(new)
    old_size = size_of(old) if old else PolicySize()
    refusals = [Refusal(text) for _, text in exceeded_limits(size, old_size)]
    if refusals:
        yield from refusals
        return
    if old is not None and size.items <= old_size.items:
        return

    # The policy is new or has grown, so check the limits of its namespace too.
    others = [other for other in objects.inside(NetworkPolicy, new.namespace) if other.name != new.name]
    if old is None and len(others) >= NAMESPACE_POLICIES:
        cause = f"namespace {new.namespace} has {len(others)} NetworkPolicies"
        yield Refusal(cause, f"at most {NAMESPACE_POLICIES}: merge or delete some")
        return

    running_totals = accumulate(map(_count_items, others), initial=size.items)
    if any(total > NAMESPACE_ITEMS for total in running_totals):  # stops counting at the limit
        cause = f"the NetworkPolicies of namespace {new.namespace} would have too many list items"
        yield Refusal(cause, f"at most {NAMESPACE_ITEMS} together: shorten or delete some")


def _count_items(policy: NetworkPolicy) -> int:
    return size_of(policy).items


def validate_network_policy(new: NetworkPolicy) -> Iterator[Refusal]:
    """Refuse what an API server refuses in a NetworkPolicy."""
    spec = new.spec
    yield from check_selector("spec.podSelector", spec.pod_selector)
    for policy_type in spec.policy_types:
        if policy_type not in ("Ingress", "Egress"):
            yield Refusal(f"spec.policyTypes: {policy_type!r} is unknown", "write Ingress or Egress")
    if len(spec.policy_types) > 2:
        yield Refusal("spec.policyTypes: at most 2 are allowed")
    yield from _check_rules("spec.ingress", "from", spec.ingress)
    yield from _check_rules("spec.egress", "to", spec.egress)


def _check_rules(
    field: str, peers_field: str, rules: Sequence[IngressRule | EgressRule]
) -> Iterator[Refusal]:
    """Validate the rules at the JSON path `field`. `peers_field` is "from" or "to"."""
    for number, rule in enumerate(rules):
        for index, port in enumerate(rule.ports):
            yield from _check_port(f"{field}.{number}.ports.{index}", port)
        for index, peer in enumerate(rule.peers):
            yield from _check_peer(f"{field}.{number}.{peers_field}.{index}", peer)


def _check_port(field: str, entry: PolicyPort) -> Iterator[Refusal]:
    """Validate the protocol, port and endPort of the entry at the JSON path `field`."""
    port = entry.port
    end_port = entry.end_port
    if entry.protocol not in ("TCP", "UDP", "SCTP"):
        yield Refusal(f"{field}.protocol: {entry.protocol!r} is unknown", "write TCP, UDP or SCTP")
    if isinstance(port, str) and not _PORT_NAME.fullmatch(port):
        hint = "write a number without quotes, or at most 15 lower-case letters, digits and '-'"
        yield Refusal(f"{field}.port: {port!r} is not the name of a port", hint)
    if isinstance(port, int) and port not in _PORTS:
        yield Refusal(f"{field}.port: {port} is not between 1 and 65535")
    if end_port is not None and not isinstance(port, int):
        yield Refusal(f"{field}.endPort: needs a number in port")
    elif end_port is not None and isinstance(port, int) and not port <= end_port <= _PORTS[-1]:
        yield Refusal(f"{field}.endPort: {end_port} is not between port {port} and 65535")


def _check_peer(field: str, peer: PolicyPeer) -> Iterator[Refusal]:
    """Validate the peer at the JSON path `field`. It needs either selectors or an ipBlock."""
    selectors = {"podSelector": peer.pod_selector, "namespaceSelector": peer.namespace_selector}
    present = {name: selector for name, selector in selectors.items() if selector is not None}
    for name, selector in present.items():
        yield from check_selector(f"{field}.{name}", selector)
    if peer.ip_block is None:
        if not present:
            yield Refusal(f"{field}: names no peer", "give it podSelector, namespaceSelector or ipBlock")
    elif present:
        yield Refusal(f"{field}: has ipBlock and a selector", "make two peers of it")
    else:
        yield from _check_ip_block(f"{field}.ipBlock", peer.ip_block)


def _check_ip_block(field: str, block: IpBlock) -> Iterator[Refusal]:
    """Refuse an ipBlock with an invalid CIDR, or with an entry of `except` that is not strictly inside it."""
    network = _parse_cidr(block.cidr)
    if network is None:
        yield Refusal(f"{field}.cidr: {block.cidr!r} is not a CIDR", "write it as 10.80.0.0/24")
        return
    for text in block.without:
        excepted = _parse_cidr(text)
        if excepted is None:
            yield Refusal(f"{field}.except: {text!r} is not a CIDR", "write it as 10.80.0.0/24")
        elif excepted.network_address not in network or excepted.prefixlen <= network.prefixlen:
            yield Refusal(f"{field}.except: {text} is not a part of {block.cidr}")


def _parse_cidr(text: str) -> IPv4Network | IPv6Network | None:
    """Return the network, or None if `text` is not a CIDR with a prefix length. Host bits are allowed."""
    try:
        return ip_network(text, strict=False) if text.partition("/")[2].isdecimal() else None
    except ValueError:
        return None


def check_selector(field: str, selector: PolicySelector) -> Iterator[Refusal]:
    """Refuse invalid labels and expressions in the selector at the JSON path `field`."""
    for key, value in selector.match_labels.items():
        yield from _check_label(f"{field}.matchLabels", key, (value,))
    for index, expression in enumerate(selector.match_expressions):
        path = f"{field}.matchExpressions.{index}"
        yield from _check_label(path, expression.key, expression.values)
        if expression.operator not in ("In", "NotIn", "Exists", "DoesNotExist"):
            hint = "write In, NotIn, Exists or DoesNotExist"
            yield Refusal(f"{path}.operator: {expression.operator!r} is unknown", hint)
        elif bool(expression.values) != (expression.operator in ("In", "NotIn")):
            yield Refusal(f"{path}: needs values with In and NotIn, and none with Exists and DoesNotExist")


def _check_label(field: str, key: str, values: tuple[str, ...]) -> Iterator[Refusal]:
    """Refuse a label key, and each of its `values`, whose syntax Kubernetes does not allow."""
    hint = "at most 63 letters, digits, '-', '_' and '.'"
    if not _LABEL_KEY.fullmatch(key):
        yield Refusal(f"{field}: {key!r} is not the name of a label", hint)
    for value in values:
        if not _LABEL_VALUE.fullmatch(value):
            yield Refusal(f"{field}: {value!r} is not the value of a label", hint)
