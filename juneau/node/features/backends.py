"""The backends of a Service: the addresses in its EndpointSlices, and which get new connections."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Set
from dataclasses import dataclass
from ipaddress import AddressValueError, IPv4Address
from operator import attrgetter
from typing import Final, NamedTuple, TypeAlias

from juneau.control.api import resources as res
from juneau.control.api.admission.tenancy import check_backend_access
from juneau.control.api.graph.object_index import Objects
from juneau.model.cluster import (
    ClusterView,
    EndpointSlice,
    Machine,
    Service,
    SliceAddress,
    SlicePort,
    VpcEndpoint,
)
from juneau.model.ids import Protocol, TenantId
from juneau.model.policy import is_carried, subnet_of
from juneau.model.tenant_trust import Tenancy
from juneau.node.features.tracked_lookup import Lookup
from juneau.packetplane import (
    Backend,
    ServicePortEntry,
)

MAX_ADDRESSES: Final = 8_192
"""The most backend addresses that are used for one Service. Further ones get no connections. Kubernetes' own
scalability tests have up to 5,000.
"""
MAX_BACKENDS: Final = 65_536
"""The most pairs of port and address of one Service, which is a quarter of `backend_map`."""

_PortName: TypeAlias = tuple[str, Protocol]


@dataclass(frozen=True, slots=True)
class PodAddresses:
    """The addresses of a VpcEndpoint that each lead to one backend."""

    name: str
    """The name of the VpcEndpoint."""
    by_pod: Mapping[str, IPv4Address]
    """The address for each Pod of the Service's namespace, by the Pod's name."""


def behind_pod_address(view: ClusterView, address: IPv4Address) -> tuple[VpcEndpoint, str] | None:
    """Return the VpcEndpoint that has this address for one backend Pod, and that Pod's name, or None if no
    VpcEndpoint has.

    The search is linear, so only traces use it.
    """
    for found in view.all(PodAddresses).values():
        for pod, own in found.by_pod.items():
            endpoint = view.endpoints.get(found.name)
            if own == address and endpoint:
                return endpoint, pod
    return None


def slice_of(found: res.EndpointSlice, objects: Objects, view: ClusterView) -> EndpointSlice | None:
    if found.address_type != "IPv4" or not found.service:
        return None
    return EndpointSlice(
        namespace=found.namespace,
        name=found.name,
        service=found.service,
        ports=tuple(
            SlicePort(p.name, p.port, Protocol[p.protocol])
            for p in found.ports or ()
            if p.port and is_carried(p.protocol)
        ),
        addresses=slice_addresses(_allowed_part(objects, found, view.tenancy)),
    )


def _allowed_part(objects: Objects, found: res.EndpointSlice, tenancy: Tenancy) -> res.EndpointSlice:
    """Return the slice without the endpoints in Subnets that the Service's namespace may not use. It is
    unchanged if the Service is unknown.

    Anybody who may write EndpointSlices can list such addresses.
    """
    service = objects.get(res.Service, found.service, found.namespace)
    if service is None:
        return found
    allowed = [
        each for each in found.endpoints or () if not check_backend_access(objects, service, each, tenancy)
    ]
    return found.model_copy(update={"endpoints": allowed})


def slice_addresses(found: res.EndpointSlice) -> tuple[SliceAddress, ...]:
    return tuple(made for endpoint in found.endpoints or () for made in _addresses(endpoint, found))


def _addresses(endpoint: res.Endpoint, found: res.EndpointSlice) -> Iterator[SliceAddress]:
    """Yield the endpoint's first address, if it is usable. Kubernetes treats several as interchangeable.

    Anybody who may write EndpointSlices chooses it. So, as in Kubernetes, nothing is yielded for an invalid,
    unspecified, loopback, link-local or multicast address, such as 169.254.169.254.
    """
    try:
        ip = IPv4Address(next(iter(endpoint.addresses), ""))
    except AddressValueError:
        return
    if ip.is_unspecified or ip.is_loopback or ip.is_link_local or ip.is_multicast:
        return
    target = endpoint.target_ref
    pod = (target.namespace or found.namespace, target.name) if target and target.kind == "Pod" else None
    hints = endpoint.hints
    yield SliceAddress(
        ip,
        pod,
        endpoint.node_name,
        endpoint.is_ready,
        endpoint.hostname,
        draining=endpoint.is_draining,
        for_nodes=tuple(hint.name for hint in hints.for_nodes or ()) if hints else (),
        for_zones=tuple(hint.name for hint in hints.for_zones or ()) if hints else (),
    )


def backend_pods(cluster: Lookup, service: Service) -> Iterator[tuple[str, IPv4Address]]:
    """Yield the Pod name and address of each backend of a Service, ready or not. The name is "" for a backend
    that is no Pod, or is outside the Service's namespace or Vpc.
    """
    slices = cluster.group(ClusterView.slices_by_service, (service.namespace, service.name))
    for found in sorted(slices, key=attrgetter("name")):
        for each in found.addresses:
            namespace, name = each.pod or ("", "")
            is_own = namespace == service.namespace and subnet_of(cluster, service.vpc, each) is not None
            yield name if is_own else "", each.ip


def ports_of(cluster: Lookup, service: Service) -> Iterator[ServicePortEntry]:
    """Yield the ports of a Service, each with its backends."""
    return (port for port in ports_in_steps(cluster, service) if port is not None)


def ports_in_steps(
    cluster: Lookup, service: Service, warn: Callable[[str, str], None] = lambda reason, message: None
) -> Iterator[ServicePortEntry | None]:
    """Yield the ports of a Service with their backends, and None wherever the caller may pause.

    The view may change during a pause. The work is linear in the size of the objects, plus at most
    MAX_BACKENDS. Backends beyond that limit or MAX_ADDRESSES are left out, and `warn` gets the reason and
    message for an Event.
    """
    slices = cluster.group(ClusterView.slices_by_service, (service.namespace, service.name))
    wanted = {(port.name, port.proto) for port in service.ports}
    targets: list[_Targets] = []
    addresses = 0
    for found in sorted(slices, key=attrgetter("name")):
        if addresses > MAX_ADDRESSES:
            break
        targets.append((yield from _targets(cluster, service, found, wanted)))
        addresses += len(found.addresses)
    pairs = sum(len(each.ports) * len(each.places) for each in targets)
    if addresses > MAX_ADDRESSES or pairs > MAX_BACKENDS:
        limits = f"{MAX_ADDRESSES} addresses, and {MAX_BACKENDS} pairs of port and address"
        warn("TooManyBackends", f"only some endpoints get connections: a Service can have {limits}")
        targets = _within_limits(targets, cluster.view.node if service.only_local else "")
    by_port: defaultdict[_PortName, list[tuple[int, list[_TenantAddress]]]] = defaultdict(list)
    for ports, places in targets:
        if not places:
            continue
        for name, number in ports:
            by_port[name].append((number, places))
            yield None
    for port in service.ports:
        backends = yield from _backends(cluster, service, by_port.get((port.name, port.proto), ()))
        yield ServicePortEntry(port.port, port.proto, backends, service.affinity_s)


class _TenantAddress(NamedTuple):
    tenant: TenantId
    address: SliceAddress


class _Targets(NamedTuple):
    """The usable part of an EndpointSlice: the ports that the Service has, and the addresses in its VPC."""

    ports: list[tuple[_PortName, int]]
    places: list[_TenantAddress]


def _targets(
    cluster: Lookup, service: Service, found: EndpointSlice, wanted: Set[_PortName]
) -> Generator[None, None, _Targets]:
    made = _Targets([], [])
    vpc = cluster.vpc(service.vpc)
    for port in found.ports:
        name = (port.name, port.proto)
        if name in wanted:
            made.ports.append((name, port.port))
        yield
    if vpc is not None:
        for address in found.addresses:
            subnet = subnet_of(cluster, service.vpc, address)
            if subnet is not None:
                made.places.append(_TenantAddress(TenantId(vpc.vpc_id, subnet.vni), address))
            yield
    yield
    return made


def _within_limits(targets: list[_Targets], only_node: str) -> list[_Targets]:
    """Return the targets cut to MAX_ADDRESSES addresses and MAX_BACKENDS pairs of port and address.

    Ready addresses are kept first, and among them those on the node `only_node`, unless that is "".
    """
    kept = [_Targets(each.ports, []) for each in targets]
    pairs = [(place, to) for each, to in zip(targets, kept, strict=True) for place in each.places]
    pairs.sort(
        key=lambda pair: (not pair[0].address.ready, bool(only_node) and pair[0].address.node != only_node)
    )
    left = MAX_BACKENDS
    for place, to in pairs[:MAX_ADDRESSES]:
        if len(to.ports) <= left:
            to.places.append(place)
            left -= len(to.ports)
    return kept


def _backends(
    cluster: Lookup, service: Service, targets: Iterable[tuple[int, list[_TenantAddress]]]
) -> Generator[None, None, tuple[Backend, ...]]:
    """Return the backends of one Service port, and yield wherever the caller may pause. `targets` has each
    EndpointSlice's port number and addresses.
    """
    found: dict[tuple[int, int], _TenantAddress] = {}
    for number, places in targets:
        for place in places:
            at = int(place.address.ip), number
            if at not in found or _rank(place.address) > _rank(found[at].address):
                found[at] = place
            yield
    chosen = set(map(id, _chosen(cluster, service, [place.address for place in found.values()])))
    backends = []
    for (_, number), (tenant, address) in found.items():
        is_chosen = id(address) in chosen
        is_draining = not is_chosen and (address.ready or address.draining)
        backends.append(Backend(tenant, address.ip, number, is_chosen, draining=is_draining))
        yield
    return tuple(backends)


def _rank(address: SliceAddress) -> tuple[bool, bool]:
    """Return the sort key that decides between several entries with one address. The highest counts.

    Kubernetes lists a Pod twice while it changes the slices, and a new Pod may have the address of one that
    is still listed as draining.
    """
    return address.ready, not address.draining


def _chosen(cluster: Lookup, service: Service, addresses: list[SliceAddress]) -> list[SliceAddress]:
    """Return the addresses that get new connections from this node, as kube-proxy would choose them.

    These are the ready ones, narrowed by topology hints, or the draining ones if none is ready. With
    `internalTrafficPolicy: Local`, only this node's addresses count, and hints do not.
    """
    if service.only_local:
        addresses = [each for each in addresses if each.node == cluster.view.node]
    ready = [each for each in addresses if each.ready]
    if not ready:
        return [each for each in addresses if each.draining]
    if service.only_local:
        return ready
    return _preferred(cluster, ready) or ready


def _preferred(cluster: Lookup, ready: list[SliceAddress]) -> list[SliceAddress]:
    """Return the addresses with a topology hint for this node, or else for its zone, or [] if there are none.

    Topology hints of a kind count only if all addresses have one. Otherwise Kubernetes is adding or removing
    them.
    """
    node = cluster.view.node
    if all(each.for_nodes for each in ready):
        here = [each for each in ready if node in each.for_nodes]
        if here:
            return here
    if all(each.for_zones for each in ready):
        machine = cluster.find(Machine, node)
        if machine:
            return [each for each in ready if machine.zone in each.for_zones]
    return []
