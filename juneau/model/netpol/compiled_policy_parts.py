"""What NetworkPolicies become on a node, in parts that are written separately, and the quotas for it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final, NamedTuple

from juneau.model.netpol.allow_rule_compiler import Grants
from juneau.model.netpol.peer_classes import PeerGroup
from juneau.model.netpol.semantics import Direction, Policy, PolicyPod

NAMESPACE_ENTRIES: Final = 32_768
NAMESPACE_WORK: Final = 131_072
"""To compile the rule sets of a namespace: about one for each list item, prefix and merged range of ports."""
VPC_SELECTORS: Final = 8_192
VPC_ENTRIES: Final = 131_072
"""For classes of the Vpc's own Pods."""
REMOTE_ENTRIES: Final = 32_768
"""For classes of the Pods of all other Vpcs."""
COMPARISONS: Final = 262_144
"""Limits both the comparisons of a selector with a Pod in one change, and the pairs that match. It applies
separately to the Vpc's own Pods and to those of all other Vpcs together."""


class Layer(IntEnum):
    """In the order of writing."""

    ADDRESSES = 1
    """What a rule set grants to addresses. `PolicyPart.id` has the rule set's id."""
    GRANTS = 2
    """What it grants to a class: the ids of both."""
    CLASS = 3
    """The class of a peer key."""
    GUARD = 4
    """The rule sets of an interface: its ifindex."""


class PolicyPart(NamedTuple):
    layer: Layer
    vpc: str
    """The Vpc whose policies need it."""
    id: tuple[int, ...]
    remote: PeerGroup | None = None
    """The Pods of another Vpc that it is about."""


@dataclass(slots=True, eq=False)
class RuleSet:
    number: int
    namespace: str
    direction: Direction
    selectors: frozenset[int]
    """The ids of the `podSelector`s of its policies."""
    pod: PolicyPod
    """One Pod that uses the rule set. All of them have the same named ports."""
    users: int = 0
    policies: Sequence[Policy] = ()
    grants: Grants = field(default_factory=Grants)
    work: int = 0
    refusal: str = ""
    """Not empty: it grants nothing, because it exceeds the quota that this text names."""


class PolicyChanges:
    """The result of a change."""

    def __init__(self) -> None:
        self._parts: dict[Layer, dict[PolicyPart, None]] = {layer: {} for layer in Layer}
        self.problems: dict[Policy, str] = {}
        """Policies whose enforcement fails closed, and why. They may have been reported before."""

    def add(self, part: PolicyPart) -> None:
        self._parts[part.layer][part] = None

    def parts(self) -> list[PolicyPart]:
        """In the order of writing."""
        return [part for of_layer in self._parts.values() for part in of_layer]
