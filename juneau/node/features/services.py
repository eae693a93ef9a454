"""Services: which VPCs may connect to a ClusterIP through this node. `backends.py` selects the backends."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import partial
from ipaddress import IPv4Address
from typing import Final

from juneau.control.api import resources as res
from juneau.control.api.admission.tenancy import check_service_access
from juneau.control.api.conversion.vpcs_and_services import service_of
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Key
from juneau.model.cluster import (
    DEFAULT_VPC,
    ClusterView,
    EndpointSlice,
    Pod,
    Route,
    Service,
    Vpc,
)
from juneau.model.ids import Protocol
from juneau.model.policy import ANY_CONSUMER, may_call, uses_caller_addresses
from juneau.node import charged
from juneau.node.features.backends import backend_pods, ports_in_steps, ports_of, slice_of
from juneau.node.features.base import Feature, FeatureContext, Kind
from juneau.node.features.causes import WRONG_MAPS, Cause, Reason
from juneau.node.features.causes.explain_service_failure import key_of, no_backend
from juneau.node.features.causes.traced_packet import Stage, Step, TracedPacket
from juneau.node.features.nodes_and_neighbours import not_connected
from juneau.node.features.tracked_lookup import Lookup
from juneau.packetplane import (
    Backend,
    RouteEntry,
    RouteType,
    ServiceEntry,
)
from juneau.packetplane.bpf.abi import PlaneCounter
from juneau.packetplane.maps import map_entries
from juneau.packetplane.maps.map_entries import MapEntry

_SHOWN: Final = 1024
"""Diagnostics show a Service's ports in order, until their backends add up to this number."""


def _service(service: res.Service, objects: Objects, view: ClusterView) -> Service | None:
    if check_service_access(objects, service, view.tenancy):
        return None  # its namespace may not use its Vpc
    return service_of(service)


class Services(Feature[IPv4Address]):
    """The ports, backends and client VPCs of each Service, keyed by its ClusterIP."""

    kinds = (Kind(res.Service, Service, _service), Kind(res.EndpointSlice, EndpointSlice, slice_of))
    triggers = (Service,)
    via = ("service",)
    is_preemptible = True

    def __init__(self, context: FeatureContext) -> None:
        super().__init__(context)
        self.called: dict[IPv4Address, ServiceEntry] = {}
        """The Services that are reachable through this node, by ClusterIP, for diagnostics. A Service with
        more than 1,024 backends may lack its later ports here.
        """

    def keys(self, view: ClusterView, item: Service) -> Iterator[IPv4Address]:
        if item.cluster_ip is not None:
            yield item.cluster_ip

    def tenant(self, view: ClusterView, key: IPv4Address) -> str:
        return charged.tenant(view, view.service_by_ip.get(key))

    def subject(self, view: ClusterView, key: IPv4Address) -> Key | None:
        service = view.service_by_ip.get(key)
        return key_of(service) if service else None

    def entries(self, cluster: Lookup, key: IPv4Address) -> Iterator[MapEntry | None]:
        service = cluster.view.service_by_ip.get(key)
        entry = _entry_without_ports(cluster, service) if service else None
        if service is None or entry is None:
            return
        yield from map_entries.of_service(ServiceEntry(key, caller_addresses=entry.caller_addresses))
        shown = []
        count = 0
        for port in ports_in_steps(cluster, service, partial(cluster.warn, key_of(service))):
            if port is None:
                yield None
                continue
            yield from map_entries.of_service(ServiceEntry(key, (port,)))
            if count < _SHOWN:
                shown.append(port)
                count += len(port.backends)
        yield from map_entries.of_service(ServiceEntry(key, callers=entry.callers))
        cluster.summary = entry._replace(ports=tuple(shown))

    def record(self, key: IPv4Address, summary: ServiceEntry | None) -> None:
        if summary is None:
            self.called.pop(key, None)
        else:
            self.called[key] = summary

    async def after_write(self, view: ClusterView, keys: Collection[IPv4Address], *, is_all: bool) -> None:
        if is_all:
            self.called = {key: self.called[key] for key in keys if key in self.called}

    def route(self, cluster: Lookup, vpc: Vpc, route: Route) -> RouteEntry:
        return RouteEntry(route.dst, RouteType.SERVICE, int(vpc.consume))

    def path(self, packet: TracedPacket) -> Iterator[Step]:
        service = packet.service
        if service:
            key = key_of(service)
            yield Step(Stage.SERVICE, f"{key} of Vpc {service.vpc}: {service.cluster_ip}", key)
        if packet.predicted.counter is PlaneCounter.PASS_TO_BACKEND and service:
            backends = ", ".join(f"{each.ip}:{each.port}" for each in ready_backends(packet))
            yield Step(Stage.RECEIVER, f"one of these backends: {backends}")

    def cause(self, packet: TracedPacket) -> Cause | None:
        predicted = packet.predicted
        service = packet.service
        if predicted.is_refused:
            return _refusal(packet)
        if predicted.counter is PlaneCounter.DROP_NO_SOURCE and service:
            return missing_source(packet.view, service)
        if predicted.counter is PlaneCounter.DROP_NO_BACKEND_LINK:
            return missing_backend(packet.view, service, predicted.backend)
        return None


def service_entry(cluster: Lookup, service: Service) -> ServiceEntry | None:
    """Return the Service's ports, backends and client VPCs, or None if it is unreachable on this node."""
    entry = _entry_without_ports(cluster, service)
    return entry._replace(ports=tuple(ports_of(cluster, service))) if entry else None


def _entry_without_ports(cluster: Lookup, service: Service) -> ServiceEntry | None:
    """Return a ServiceEntry without ports: which VPCs may connect to the Service, and whether it uses caller
    addresses. Return None if it has no ClusterIP, or nobody can reach it through this node.
    """
    callers = _callers_here(cluster, service)
    if service.cluster_ip is None or callers is None:
        return None
    uses_callers = uses_caller_addresses(service, cluster.vpc(service.vpc))
    return ServiceEntry(service.cluster_ip, callers=callers, caller_addresses=uses_callers)


def _callers_here(cluster: Lookup, service: Service) -> tuple[int, ...] | None:
    """Return the ids of the VPCs that may connect to the Service's ClusterIP through this node.

    If there are none, return () if an accepted VpcEndpoint of a Vpc that this node uses targets the Service,
    and otherwise None.
    """
    callers = tuple(_callers(cluster, service))
    endpoints = cluster.group(ClusterView.endpoints_by_service, (service.namespace, service.name))
    if callers or any(each.accepted and cluster.uses(each.vpc) for each in endpoints):
        return callers
    return None


def _callers(cluster: Lookup, service: Service) -> Iterator[int]:
    """Yield the ids of the VPCs that may connect to the Service's ClusterIP through this node. DNS applies
    the same rule, `may_call`.

    The id 0 (ANY_CONSUMER) stands for all VPCs that consume shared Services: an entry for each of them and
    each of thousands of shared Services would fill the map.
    """
    owner = cluster.vpc(service.vpc)
    named = map(cluster.vpc, sorted({service.vpc, *service.allowed_consumers}))
    for vpc in (ANY_CONSUMER, *filter(None, named)):
        is_ours = vpc.name != DEFAULT_VPC or cluster.view.service_cidr is not None
        is_here = vpc is ANY_CONSUMER or cluster.uses(vpc.name)
        if is_ours and is_here and may_call(service, vpc, owner):
            yield vpc.vpc_id


# juneau trace


def ready_backends(packet: TracedPacket) -> list[Backend]:
    """Return the backends of the packet's Service port that should get new connections from this node, or []
    if it goes to no Service. For a VpcEndpoint's per-Pod address, that is the one Pod, ready or not.
    """
    entry = service_entry(Lookup(packet.view), packet.service) if packet.service else None
    wanted = packet.probe.port, packet.probe.proto
    ports = (port for port in (entry.ports if entry else ()) if (port.port, port.proto) == wanted)
    backends = [each for port in ports for each in port.backends]
    if packet.pod_address and packet.service:
        _, wanted_pod = packet.pod_address
        own = {ip for pod, ip in backend_pods(Lookup(packet.view), packet.service) if pod == wanted_pod}
        return [each for each in backends if each.ip in own]
    return [each for each in backends if each.ready]


def _refusal(packet: TracedPacket) -> Cause:
    service = packet.service
    probe = packet.probe
    at = f"{probe.port}/{Protocol(probe.proto).name.lower()}"
    if service is None and packet.predicted.cluster_ip:
        return WRONG_MAPS
    if service is None:
        return Cause(f"no service of juneau listens at {probe.dst}:{at}", "juneau services lists them")
    ports = {f"{each.port}/{each.proto.name.lower()}": each for each in service.ports}
    if at not in ports:
        known = ", ".join(ports) or "neither TCP nor UDP"
        return Cause(f"{key_of(service)} has no port {at}", f"its ports are {known}")
    return WRONG_MAPS if ready_backends(packet) else no_backend(packet.view, service, ports[at])


def missing_source(view: ClusterView, target: Service | Pod) -> Cause:
    owner = view.vpcs.get(target.vpc)
    if owner is None or owner.name in view.nat_source_by_vpc:
        return WRONG_MAPS
    text = f"this node has no address in Vpc {owner.name} for SNAT to its Services"
    advice = f"juneau describe vpc {owner.name}: its natSourceSubnet must exist, with a free address"
    return Cause(text, advice, Reason.NOT_READY, Key("Vpc", owner.name))


def missing_backend(view: ClusterView, service: Service | None, address: IPv4Address | None) -> Cause:
    if service is None or address is None:
        return WRONG_MAPS
    pod = view.pods_by_vpc_ip.get((service.vpc, address))
    if pod:
        return not_connected(view, pod)
    text = f"no Pod has the address {address}, which is a backend of {key_of(service)}"
    return Cause(text, "correct its EndpointSlices")
