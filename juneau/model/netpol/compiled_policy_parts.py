"""What NetworkPolicies become on a node, in parts that are written separately, and the quotas for it.

A *rule set* is what the policies permit in one direction to the Pods that the same `podSelector`s select. A
*class* is a group of peer Pods that the same selectors match. A *peer key* packs a Pod's Subnet id and
address. A *part* names BPF map entries that are written together, such as what one rule set grants to one
class.
"""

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
"""The quota of work for compiling the rule sets of a namespace. Each list item, prefix and merged range of
ports costs about 1.
"""
VPC_SELECTORS: Final = 8_192
VPC_ENTRIES: Final = 131_072
"""The quota of map entries for the classes of a Vpc's own Pods."""
REMOTE_ENTRIES: Final = 32_768
"""The quota of map entries that a Vpc has for the classes of the Pods of all other Vpcs."""
COMPARISONS: Final = 262_144
"""The quota for matching peer selectors against Pods. It limits both the comparisons in one update and the
number of (selector, Pod) pairs that match. It applies separately to the Vpc's own Pods and to those of all
other Vpcs together.
"""


class Layer(IntEnum):
    """The kinds of parts, in the order in which they must be written to the BPF maps."""

    ADDRESSES = 1
    """What a rule set grants to addresses. `PolicyPart.id` has the rule set's id."""
    GRANTS = 2
    """What a rule set grants to a class. `PolicyPart.id` has the ids of the rule set and of the class."""
    CLASS = 3
    """The class of a peer. `PolicyPart.id` has its peer key."""
    GUARD = 4
    """The kind of part that assigns a Pod's network interface its rule sets for ingress and egress.
    `PolicyPart.id` has the interface's ifindex.
    """


class PolicyPart(NamedTuple):
    layer: Layer
    vpc: str
    """The Vpc whose policies need this part."""
    id: tuple[int, ...]
    remote: PeerGroup | None = None
    """The Pods of another Vpc that this part is about, or None if it is not about such Pods."""


@dataclass(slots=True, eq=False)
class RuleSet:
    id: int
    namespace: str
    direction: Direction
    selectors: frozenset[int]
    """The ids of the `podSelector`s of the rule set's policies."""
    pod: PolicyPod
    """One Pod that uses the rule set. For ingress, all of them have the same named ports, so the names are
    resolved in this one.
    """
    users: int = 0
    policies: Sequence[Policy] = ()
    grants: Grants = field(default_factory=Grants)
    work: int = 0
    refusal: str = ""
    """A text that names the quota that the rule set exceeds, or "". A rule set above a quota grants nothing.
    """


class PolicyChanges:
    """The result of compiling changes of policies, Pods or namespaces: the parts that must be written again
    or removed, and the policies whose enforcement fails closed.
    """

    def __init__(self) -> None:
        self._parts: dict[Layer, dict[PolicyPart, None]] = {layer: {} for layer in Layer}
        self.problems: dict[Policy, str] = {}
        """For each policy whose enforcement fails closed, a message that says why. The same problem may have
        been reported by an earlier change.
        """

    def add(self, part: PolicyPart) -> None:
        self._parts[part.layer][part] = None

    def parts(self) -> list[PolicyPart]:
        """Return the changed parts, in the order in which they must be written."""
        return [part for layer_parts in self._parts.values() for part in layer_parts]
