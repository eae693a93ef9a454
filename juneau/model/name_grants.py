"""Rules that allow egress by domain name, and the interface through which the DNS service opens addresses.

A *grant* lets a VPC open flows to one address under one rule, until it expires. The reasons are in
docs/decisions/0059-egress-by-name.md.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final, NamedTuple, Protocol

from juneau.base.interruptible_work import Steps
from juneau.model.netpol.semantics import EVERYTHING, Selector

EVERY_VPC: Final = ""
SWEEP_S: Final = 60.0
"""The interval of `NameGrants.sweep`."""


class NameRule(NamedTuple):
    rule_id: int
    """From `gateway_rule_id` or `policy_rule_id`. Grants are lost when it changes."""
    patterns: tuple[str, ...]
    """From `domain_patterns.parse_pattern`."""


@dataclass(frozen=True, slots=True)
class NameRules:
    """The rules of one resource. Each kind has a subclass, because a view keys objects by class and name."""

    name: str
    vpc: str
    """Whose DNS answers make grants; may be EVERY_VPC."""
    rules: tuple[NameRule, ...]


@dataclass(frozen=True, slots=True)
class PolicyNames(NameRules):
    """Of a ClusterNetworkPolicy."""

    namespaces: Selector = EVERYTHING
    """Of its subject. A VPC gets grants only while it has a Pod in one of them."""


class GatewayNames(NameRules):
    """Of a NATGateway: one rule for each port."""


def gateway_rule_id(table_id: int, port: int) -> int:
    """As `gateway_rule` in bpf/lib/nat_gateway.h."""
    return table_id << 16 | port


def gateway_port(rule_id: int) -> int:
    return rule_id & 0xFFFF


def policy_rule_id(identity: str) -> int:
    return 1 << 63 | _hash(identity, 8)


def pattern_id(pattern: str) -> int:
    """Never 0. It is a hash, so that all processes and releases agree on it."""
    return _hash(pattern, 4) or 1


def pattern_check(pattern: str) -> int:
    """32 more bits for patterns that are made from a Pod's queries: it could find a name with a listed id."""
    return _hash(f"check {pattern}", 4)


def _hash(text: str, size: int) -> int:
    return int.from_bytes(blake2b(text.encode(), digest_size=size).digest())


class NameGrants(Protocol):
    """Each call has taken effect when it returns. Addresses are packed; times are of `time.monotonic`."""

    on_evicted: Callable[[int], None]
    """Called with the id of a VPC that has lost an unexpired grant to its quota."""

    def grant(
        self, vpc_id: int, rule_id: int, pattern: int, address: bytes, until: float, name: str = ""
    ) -> None:
        """Open an address until this time at least. `pattern`: a `pattern_id`. Raises OSError."""

    def is_granted(self, vpc_id: int, rule_id: int, address: bytes) -> bool:
        """Return whether an unexpired grant exists. Its pattern may have been removed from the rule."""

    def record_name(
        self, vpc_id: int, address: bytes, name: str, until: float, patterns: Sequence[str] = ()
    ) -> None:
        """Record that a VPC has resolved a name to an address. Raises OSError.

        Its grants and flows outlast the removal of their pattern if their rule lists one of `patterns`.
        """

    def forget(self, vpc_id: int) -> None:
        """Delete the grants and names of a deleted VPC, whose id another may get before the next `sweep`."""

    def sweep(self, vpc_exists: Callable[[int], bool]) -> Steps[Mapping[int, Collection[str]]]:
        """Delete old entries, and count those of other processes towards the quotas.

        Return the names of the grants that are in use and expire soon, by VPC.
        """
