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

_WHOLE_CLUSTER: Final = ""
"""Stands in place of a Vpc or zone for an egress address, which must be unique in the whole cluster."""


class Objects:
    def __init__(self) -> None:
        self._objects: dict[type[Resource], dict[Key, Resource]] = {kind: {} for kind in LAB_KINDS}
        self._referring: dict[tuple[Key, type[Resource]], dict[Key, None]] = {}
        self._by_owner_uid: dict[str, dict[Key, None]] = {}
        self._pods_by_pinned_address: dict[tuple[str, str], dict[Key, None]] = {}
        """The Pods that pin an address, by Subnet and address."""
        self._endpoints_by_address: dict[tuple[str, str], dict[Key, None]] = {}
        """The VpcEndpoints that request an address or have recorded it, by Vpc and address."""
        self._pods_with_probe_ports: dict[str, dict[Key, None]] = {}
        """The keys of the Pods whose probes juneau has moved to other ports, by namespace. They are
        recognized by the annotation that maps those ports to the application's.
        """
        self._by_unique_name: dict[tuple[type[Resource], str, str], dict[Key, None]] = {}
        """The objects that request a DNS name, by their kind, their Vpc or zone, and the name."""
        self._records_by_selector: dict[tuple[str, ...], dict[Key, None]] = {}
        """The DNSRecords that select Pods, by the Pods' namespace and, if the selector requires labels, the
        key and value of the first.
        """
        self._subnets_by_cidr: dict[tuple[int, int], dict[Key, None]] = {}
        """The Subnets of all Vpcs, by their network address and prefix length."""
        self._by_namespace: dict[tuple[type[Resource], str], dict[Key, None]] = {}
        """The Services, NetworkInterfaces and policies, by kind and namespace."""
        self._pods_by_node: dict[str, dict[Key, None]] = {}
        """The Pods that are bound to a node, by its name."""
        self._pods_by_component: dict[str, dict[Key, None]] = {}
        """juneau's own Pods, by `Pod.component`."""
        self._namespaces_by_subnet: dict[str, dict[Key, None]] = {}
        """The Namespaces whose label names a Subnet, by that name."""
        self._services_with_consumers: dict[Key, None] = {}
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
        """Return how many objects of `kind` refer to `target`."""
        key = target if isinstance(target, Key) else target.key
        return len(self._referring.get((key, kind), ()))

    def granting(self, target: Key) -> list[Resource]:
        """Return the objects that grant access by the name of `target`. For a Subnet, these are the
        Namespaces whose label names it. For a Vpc, these are the Services that list it as a consumer, which
        takes a scan of all Services with such a list.
        """
        if target.kind == Subnet.__name__:
            return [self._objects[Namespace][key] for key in self._namespaces_by_subnet.get(target.name, ())]
        if target.kind == Vpc.__name__:
            services = (cast("Service", self._objects[Service][key]) for key in self._services_with_consumers)
            return [service for service in services if service.lists_consumer(target.name)]
        return []

    def inside(self, kind: type[_Inside], namespace: str) -> list[_Inside]:
        """Return the objects of `kind` in a namespace."""
        keys = self._by_namespace.get((kind, namespace), ())
        return cast("list[_Inside]", [self._objects[kind][key] for key in keys])

    def has_inside(self, kind: type[_Inside], namespace: str) -> bool:
        """Return whether a namespace has any object of `kind`."""
        return (kind, namespace) in self._by_namespace

    def subnets_with(self, address: IPv4Address) -> Iterator[Iterator[Subnet]]:
        """Yield the Subnets of all Vpcs that contain `address`, in groups with the same CIDR."""
        # For each prefix length that a Subnet can have, only one CIDR contains the address.
        for length in SUBNET_PREFIX:
            host_bits = 32 - length
            network_address = (int(address) >> host_bits) << host_bits
            keys = self._subnets_by_cidr.get((network_address, length))
            if keys:
                yield (cast("Subnet", self._objects[Subnet][key]) for key in keys)

    def owned(self, uid: str) -> list[Resource]:
        """Return the objects whose owner has this uid."""
        return [self._objects[_KINDS[key.kind]][key] for key in self._by_owner_uid.get(uid, ())]

    def with_probe_ports(self, namespace: str) -> list[Pod]:
        """Return the Pods of a namespace whose probes juneau has moved to other ports."""
        return [
            cast("Pod", self._objects[Pod][key]) for key in self._pods_with_probe_ports.get(namespace, ())
        ]

    def pods_on(self, node: str) -> list[Pod]:
        return cast("list[Pod]", [self._objects[Pod][key] for key in self._pods_by_node.get(node, ())])

    def pods_of_component(self, component: str) -> list[Pod]:
        """Return juneau's own Pods of one workload, such as "juneau-node"."""
        return cast(
            "list[Pod]", [self._objects[Pod][key] for key in self._pods_by_component.get(component, ())]
        )

    def pinned(self, subnet: str, address: str) -> list[Pod]:
        """Return the Pods of `subnet` that request the fixed IP `address` in their annotation `address`."""
        return [
            cast("Pod", self._objects[Pod][key])
            for key in self._pods_by_pinned_address.get((subnet, address), ())
        ]

    def endpoints_at(self, vpc: str, address: str) -> list[VpcEndpoint]:
        """Return the VpcEndpoints of `vpc` that have this address in `spec.address` or, without that field,
        in the annotation that records it for a restore.
        """
        keys = self._endpoints_by_address.get((vpc, address), ())
        return [cast("VpcEndpoint", self._objects[VpcEndpoint][key]) for key in keys]

    def named(self, kind: type[R], place: str, name: str) -> list[R]:
        """Return the objects of `kind` that have the DNS name `name`. For DNSZones and VpcEndpoints, `place`
        is the name of their Vpc. For DNSRecords, it is that of their DNSZone, and `name` is relative to the
        zone, such as `www`.
        """
        return cast(
            "list[R]", [self._objects[kind][key] for key in self._by_unique_name.get((kind, place, name), ())]
        )

    def with_egress_address(self, kind: type[R], address: str) -> list[R]:
        """Return the Vpcs that list an egress address, or the NATGateways that name it."""
        return self.named(kind, _WHOLE_CLUSTER, address)

    def selecting(self, pod: Pod) -> Iterator[DNSRecord]:
        """Yield the DNSRecords whose `podSelector` selects `pod`.

        If many records may select the Pod, all of those are yielded unchecked. Their reconciles then evaluate
        the selectors, at the cost of their own tenant.
        """
        if not self._records_by_selector:
            return

        # A record is indexed by the first label that its selector requires, or else by the namespace alone.
        candidates = dict(self._records_by_selector.get((pod.namespace,), {}))
        for label, value in pod.metadata.labels.items():
            candidates |= self._records_by_selector.get((pod.namespace, label, value), {})
        are_too_many_to_check = len(candidates) > _MAX_EVALUATED_RECORDS
        for key in candidates:
            record = cast("DNSRecord", self._objects[DNSRecord][key])
            if are_too_many_to_check or any(source.selects(pod) for source in record.pod_selectors):
                yield record

    def put(self, resource: Resource) -> Resource | None:
        """Add an object, or replace the one with the same key. Return the replaced object, or None."""
        key = resource.key
        old = self._objects[type(resource)].get(key)
        self._objects[type(resource)][key] = resource

        # No index depends on the status, so an update of the status needs no reindexing.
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
        """Add an object to each secondary index that applies to it. Their dicts serve as ordered sets of
        keys.
        """
        for _, target in referenced_keys(new):
            self._referring.setdefault((target, type(new)), {})[new.key] = None
        for owner in new.owners:
            self._by_owner_uid.setdefault(owner.uid, {})[new.key] = None
        if isinstance(new, Service | NetworkInterface | NetworkPolicy | ClusterNetworkPolicy):
            self._by_namespace.setdefault((type(new), new.namespace), {})[new.key] = None

        if isinstance(new, Namespace) and new.is_confined:
            self._namespaces_by_subnet.setdefault(new.subnet, {})[new.key] = None
        if isinstance(new, Service) and new.metadata.annotation(CONSUMERS):
            self._services_with_consumers[new.key] = None

        if isinstance(new, Pod):
            if new.pinned_address:
                self._pods_by_pinned_address.setdefault((new.subnet, new.pinned_address), {})[new.key] = None
            if new.metadata.annotation(probe_ports.ANNOTATION):
                self._pods_with_probe_ports.setdefault(new.namespace, {})[new.key] = None
            if new.spec.node_name:
                self._pods_by_node.setdefault(new.spec.node_name, {})[new.key] = None
            if new.component:
                self._pods_by_component.setdefault(new.component, {})[new.key] = None

        if isinstance(new, VpcEndpoint):
            self._endpoints_by_address.setdefault(_endpoint_index_key(new), {})[new.key] = None
        for place, name in _unique_names(new):
            self._by_unique_name.setdefault((type(new), place, name), {})[new.key] = None
        if isinstance(new, DNSRecord):
            for source in new.pod_selectors:
                self._records_by_selector.setdefault(_selector_index_key(source), {})[new.key] = None

        # Address ranges, for the checks of overlaps.
        if isinstance(new, Subnet):
            self._subnets_by_cidr.setdefault(_subnet_index_key(new), {})[new.key] = None
        if isinstance(new, TransitGatewayAttachment):
            self._update_transit_tables(new.spec.vpc)
        for owned_cidr in _owned_cidrs(new):
            self.ranges.add(owned_cidr)

    def _unindex(self, old: Resource) -> None:
        """Remove an object from all secondary indexes. This is the reverse of `_index`."""
        for _, target in referenced_keys(old):
            _discard(self._referring, (target, type(old)), old.key)
        for owner in old.owners:
            _discard(self._by_owner_uid, owner.uid, old.key)
        _discard(self._by_namespace, (type(old), old.namespace), old.key)
        if isinstance(old, Namespace):
            _discard(self._namespaces_by_subnet, old.subnet, old.key)
        self._services_with_consumers.pop(old.key, None)
        if isinstance(old, Pod):
            _discard(self._pods_by_pinned_address, (old.subnet, old.pinned_address), old.key)
            _discard(self._pods_with_probe_ports, old.namespace, old.key)
            _discard(self._pods_by_node, old.spec.node_name, old.key)
            _discard(self._pods_by_component, old.component, old.key)
        if isinstance(old, VpcEndpoint):
            _discard(self._endpoints_by_address, _endpoint_index_key(old), old.key)
        for place, name in _unique_names(old):
            _discard(self._by_unique_name, (type(old), place, name), old.key)
        if isinstance(old, DNSRecord):
            for source in old.pod_selectors:
                _discard(self._records_by_selector, _selector_index_key(source), old.key)
        if isinstance(old, Subnet):
            _discard(self._subnets_by_cidr, _subnet_index_key(old), old.key)
        if isinstance(old, TransitGatewayAttachment):
            self._update_transit_tables(old.spec.vpc)
        for owned_cidr in _owned_cidrs(old):
            self.ranges.remove(owned_cidr)

    def _update_transit_tables(self, vpc: str) -> None:
        """Tell the CIDR index which TransitGatewayRouteTables the attachments of `vpc` use now."""
        attachments = self.referring(TransitGatewayAttachment, Key("Vpc", vpc))
        self.ranges.set_transit_tables(
            vpc, frozenset().union(*(attachment.tables for attachment in attachments))
        )


def only_status_differs(old: Resource, new: Resource) -> bool:
    """Return whether two versions of an object have the same spec, labels, annotations and owner references,
    which is all that the indexes depend on. Other metadata, such as the deletion timestamp, may differ.

    Specs can be large, so they are compared only if the generation suggests that they are equal.
    """
    old_spec = getattr(old, "spec", None)
    new_spec = getattr(new, "spec", None)
    old_meta = old.metadata
    new_meta = new.metadata
    return (
        old_meta.annotations == new_meta.annotations
        and old_meta.labels == new_meta.labels
        and old_meta.owner_references == new_meta.owner_references
        and (old_spec is new_spec or (old_meta.generation == new_meta.generation and old_spec == new_spec))
    )


def _endpoint_index_key(endpoint: VpcEndpoint) -> tuple[str, str]:
    """Return the endpoint's Vpc, and the address that it requests or else has recorded for a restore."""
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
    """Yield the CIDR of a Subnet, or the CIDRs of a Vpc's endpoint pool."""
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
                yield _WHOLE_CLUSTER, str(address)
        case NATGateway() if resource.spec.egress_address:
            yield _WHOLE_CLUSTER, str(resource.spec.egress_address)


def _discard(index: dict[_K, dict[Key, None]], group: _K, key: Key) -> None:
    """Remove `key` from one group of an index, and remove the group once it is empty."""
    members = index.get(group, {})
    members.pop(key, None)
    if not members:
        index.pop(group, None)
