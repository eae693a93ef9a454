"""A ClusterNetworkPolicy in the form that nodes and services use, and its limits.

The rules of all policies share one table, with one *slot* for each rule. Rules match ports by prefixes of
32-bit numbers, in which a known port is `protocol << 16 | port`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, NamedTuple, TypeAlias

from juneau.model.name_grants import NameRule
from juneau.model.netpol.port_sets import content_id
from juneau.model.netpol.semantics import Direction, Selector

DIRECTION_RULES: Final = 1024
"""The number of slots for the rules of one direction, in the whole cluster."""
ADMIN_RULES: Final = 768
"""The number of slots, out of the `DIRECTION_RULES` of each direction, that are reserved for rules of the
Admin tier. They come first, and the rest are for the Baseline tier.
"""
POD_NAME_RULES: Final = 32
"""The most rules with `domainNames` that match names for one Pod. If more select it, the later ones match no
names.
"""
POD_NAMED_PORTS: Final = 16
"""The most named ports of one Pod that ClusterNetworkPolicies may refer to. With more, the Pod's ports are
treated as unknown.
"""
PREFIXES: Final = 32_768
"""The most distinct networks and port prefixes in all rules together. A rule that would exceed it is replaced
by one that denies everything, as are the later rules of its tier and direction.
"""

Prefix: TypeAlias = tuple[int, int]
"""The first value and the length of a prefix of 32-bit numbers."""
ANY: Final = (0, 0)
SCTP: Final = 132
UNCERTAIN: Final = 255
"""The top byte of `UNCERTAIN << 24 | protocol`, the number that stands for an unknown port: an SCTP port,
which BPF does not read, or a port of a Pod whose named ports are not known. A Pass rule with an SCTP port or
a named port lists this number, because it may or may not match such a port.
"""


class Tier(StrEnum):
    ADMIN = "Admin"
    BASELINE = "Baseline"


class Action(StrEnum):
    ACCEPT = "Accept"
    DENY = "Deny"
    PASS = "Pass"


class PodSelection(NamedTuple):
    namespaces: Selector
    pods: Selector


class ClusterRule(NamedTuple):
    title: str
    """A text for messages that names the policy and the rule."""
    direction: Direction
    action: Action
    pods: tuple[PodSelection, ...] = ()
    nodes: tuple[Selector, ...] = ()
    networks: tuple[Prefix, ...] = ()
    domain_names: NameRule | None = None
    ports: tuple[Prefix, ...] = (ANY,)
    """The destination ports that the rule matches, each as the first value and the length of a prefix. For
    example, `(6 << 16 | 80, 32)` is TCP port 80. The default matches all ports of all protocols. A Pass rule
    may also list the numbers that stand for unknown ports (`unknown_port`).
    """
    port_names: tuple[str, ...] = ()
    has_unknown_subject: bool = False

    @property
    def id(self) -> int:
        """The id of the rule in verdicts and denial records: a 32-bit hash of its title. It is never 0, and
        stays the same when other policies change.
        """
        return content_id(self.title) >> 32 or 1


def make_deny_all_rule(title: str, direction: Direction) -> ClusterRule:
    return ClusterRule(title, direction, Action.DENY, networks=(ANY,))


def port_number(protocol: int, port: int) -> int:
    """Return the 32-bit number by which rules match this port of this protocol."""
    return protocol << 16 | port


def unknown_port(protocol: int) -> int:
    """Return the number that stands for a port of `protocol` whose number or name is not known. Its top byte
    is 255, so it differs from the number of every known port.
    """
    return UNCERTAIN << 24 | protocol


@dataclass(slots=True, unsafe_hash=True)
class ClusterPolicy:
    """A converted ClusterNetworkPolicy. It is compared and hashed by its name and `id`, a hash of its
    content.
    """

    name: str
    tier: Tier = field(compare=False)
    priority: int = field(compare=False)
    subject: PodSelection = field(compare=False)
    rules: tuple[ClusterRule, ...] = field(compare=False)
    shortfalls: tuple[str, ...] = field(default=(), compare=False)
    """A message for each part of the policy that juneau does not honour."""
    id: int = field(init=False, repr=False)

    def __post_init__(self) -> None:
        self.id = content_id(repr(self))


@dataclass(frozen=True, slots=True)
class NamespaceLabels:
    name: str
    labels: dict[str, str]


@dataclass(frozen=True, slots=True)
class PolicyAudit:
    """A marker object in the ClusterView (the node's copy of the cluster's objects) of a node in audit mode.
    Such a node only counts what policies would deny.
    """

    name: str = "audit"
