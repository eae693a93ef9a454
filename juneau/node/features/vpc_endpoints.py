"""VpcEndpoints: the permission for Pods of a VPC to reach a Service at an address of their own."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address
from typing import Final

from juneau.control.api import resources as res
from juneau.control.api.conversion import dns_name_conflicts
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Key
from juneau.model.cluster import (
    ClusterView,
    ReservedNames,
    Route,
    Service,
    Vpc,
    VpcEndpoint,
)
from juneau.node import charged
from juneau.node.features.base import Feature, Kind, is_outdated
from juneau.node.features.causes import WRONG_MAPS, Cause
from juneau.node.features.causes.explain_service_failure import denied, not_accepted
from juneau.node.features.causes.traced_packet import Stage, Step, TracedPacket
from juneau.node.features.tracked_lookup import Lookup
from juneau.packetplane import (
    EndpointEntry,
    RouteEntry,
    RouteType,
)
from juneau.packetplane.bpf.abi import PlaneCounter
from juneau.packetplane.maps import map_entries
from juneau.packetplane.maps.map_entries import MapEntry

_ACCEPTED: Final = "ServiceAccepted"


def _endpoint(endpoint: res.VpcEndpoint, objects: Objects, _: ClusterView) -> VpcEndpoint | None:
    if endpoint.is_deleted or not endpoint.status.address:
        return None
    service = endpoint.spec.service
    taken = dns_name_conflicts.older_endpoints(objects, endpoint)
    return VpcEndpoint(
        name=endpoint.name,
        vpc=endpoint.spec.vpc,
        address=IPv4Address(endpoint.status.address),
        service=(service.namespace, service.name),
        accepted=endpoint.status.is_true(_ACCEPTED) and not is_outdated(endpoint, _ACCEPTED),
        dns_names=tuple(name for name in endpoint.spec.dns_names if name not in taken),
    )


def _reserved_names(endpoint: res.VpcEndpoint, *_: object) -> ReservedNames | None:
    spec = endpoint.spec
    return ReservedNames(endpoint.name, spec.vpc, tuple(spec.dns_names)) if spec.dns_names else None


class Endpoints(Feature[tuple[int, IPv4Address]]):
    """The entry of each VpcEndpoint, keyed by its VPC's id and its address."""

    kinds = (
        Kind(res.VpcEndpoint, VpcEndpoint, _endpoint, condition=_ACCEPTED),
        Kind(res.VpcEndpoint, ReservedNames, _reserved_names),
    )
    triggers = (VpcEndpoint, Vpc)
    via = ("vpcEndpoint",)

    def keys(self, view: ClusterView, item: VpcEndpoint | Vpc) -> Iterator[tuple[int, IPv4Address]]:
        if isinstance(item, Vpc):
            yield from ((item.vpc_id, address) for address in view.endpoints_by_vpc.get(item.name, ()))
        elif item.vpc in view.vpcs:
            yield view.vpcs[item.vpc].vpc_id, item.address

    def tenant(self, view: ClusterView, key: tuple[int, IPv4Address]) -> str:
        return charged.tenant(view, view.vpc_by_id.get(key[0]))

    def entries(self, cluster: Lookup, key: tuple[int, IPv4Address]) -> Iterable[MapEntry]:
        vpc_id, address = key
        vpc = cluster.view.vpc_by_id.get(vpc_id)
        endpoint = cluster.view.endpoints_by_vpc.get(vpc.name, {}).get(address) if vpc else None
        service = service_behind(cluster, endpoint) if endpoint else None
        if service is None or service.cluster_ip is None:
            return ()
        return map_entries.of_endpoint(EndpointEntry(vpc_id, address, service.cluster_ip))

    def route(self, cluster: Lookup, vpc: Vpc, route: Route) -> RouteEntry:
        return RouteEntry(route.dst, RouteType.ENDPOINT)

    def path(self, packet: TracedPacket) -> Iterator[Step]:
        endpoint = _destination(packet)
        if endpoint:
            key = Key("VpcEndpoint", endpoint.name)
            yield Step(Stage.ENDPOINT, f"{key}: {packet.probe.dst}", key)

    def cause(self, packet: TracedPacket) -> Cause | None:
        if packet.predicted.counter is not PlaneCounter.DROP_NO_ENDPOINT:
            return None
        address = packet.probe.dst
        endpoint = _destination(packet)
        if endpoint:
            return WRONG_MAPS if endpoint.accepted else not_accepted(endpoint)
        service = packet.view.service_by_ip.get(address)
        if service:
            return denied(packet.view, service, packet.pod.vpc) or WRONG_MAPS
        text = f"no VpcEndpoint and no Service has the address {address}"
        return Cause(text, "juneau get vpcendpoints,services -A")


def service_behind(cluster: Lookup, endpoint: VpcEndpoint) -> Service | None:
    """Return the Service that a VpcEndpoint leads to.

    Return None if the endpoint is not accepted, this node does not use its Vpc, or the Service is missing,
    has no ClusterIP or has lost it to another Service.
    """
    service = cluster.find(Service, endpoint.service)
    if not endpoint.accepted or not cluster.used_vpc(endpoint.vpc) or not service or not service.cluster_ip:
        return None
    holder = cluster.at(ClusterView.service_by_ip, service.cluster_ip)  # another one may have it by now
    return service if holder is service else None


def _destination(packet: TracedPacket) -> VpcEndpoint | None:
    if packet.pod_address:
        return packet.pod_address[0]
    return packet.view.endpoints_by_vpc.get(packet.pod.vpc, {}).get(packet.probe.dst)
