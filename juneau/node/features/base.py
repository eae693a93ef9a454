"""The base class and the types for features of the data path, such as routes or NetworkPolicies.

A feature turns objects of the view, which is the node's in-memory model of the cluster, into BPF map entries.
It groups the entries by keys of its choice, such as one for each Subnet.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Generic, NamedTuple, Protocol, TypeVar

from juneau.base.time_slices import paced
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Key, Resource
from juneau.model.cluster import ClusterView, Route, Vpc
from juneau.model.index import Named
from juneau.node.features.causes import Cause
from juneau.node.features.causes.traced_packet import Step, TracedPacket
from juneau.node.features.tracked_lookup import Lookup
from juneau.node.object_warnings import NodeEvents
from juneau.packetplane import RouteEntry
from juneau.packetplane.maps.map_entries import MapEntry

if TYPE_CHECKING:  # commands that only build a view start faster without these imports
    from juneau.node.address_table import AddressTable
    from juneau.node.networking.rule_keeper import RuleKeeper
    from juneau.packetplane.plane import PacketPlane
    from juneau.services.metrics import Collectors

_K = TypeVar("_K", bound=Hashable)
_V = TypeVar("_V")
_R = TypeVar("_R", bound=Resource)
_T = TypeVar("_T", bound=Named)


@dataclass(frozen=True)
class Kind(Generic[_R, _T]):
    """A kind of resources that nodes watch, and the objects that stand for them in a node's view.

    An object has the `name` of its resource, and its `namespace` if that has one. The object for a
    NetworkInterface is named after the Pod, and is also rebuilt when the Pod changes.
    """

    resource: type[_R]
    item: type[_T]
    make: Callable[[_R, Objects, ClusterView], _T | None]
    """Builds the view's object from a resource, or returns None if that is not ready or not for this node."""
    condition: str = ""
    """The type of a status condition, or "" for none. After a resource changes, the view keeps its old object
    until a controller has updated this condition for the new generation.
    """
    is_same: Callable[[_T, _T], bool] = operator.eq
    """Returns whether two objects of the view have the same content, for `kubectl juneau audit`. Set it if
    their `==` does not compare the content.
    """


def is_outdated(resource: Resource, condition: str) -> bool:
    """Return whether the resource's status condition of type `condition` was written for an earlier
    generation. It is False if the condition is missing or the resource is being deleted.
    """
    decision = resource.status.condition(condition)  # type: ignore[attr-defined]
    is_older = decision is not None and decision.observed_generation < resource.metadata.generation
    return is_older and not resource.is_deleted  # the controller decides nothing about a deleted one


class HostNetnsRunner(Protocol):
    async def __call__(self, work: Callable[[], _V], /) -> _V:
        """Run blocking `work` in the node's own network namespace."""


class FeatureContext(NamedTuple):
    """The components of a node that its features use."""

    plane: PacketPlane
    addresses: AddressTable
    collectors: Collectors
    """The functions that return the node's metrics. A feature adds its own."""
    in_host_netns: HostNetnsRunner | None
    """Runs work in the host's network namespace. It is None if the node has no link to the host network."""
    features: Sequence[Feature[Any]]
    """All features of the node. The list is complete only after the last one was created."""
    events: NodeEvents
    keeper: RuleKeeper
    """Writes and restores a feature's nftables rules and routes."""


class Feature(Generic[_K]):
    """The base class of features, which turn the cluster's objects into BPF map entries.

    Each node has one instance of a feature, and calls it on its event loop. Override what the feature needs.

    The feature divides its map entries among keys of its choice, such as one for each Subnet. The entries of
    a key are made and written together.

    `keys`, `all_keys`, `entries`, `tenant`, `subject`, `route`, `path` and `cause` are queries: they change
    no state. A feature changes its own state only in `apply_change`, `apply_all`, `record` and `after_write`.
    """

    kinds: ClassVar[tuple[Kind[Any, Any], ...]] = ()
    triggers: ClassVar[tuple[type[Named], ...]] = ()
    """The kinds of objects whose changes `apply_change` and `keys` get. They may also be kinds that other
    features declare, or `Nic`, a local Pod's interface.
    """
    via: ClassVar[tuple[str, ...]] = ()
    """The route types that `route` handles, as values of `Route.via`, such as "natGateway"."""
    is_preemptible: ClassVar[bool] = False
    """Whether other changes may be applied while the generator `entries` is paused. It must then iterate over
    nothing that they change. Set it if a tenant can give one key thousands of entries.
    """

    def __init__(self, context: FeatureContext) -> None:
        self.plane = context.plane
        self.addresses = context.addresses
        self.collectors = context.collectors
        self.in_host_netns = context.in_host_netns
        self.features = context.features
        self.events = context.events
        self.keeper = context.keeper

    # Maps

    def keys(self, view: ClusterView, item: Any) -> Iterable[_K]:
        """Return the keys to recompute when `item` changes. It may be an earlier version, or deleted."""
        return ()

    async def all_keys(self, view: ClusterView) -> Iterable[_K]:
        """Return the keys of all objects in the view. By default, it calls `keys` for each object of the
        kinds in `triggers`.
        """
        items = [item for kind in self.triggers for item in view.all(kind).values()]
        return [key async for item in paced(items) for key in self.keys(view, item)]

    def entries(self, cluster: Lookup, key: _K) -> Iterable[MapEntry | None]:
        """Return the entries of a key, in the order in which to write them. A key without any is removed.

        It is called again when an object changes for which `keys` returns this key, or which this call has
        read through `cluster`. Long work yields None for each step without an entry, so that it can be
        paused.
        """
        return ()

    def tenant(self, view: ClusterView, key: _K) -> str:
        """Return the tenant whose map quota the entries of a key use: the name of a Vpc, or `namespace NAME`
        within Vpc `default`. See `charged.tenant`.

        Return "" for the node's own entries, which take priority over those of all tenants.
        """
        return ""

    def subject(self, view: ClusterView, key: _K) -> Key | None:
        """Return the object that gets an Event if the entries of a key do not fit into a map, or None for no
        Event. By default, it is the Vpc that is the key's tenant.
        """
        tenant = self.tenant(view, key)
        return Key("Vpc", tenant) if tenant in view.vpcs else None

    def route(self, cluster: Lookup, vpc: Vpc, route: Route) -> RouteEntry | None:
        """Return the map entry for a route of a VPC, or None if the route's target is missing."""
        return None

    # State changes

    async def apply_change(self, view: ClusterView, versions: Sequence[Any]) -> Iterable[_K]:
        """Update the feature's state after a change, and return the keys whose entries must be recomputed.

        `versions` has the object before and after the change, where those exist.
        """
        return [key for item in versions for key in self.keys(view, item)]

    async def apply_all(self, view: ClusterView) -> Iterable[_K]:
        """Update the feature's state for a resync, and return all keys. Changes may have been missed."""
        return await self.all_keys(view)

    def record(self, key: _K, summary: Any) -> None:
        """Store `summary`, the by-product that `entries` has assigned to `Lookup.summary` for this key, or
        None if it has assigned nothing.

        It is called whenever `entries` has completed.
        """

    async def after_write(self, view: ClusterView, keys: Collection[_K], *, is_all: bool) -> None:
        """Do the work that follows the writing of these keys' entries. `is_all` says that no other keys
        exist.

        If it raises PlaneError, the node tries these keys again.
        """

    # juneau trace

    def path(self, packet: TracedPacket) -> Iterable[Step]:
        """Return the steps of the packet's path that belong to this feature."""
        return ()

    def cause(self, packet: TracedPacket) -> Cause | None:
        """Return why the packet does not arrive, or None if this feature is not the reason."""
        return None
