"""What a NetworkPolicy means: which Pods it isolates, and what it permits them. Pure.

Selectors and ipBlocks are compared and hashed by a content id (`id`), in constant time.
"""

from __future__ import annotations

import typing
from array import array
from bisect import bisect
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from ipaddress import IPv4Address
from typing import Final, NamedTuple

from juneau.base.interruptible_work import Steps, finish
from juneau.model.ids import Protocol
from juneau.model.netpol.port_sets import PortSet, content_id, count_prefixes

NAME_LABEL: Final = "kubernetes.io/metadata.name"
"""An API server gives this label to every namespace."""
NO_NAMED_PORT: Final = (0,)
"""Stands in for a Pod's port numbers when a selector without a named port matches the Pod. An empty tuple
would mean that the selector does not match.
"""


class Direction(StrEnum):
    INGRESS = "ingress"
    EGRESS = "egress"


class Requirement(NamedTuple):
    key: str
    operator: str
    values: tuple[str, ...] = ()

    def holds(self, labels: Mapping[str, str]) -> bool:
        match self.operator:
            case "In":
                return labels.get(self.key) in self.values
            case "NotIn":
                return labels.get(self.key) not in self.values
            case "Exists":
                return self.key in labels
            case "DoesNotExist":
                return self.key not in labels
        return False  # an operator that only a later release knows


@dataclass(slots=True, unsafe_hash=True)
class Selector:
    """A Kubernetes label selector. Keep its `repr` stable: it is hashed into the ids under which compiled
    policies are stored in BPF maps, and if those change, an upgrade drops packets.
    """

    requirements: tuple[Requirement, ...] = field(default=(), compare=False)
    id: int = field(init=False, repr=False)
    cost: int = field(init=False, repr=False, compare=False)
    """The cost of one call of `matches`, in comparisons."""

    def __post_init__(self) -> None:
        self.id = content_id(repr(self))

        # A requirement costs one comparison, and one more for every 32 of its values.
        self.cost = sum(1 + len(requirement.values) // 32 for requirement in self.requirements)

    def matches(self, labels: Mapping[str, str] | None) -> bool:
        """Return whether the selector matches. If `labels` is None, they are unknown, and only the empty
        selector matches.
        """
        for requirement in self.requirements:  # noqa: SIM110 (twice as fast as `all`)
            if labels is None or not requirement.holds(labels):
                return False
        return True

    def listed_namespace_names(self) -> set[str] | None:
        """Return the names of the only namespaces that the selector can match, or None if it does not list
        names.
        """
        for key, operator, values in self.requirements:
            if key == NAME_LABEL and operator == "In":
                return set(values)
        return None


EVERYTHING: Final = Selector()


@dataclass(frozen=True, slots=True)
class Block:
    """The addresses of an `ipBlock`."""

    id: int
    prefix_count: int = field(compare=False)
    """The number of prefixes that cover the block."""
    bounds: tuple[int, ...] = field(compare=False)
    """The first address of each range and the address after its last, in ascending order."""

    def ranges(self) -> Iterator[tuple[int, int]]:
        """Yield the first and the last address of each range."""
        return ((first, end - 1) for first, end in zip(self.bounds[::2], self.bounds[1::2], strict=True))

    def has(self, address: IPv4Address) -> bool:
        # The bounds are starts and ends in turn, so an address inside a range has an odd number before it.
        return bisect(self.bounds, int(address)) % 2 == 1


def make_block(cidr: tuple[int, int], without: Iterable[tuple[int, int]] = ()) -> Steps[Block]:
    """Return the Block with the addresses of `cidr` that are in none of `without`.

    Each CIDR is given as its first and its last address.
    """
    first, last = cidr
    block_end = last + 1
    # Each excepted CIDR is a gap, packed as `first << 32 | last` because numbers sort fast. The block's
    # ranges lie between the gaps, so an extra gap after the block ends the last range.
    gaps = sorted(start << 32 | end for start, end in without)
    gaps.append(block_end << 32)

    bounds: list[int] = []
    prefix_count = 0
    for gap in gaps:
        gap_first = gap >> 32
        gap_last = gap & 0xFFFF_FFFF
        range_end = min(gap_first, block_end)
        if first < range_end:  # some addresses lie before this gap
            bounds += first, range_end
            prefix_count += count_prefixes(first, range_end - 1)
        first = max(first, gap_last + 1)  # an earlier gap may reach further than this one
        yield  # let other work run
    return Block(content_id(array("Q", bounds).tobytes()), prefix_count, tuple(bounds))


ANYWHERE: Final = finish(make_block((0, 0xFFFF_FFFF)))


class PortName(NamedTuple):
    protocol: Protocol
    name: str


@dataclass(frozen=True, slots=True)
class PolicyPod:
    """The properties of a Pod that policies can match."""

    namespace: str
    address: IPv4Address
    labels: Mapping[str, str] | None = field(default=None, hash=False)
    """The Pod's labels, or None if they are not known."""
    ports: tuple[tuple[PortName, int], ...] = ()
    name: str = ""

    def port_numbers(self, name: PortName) -> list[int]:
        """Return the numbers of the Pod's ports with this name. Each container may have one."""
        return [number for port_name, number in self.ports if port_name == name]


def make_dns_server_pod(address: IPv4Address) -> PolicyPod:
    """Return a made-up CoreDNS Pod at `address`, a Subnet's DNS address. It is in kube-system and has the
    label `k8s-app: kube-dns`, so that the usual rules for DNS allow that address.
    """
    ports = (PortName(Protocol.UDP, "dns"), 53), (PortName(Protocol.TCP, "dns-tcp"), 53)
    return PolicyPod("kube-system", address, {"k8s-app": "kube-dns"}, ports)


@dataclass(slots=True, unsafe_hash=True)
class PeerSelector:
    """Selects the Pods that are peers of a rule. It stands for a peer with a `podSelector` or
    `namespaceSelector`, or for an egress `ipBlock` with a named port, which selects the Pods in that block
    that have the port. With the default arguments, it selects all Pods.
    """

    namespaces: str | Selector = field(default=EVERYTHING, compare=False)
    """The name of the Pods' namespace, or a selector for their namespaces."""
    selector: Selector = field(default=EVERYTHING, compare=False)
    block: Block = field(default=ANYWHERE, compare=False)
    """The addresses that selected Pods must be among. This is a restriction only for an `ipBlock` with a
    named port.
    """
    port: PortName | None = field(default=None, compare=False)
    """A named port that selected Pods must have, or None."""
    id: int = field(init=False)
    cost: int = field(init=False, compare=False)
    """The cost of checking one Pod and its namespace against this selector, in comparisons. It is charged to
    the quota of work.
    """

    def __post_init__(self) -> None:
        """Compute the id, which is a hash of the fields, and the estimated cost of checking one Pod."""
        namespaces = self.namespaces
        if isinstance(namespaces, str):  # the name of one namespace, instead of a selector
            namespaces_text = repr(namespaces)
            namespaces_cost = 0
        else:
            namespaces_text = str(namespaces.id)
            namespaces_cost = namespaces.cost
        self.id = content_id(f"pods {namespaces_text} {self.selector.id} {self.block.id} {self.port}")
        self.cost = 1 + (namespaces_cost + self.selector.cost) // 4

    @property
    def namespace(self) -> str:
        """The name of the Pods' namespace, or "" if a selector chooses the namespaces."""
        return self.namespaces if isinstance(self.namespaces, str) else ""

    def covers_namespace(self, namespace: str, labels: Mapping[str, str] | None) -> bool:
        """Return whether selected Pods may be in a namespace with this name and these labels."""
        if isinstance(self.namespaces, str):
            return self.namespaces == namespace
        return self.namespaces.matches(labels)

    def matching_port_numbers(self, pod: PolicyPod) -> tuple[int, ...]:
        """Return () if the Pod `pod` is not selected. Otherwise return its numbers for this selector's
        named port, or NO_NAMED_PORT if the selector has no named port.

        The caller must have checked the Pod's namespace with `covers_namespace`.
        """
        if not self.selector.matches(pod.labels):
            return ()
        # Only a selector that stands for an `ipBlock` with a named port restricts the Pod's address.
        if self.block is not ANYWHERE and not self.block.has(pod.address):
            return ()
        return tuple(pod.port_numbers(self.port)) if self.port else NO_NAMED_PORT


def selector_with_named_port(peer: PeerSelector | Block, name: PortName) -> PeerSelector:
    """Return a selector for those Pods that a rule's `peer` matches and that have a port with this name and
    protocol.
    """
    if isinstance(peer, Block):
        return PeerSelector(block=peer, port=name)
    return PeerSelector(peer.namespaces, peer.selector, port=name)


class Rule(NamedTuple):
    """A rule of a policy, which permits each of its ports to each of its peers."""

    peers: tuple[PeerSelector | Block, ...]
    ports: PortSet
    port_names: frozenset[PortName] = frozenset()
    """Named ports, which are resolved in the destination Pod."""


class PolicyBody(typing.Protocol):
    """The rules of a policy. They are read on first use, because most policies select no Pod of a node."""

    @property
    def size(self) -> int:
        """The number of items in all lists and maps of the policy, such as rules, peers and ports. It
        measures the cost of compiling the policy.
        """

    @property
    def problem(self) -> str:
        """The reason why the policy permits nothing, whatever its rules say, or ""."""

    def rules(self, direction: Direction) -> Steps[Sequence[Rule]]: ...


@dataclass(frozen=True, eq=False)
class Policy:
    """One version of a NetworkPolicy. It equals only itself, because a comparison would have to read all
    rules.
    """

    namespace: str
    name: str
    selector: Selector
    directions: frozenset[Direction]
    """The directions in which the policy isolates the Pods that it selects."""
    body: PolicyBody

    def allows(
        self,
        direction: Direction,
        pod: PolicyPod,
        flow: PolicyFlow,
        namespace_labels: Mapping[str, str] | None,
    ) -> bool:
        """Return whether the policy permits a flow to or from `pod`, a Pod that it selects.

        `namespace_labels` are the labels of the peer's namespace.
        """
        # A named port is resolved in the destination Pod. If that is the peer, an ipBlock with a named port
        # is matched against the peer Pod's own address.
        destination = pod if direction is Direction.INGRESS else flow.peer
        destination_ports = destination.ports if destination else ()
        address_for_named_port = flow.peer.address if flow.peer and destination is flow.peer else flow.address

        for rule in finish(self.body.rules(direction)):
            named_port_numbers = {
                number
                for name, number in destination_ports
                if name in rule.port_names and name.protocol == flow.protocol
            }
            has_named_port = flow.peer_port in named_port_numbers

            # For a flow through a Service of another Vpc, an ipBlock is matched against the Service's port
            # (`port`), and a selector against the backend's (`peer_port`).
            has_port_for_blocks = rule.ports.has(flow.protocol, flow.port)
            has_port_for_selectors = rule.ports.has(flow.protocol, flow.peer_port) or has_named_port
            for peer in rule.peers:
                if isinstance(peer, PeerSelector):
                    if has_port_for_selectors and _selects_peer(peer, flow.peer, namespace_labels):
                        return True
                else:  # an ipBlock
                    is_allowed_by_number = has_port_for_blocks and peer.has(flow.address)
                    is_allowed_by_name = has_named_port and peer.has(address_for_named_port)
                    if is_allowed_by_number or is_allowed_by_name:
                        return True
        return False


class PolicyFlow(NamedTuple):
    address: IPv4Address
    """The address of the peer."""
    peer: PolicyPod | None
    """The peer Pod as selectors see it, or None if it is no known Pod or is hidden by SNAT. Then only
    ipBlocks can match.
    """
    protocol: int
    port: int
    """The destination port."""
    peer_port: int
    """The destination port that rules with Pod or namespace selectors are matched against. For a flow through
    a Service of another VPC, this is the backend's port, while `port` can be the Service's.
    """


def _selects_peer(
    selector: PeerSelector, peer: PolicyPod | None, namespace_labels: Mapping[str, str] | None
) -> bool:
    """Return whether `selector` selects the Pod `peer`, whose namespace has these labels."""
    if peer is None:
        return False  # the address is not that of a known Pod
    is_in_namespace = selector.covers_namespace(peer.namespace, namespace_labels)
    return is_in_namespace and bool(selector.matching_port_numbers(peer))
