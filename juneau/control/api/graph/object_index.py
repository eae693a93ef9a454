"""An in-memory set of objects, indexed by references, owners, namespaces, DNS names and addresses.

Controllers and admission read it. The cost of a query is linear in its result, and independent of the number
of objects.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address
from typing import Final, TypeVar, cast

from juneau.control.api.graph.cidr_index import CidrIndex, OwnedCidr
from juneau.control.api.graph.references import referenced_keys
from juneau.control.api.resources import (
    LAB_KINDS,
    SUBNET_PREFIX,
    ClusterNetworkPolicy,
    DNSRecord,
    DNSZone,
    Key,
    Namespace,
    NATGateway,
    NetworkInterface,
    NetworkPolicy,
    Pod,
    PodSource,
    R,
    Resource,
    Service,
    Subnet,
    TransitGatewayAttachment,
    Vpc,
    VpcEndpoint,
)
from juneau.control.api.resources.core import CONSUMERS
from juneau.control.api.resources.meta import ALLOCATED
from juneau.model import probe_ports

_K = TypeVar("_K")
_KINDS = {kind.__name__: kind for kind in LAB_KINDS}
_Inside = TypeVar("_Inside", Service, NetworkInterface, NetworkPolicy, ClusterNetworkPolicy)
_MAX_EVALUATED_RECORDS: Final = 32
"""The most DNSRecords whose selectors are evaluated for one change of a Pod. If more may select the Pod, none
is evaluated, and all count as selecting it.
"""


class Objects:
    def __init__(self) -> None:
        self._objects: dict[type[Resource], dict[Key, Resource]] = {kind: {} for kind in LAB_KINDS}
        self._referring: dict[tuple[Key, type[Resource]], dict[Key, None]] = {}
        self._owned: dict[str, dict[Key, None]] = {}
        self._pinned: dict[tuple[str, str], dict[Key, None]] = {}
        """The Pods that pin an address, by Subnet and address."""
        self._endpoints: dict[tuple[str, str], dict[Key, None]] = {}
        """The VpcEndpoints that request an address or have recorded it, by Vpc and address."""
        self._probed: dict[str, dict[Key, None]] = {}
        """The keys of the Pods whose probes juneau has moved to other ports, by namespace. They are
        recognized by the annotation that maps those ports to the application's.
        """
        self._named: dict[tuple[type[Resource], str, str], dict[Key, None]] = {}
        """The objects that request a DNS name, by their kind, their Vpc or zone, and the name."""
        self._selecting: dict[tuple[str, ...], dict[Key, None]] = {}
        """The DNSRecords that select Pods, by the Pods' namespace and, if the selector requires labels, the
        key and value of the first.
        """
        self._subnets: dict[tuple[int, int], dict[Key, None]] = {}
        """The Subnets of all Vpcs, by their network address and prefix length."""
        self._inside: dict[tuple[type[Resource], str], dict[Key, None]] = {}
        """The Services, NetworkInterfaces and policies, by kind and namespace."""
        self._on_node: dict[str, dict[Key, None]] = {}
        """The Pods that are bound to a node, by its name."""
        self._components: dict[str, dict[Key, None]] = {}
        """juneau's own Pods, by `Pod.component`."""
        self._labelled: dict[str, dict[Key, None]] = {}
        """The Namespaces whose label names a Subnet, by that name."""
        self._with_consumers: dict[Key, None] = {}
        """The Services with a list of consumers. Its names are not indexed, because no quota limits them."""
        self.ranges = CidrIndex()
        """The CIDRs of Subnets and endpoint pools. Code outside this class must only read them."""

    def get(self, kind: type[R], name: str, namespace: str = "") -> R | None:
        return cast("R | None", self._objects[kind].get(Key(kind.__name__, name, namespace)))

    def at(self, key: Key) -> Resource | None:
        return self._objects[_KINDS[key.kind]].get(key)

    def all(self, kind: type[R]) -> list[R]:
        """Return the objects of a kind, in the order in which they were first added."""
        return cast("list[R]", list(self._objects[kind].values()))

    def keys(self, kind: type[Resource]) -> Iterable[Key]:
        return self._objects[kind].keys()

    def count(self, kind: type[Resource]) -> int:
        return len(self._objects[kind])

    def referring(self, kind: type[R], target: Resource | Key) -> list[R]:
        """Return the objects of `kind` that refer to `target`, whether it exists or not."""
        key = target if isinstance(target, Key) else target.key
        return cast("list[R]", [self._objects[kind][k] for k in self._referring.get((key, kind), ())])

    def count_referring(self, kind: type[Resource], target: Resource | Key) -> int:
        return len(self._referring.get((target if isinstance(target, Key) else target.key, kind), ()))

    def granting(self, target: Key) -> list[Resource]:
        """Return the objects that name `target` without a reference: the Namespaces with a Subnet in their
        label, or the Services with a Vpc among their consumers. The latter takes a scan of all such lists.
        """
        if target.kind == Subnet.__name__:
            return [self._objects[Namespace][key] for key in self._labelled.get(target.name, ())]
        if target.kind == Vpc.__name__:
            services = (cast("Service", self._objects[Service][key]) for key in self._with_consumers)
            return [each for each in services if each.lists_consumer(target.name)]
        return []

    def inside(self, kind: type[_Inside], namespace: str) -> list[_Inside]:
        return cast(
            "list[_Inside]", [self._objects[kind][k] for k in self._inside.get((kind, namespace), ())]
        )

    def has_inside(self, kind: type[_Inside], namespace: str) -> bool:
        return (kind, namespace) in self._inside

    def subnets_with(self, address: IPv4Address) -> Iterator[Iterator[Subnet]]:
        """Yield the Subnets of all Vpcs that contain `address`, in groups with the same CIDR."""
        for length in SUBNET_PREFIX:
            keys = self._subnets.get((int(address) >> (32 - length) << (32 - length), length))
            if keys:
                yield (cast("Subnet", self._objects[Subnet][key]) for key in keys)

    def owned(self, uid: str) -> list[Resource]:
        """Return the objects whose owner has this uid."""
        return [self._objects[_KINDS[key.kind]][key] for key in self._owned.get(uid, ())]

    def with_probe_ports(self, namespace: str) -> list[Pod]:
        return [cast("Pod", self._objects[Pod][key]) for key in self._probed.get(namespace, ())]

    def pods_on(self, node: str) -> list[Pod]:
        return cast("list[Pod]", [self._objects[Pod][key] for key in self._on_node.get(node, ())])

    def pods_of_component(self, component: str) -> list[Pod]:
        return cast("list[Pod]", [self._objects[Pod][key] for key in self._components.get(component, ())])

    def pinned(self, subnet: str, address: str) -> list[Pod]:
        """Return the Pods of `subnet` that request the fixed IP `address` in their annotation `address`."""
        return [cast("Pod", self._objects[Pod][key]) for key in self._pinned.get((subnet, address), ())]

    def endpoints_at(self, vpc: str, address: str) -> list[VpcEndpoint]:
        """Return the VpcEndpoints of `vpc` that have this address in `spec.address` or, without that field,
        in the annotation that records it for a restore.
        """
        keys = self._endpoints.get((vpc, address), ())
        return [cast("VpcEndpoint", self._objects[VpcEndpoint][key]) for key in keys]

    def named(self, kind: type[R], place: str, name: str) -> list[R]:
        """Return the objects of `kind` that have the DNS name `name`. For DNSZones and VpcEndpoints, `place`
        is the name of their Vpc. For DNSRecords, it is that of their DNSZone, and `name` is relative to the
        zone, such as `www`.
        """
        return cast("list[R]", [self._objects[kind][key] for key in self._named.get((kind, place, name), ())])

    def with_egress_address(self, kind: type[R], address: str) -> list[R]:
        """Return the Vpcs that list an egress address, or the NATGateways that name it."""
        return self.named(kind, "", address)

    def selecting(self, pod: Pod) -> Iterator[DNSRecord]:
        """Yield the DNSRecords whose `podSelector` selects `pod`.

        If many records may select the Pod, all of those are yielded unchecked. Their reconciles then evaluate
        the selectors, at the cost of their own tenant.
        """
        if not self._selecting:
            return
        keys = dict(self._selecting.get((pod.namespace,), {}))
        for label, value in pod.metadata.labels.items():
            keys |= self._selecting.get((pod.namespace, label, value), {})
        for key in keys:
            record = cast("DNSRecord", self._objects[DNSRecord][key])
            if len(keys) > _MAX_EVALUATED_RECORDS or any(
                source.selects(pod) for source in record.pod_selectors
            ):
                yield record

    def put(self, resource: Resource) -> Resource | None:
        """Add an object, or replace the one with the same key. Return the replaced object, or None."""
        key = resource.key
        old = self._objects[type(resource)].get(key)
        self._objects[type(resource)][key] = resource
        if old is not None:
            if only_status_differs(old, resource):
                return old
            self._unindex(old)
        self._index(resource)
        return old

    def remove(self, key: Key) -> Resource | None:
        old = self._objects[_KINDS[key.kind]].pop(key, None)
        if old is not None:
            self._unindex(old)
        return old

    def _index(self, new: Resource) -> None:
        for _, target in referenced_keys(new):
            self._referring.setdefault((target, type(new)), {})[new.key] = None
        for owner in new.owners:
            self._owned.setdefault(owner.uid, {})[new.key] = None
        if isinstance(new, Service | NetworkInterface | NetworkPolicy | ClusterNetworkPolicy):
            self._inside.setdefault((type(new), new.namespace), {})[new.key] = None

        if isinstance(new, Namespace) and new.is_confined:
            self._labelled.setdefault(new.subnet, {})[new.key] = None
        if isinstance(new, Service) and new.metadata.annotation(CONSUMERS):
            self._with_consumers[new.key] = None

        if isinstance(new, Pod):
            if new.pinned_address:
                self._pinned.setdefault((new.subnet, new.pinned_address), {})[new.key] = None
            if new.metadata.annotation(probe_ports.ANNOTATION):
                self._probed.setdefault(new.namespace, {})[new.key] = None
            if new.spec.node_name:
                self._on_node.setdefault(new.spec.node_name, {})[new.key] = None
            if new.component:
                self._components.setdefault(new.component, {})[new.key] = None

        if isinstance(new, VpcEndpoint):
            self._endpoints.setdefault(_endpoint_index_key(new), {})[new.key] = None
        for place, name in _unique_names(new):
            self._named.setdefault((type(new), place, name), {})[new.key] = None
        if isinstance(new, DNSRecord):
            for source in new.pod_selectors:
                self._selecting.setdefault(_selector_index_key(source), {})[new.key] = None

        # Address ranges, for the checks of overlaps.
        if isinstance(new, Subnet):
            self._subnets.setdefault(_subnet_index_key(new), {})[new.key] = None
        if isinstance(new, TransitGatewayAttachment):
            self._share_ranges(new.spec.vpc)
        for found in _owned_cidrs(new):
            self.ranges.add(found)

    def _unindex(self, old: Resource) -> None:
        for _, target in referenced_keys(old):
            _discard(self._referring, (target, type(old)), old.key)
        for owner in old.owners:
            _discard(self._owned, owner.uid, old.key)
        _discard(self._inside, (type(old), old.namespace), old.key)
        if isinstance(old, Namespace):
            _discard(self._labelled, old.subnet, old.key)
        self._with_consumers.pop(old.key, None)
        if isinstance(old, Pod):
            _discard(self._pinned, (old.subnet, old.pinned_address), old.key)
            _discard(self._probed, old.namespace, old.key)
            _discard(self._on_node, old.spec.node_name, old.key)
            _discard(self._components, old.component, old.key)
        if isinstance(old, VpcEndpoint):
            _discard(self._endpoints, _endpoint_index_key(old), old.key)
        for place, name in _unique_names(old):
            _discard(self._named, (type(old), place, name), old.key)
        if isinstance(old, DNSRecord):
            for source in old.pod_selectors:
                _discard(self._selecting, _selector_index_key(source), old.key)
        if isinstance(old, Subnet):
            _discard(self._subnets, _subnet_index_key(old), old.key)
        if isinstance(old, TransitGatewayAttachment):
            self._share_ranges(old.spec.vpc)
        for found in _owned_cidrs(old):
            self.ranges.remove(found)

    def _share_ranges(self, vpc: str) -> None:
        attachments = self.referring(TransitGatewayAttachment, Key("Vpc", vpc))
        self.ranges.share(vpc, frozenset().union(*(attachment.tables for attachment in attachments)))


def only_status_differs(old: Resource, new: Resource) -> bool:
    """Return whether two versions of an object have the same spec, labels, annotations and owner references,
    which is all that the indexes depend on. Other metadata, such as the deletion timestamp, may differ.

    Specs can be large, so they are compared only if the generation suggests that they are equal.
    """
    old_spec = getattr(old, "spec", None)
    new_spec = getattr(new, "spec", None)
    one = old.metadata
    other = new.metadata
    return (
        one.annotations == other.annotations
        and one.labels == other.labels
        and one.owner_references == other.owner_references
        and (old_spec is new_spec or (one.generation == other.generation and old_spec == new_spec))
    )


def _endpoint_index_key(endpoint: VpcEndpoint) -> tuple[str, str]:
    return endpoint.spec.vpc, endpoint.spec.address or endpoint.metadata.annotation(ALLOCATED)


def _selector_index_key(source: PodSource) -> tuple[str, ...]:
    """Return the index key for a DNSRecord's Pod selector: the namespace of the Pods, followed by the key and
    value of the first label in `matchLabels`, if there is one.
    """
    first_label = next(iter(source.selector.match_labels.items()), ())
    return source.namespace, *first_label


def _subnet_index_key(subnet: Subnet) -> tuple[int, int]:
    return int(subnet.spec.cidr.network_address), subnet.spec.cidr.prefixlen


def _owned_cidrs(resource: Resource) -> Iterator[OwnedCidr]:
    if isinstance(resource, Subnet):
        yield OwnedCidr(resource.key, resource.spec.vpc, resource.spec.cidr)
    elif isinstance(resource, Vpc) and resource.spec.endpoint_pool is not None:
        for cidr in resource.spec.endpoint_pool.cidrs:
            yield OwnedCidr(resource.key, resource.name, cidr)


def _unique_names(resource: Resource) -> Iterator[tuple[str, str]]:
    """Yield each DNS name of an object, preceded by the Vpc or zone within which the name must be unique.

    Egress addresses are indexed as names of the whole cluster.
    """
    match resource:
        case DNSZone():
            yield resource.spec.vpc, resource.spec.domain
        case DNSRecord():
            yield resource.spec.zone, resource.spec.name
        case VpcEndpoint():
            for name in resource.spec.dns_names:
                yield resource.spec.vpc, name
        case Vpc():
            for address in set(resource.spec.egress_addresses):
                yield "", str(address)
        case NATGateway() if resource.spec.egress_address:
            yield "", str(resource.spec.egress_address)


def _discard(index: dict[_K, dict[Key, None]], group: _K, key: Key) -> None:
    members = index.get(group, {})
    members.pop(key, None)
    if not members:
        index.pop(group, None)
