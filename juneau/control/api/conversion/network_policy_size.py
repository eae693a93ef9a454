"""Measures a NetworkPolicy, and compares it with the size limits. No selector or port range is expanded for
this.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from juneau.control.api.resources.network_policy import EgressRule, IngressRule, NetworkPolicy, PolicySelector
from juneau.model import list_limits


class PolicySize(NamedTuple):
    items: int = 0
    """The number of elements in all lists and maps: rules, peers, ports, `except`, selector terms and their
    values.
    """
    exceptions: int = 0
    selectors: int = 0
    """The number of peers with selectors."""
    pairs: int = 0
    """The number of (peer, port) pairs in all rules. An empty list of peers or ports counts as one entry."""


LIMITS: Final = PolicySize(
    items=list_limits.POLICY_ITEMS,
    exceptions=list_limits.POLICY_EXCEPTIONS,
    selectors=list_limits.POLICY_SELECTORS,
    pairs=list_limits.POLICY_PAIRS,
)
UNITS: Final = {
    "items": "list items (rules, peers, ports, except, selector terms and values)",
    "exceptions": "CIDRs in except",
    "selectors": "selectors",
    "pairs": "pairs of peer and port",
}
NAMESPACE_POLICIES: Final = list_limits.NAMESPACE_POLICIES
NAMESPACE_ITEMS: Final = list_limits.NAMESPACE_POLICY_ITEMS


def rules_of(policy: NetworkPolicy) -> tuple[IngressRule | EgressRule, ...]:
    return *policy.spec.ingress, *policy.spec.egress


def size_of(policy: NetworkPolicy) -> PolicySize:
    """Count the parts of a NetworkPolicy that the size limits apply to."""
    items = _count_selector_items(policy.spec.pod_selector)
    exceptions = 0
    selectors = 0
    pairs = 0
    for rule in rules_of(policy):
        peers = len(rule.peers)
        ports = len(rule.ports)
        items += 1 + peers + ports
        pairs += (peers or 1) * (ports or 1)  # an empty list means "all", which is one entry
        for peer in rule.peers:
            if peer.ip_block is not None:
                exceptions += len(peer.ip_block.without)
            else:
                selectors += 1
                items += _count_selector_items(peer.pod_selector) + _count_selector_items(
                    peer.namespace_selector
                )
    # The CIDRs in `except` have a limit of their own, and also count as list items.
    return PolicySize(items=items + exceptions, exceptions=exceptions, selectors=selectors, pairs=pairs)


def exceeded_limits(size: PolicySize, before: PolicySize | None = None) -> Iterator[tuple[str, str]]:
    """Yield the name of each field of `size` that exceeds its limit, with a message for the user. A field
    that has not grown since `before`, the size of the previous version, is skipped.
    """
    old_size = before or PolicySize()
    for field, count, old_count, limit in zip(PolicySize._fields, size, old_size, LIMITS, strict=True):
        if count > limit and count > old_count:
            yield field, f"it has {count} {UNITS[field]} (at most {limit}: split it)"


def _count_selector_items(selector: PolicySelector | None) -> int:
    """Count a selector's labels, its expressions, and the values of these expressions."""
    if selector is None:
        return 0
    return len(selector.match_labels) + sum(
        1 + len(expression.values) for expression in selector.match_expressions
    )
