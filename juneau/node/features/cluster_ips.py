"""DNATs the ClusterIP of a Vpc's Service to something that the cluster network reaches anyway: a VpcEndpoint
with `serveClusterIP`, or else a backend in a routed Subnet with `serveClusterIPs`.

A route would not do, because kube-proxy's nftables mode drops packets to ClusterIPs that it does not serve.
The elements are in the table for node ports, so the feature `NodePorts` calls this module.
"""

from __future__ import annotations

from collections.abc import Collection, Generator, Iterable, Iterator
from dataclasses import dataclass
from hashlib import sha256
from ipaddress import IPv4Address
from operator import attrgetter
from typing import Final, NamedTuple

from juneau.base.time_slices import paced
from juneau.control.api import resources as res
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC, ClusterView, Service, VpcEndpoint
from juneau.model.ids import Protocol
from juneau.model.index import Groups
from juneau.node.features.backends import ports_in_steps
from juneau.node.features.base import Kind
from juneau.node.features.node_port_dnat import Dnat, ServiceName
from juneau.node.features.routed_subnets import ClusterPorts, is_reachable
from juneau.node.features.tracked_lookup import Lookup
from juneau.node.features.vpc_endpoints import service_behind
from juneau.node.networking import node_port_rules
from juneau.node.networking.nft_elements import Element
from juneau.packetplane import Backend

MAX_ROUTED_PORTS: Final = 16
"""The most ports of one Service that lead to a routed Subnet. Each takes an element of nftables."""


@dataclass(frozen=True, slots=True)
class ClusterIpRequest:
    """The VpcEndpoint `name` has `serveClusterIP`."""

    name: str
    service: ServiceName


class ServedClusterIp(NamedTuple):
    cluster_ip: IPv4Address
    ports: tuple[int, ...]
    endpoint_address: IPv4Address


class Translation(NamedTuple):
    cluster_ip: IPv4Address
    port: int
    target: IPv4Address
    target_port: int


def _request(endpoint: res.VpcEndpoint, *_: object) -> ClusterIpRequest | None:
    spec = endpoint.spec
    if not spec.serve_cluster_ip or spec.vpc != DEFAULT_VPC:
        return None
    return ClusterIpRequest(endpoint.name, (spec.service.namespace, spec.service.name))


KIND: Final = Kind(res.VpcEndpoint, ClusterIpRequest, _request)
_BY_SERVICE: Final = Groups(ClusterIpRequest, lambda request: request.service)
_PORTS_BY_VPC: Final = Groups(ClusterPorts, lambda ports: ports.vpc)
_SERVICES_BY_VPC: Final = Groups(Service, lambda service: service.vpc)


def affected_by(view: ClusterView, item: ClusterIpRequest | ClusterPorts | Service) -> Iterable[ServiceName]:
    """Return the Services whose translations may change with `item`."""
    if isinstance(item, ClusterIpRequest):
        return [item.service]
    if isinstance(item, Service):
        return [(item.namespace, item.name)] if has_routed_subnet(view, item.vpc) else ()
    if not item.serves_cluster_ips:
        return ()
    return [(each.namespace, each.name) for each in view[_SERVICES_BY_VPC].get(item.vpc, {}).values()]


def has_routed_subnet(view: ClusterView, vpc: str) -> bool:
    return vpc in view[_PORTS_BY_VPC]


def requests_for(view: ClusterView, service: ServiceName) -> list[ClusterIpRequest]:
    return sorted(view[_BY_SERVICE].get(service, {}).values(), key=attrgetter("name"))


def served(cluster: Lookup, name: ServiceName) -> ServedClusterIp | None:
    """Return how the cluster network reaches the ClusterIP of a Service in a Vpc, or None if it does not."""
    for request in requests_for(cluster.view, name):
        endpoint = cluster.find(VpcEndpoint, request.name)
        if endpoint is None or endpoint.service != name:
            continue  # the controller has not accepted the endpoint's new Service yet

        service = service_behind(cluster, endpoint)
        clients = cluster.subnet(DEFAULT_SUBNET)
        if clients and service and service.cluster_ip and service.vpc != DEFAULT_VPC:
            ports = tuple(port.port for port in service.ports if port.proto == Protocol.TCP)
            return ServedClusterIp(service.cluster_ip, ports, endpoint.address)
    return None


def translations(cluster: Lookup, name: ServiceName) -> Iterator[Translation | None]:
    """Yield where this node sends each port of a ClusterIP, and None wherever the caller may pause."""
    by_endpoint = served(cluster, name)
    if by_endpoint:
        for port in by_endpoint.ports:
            yield Translation(by_endpoint.cluster_ip, port, by_endpoint.endpoint_address, port)
    elif service := cluster.find(Service, name):
        yield from _to_routed_backends(cluster, service)


def _to_routed_backends(cluster: Lookup, service: Service) -> Iterator[Translation | None]:
    is_asked = any(each.serves_cluster_ips for each in cluster.group(_PORTS_BY_VPC, service.vpc))
    if not (is_asked and service.cluster_ip and cluster.subnet(DEFAULT_SUBNET)):
        return
    if cluster.at(ClusterView.service_by_ip, service.cluster_ip) is not service:
        return  # another Service has the address by now

    count = 0
    for port in ports_in_steps(cluster, service):
        yield None
        if port is None or port.proto != Protocol.TCP:
            continue
        backend = yield from _choose(cluster, service.vpc, port.backends)
        if backend is None:
            continue

        if count == MAX_ROUTED_PORTS:
            text = f"the cluster network reaches only {MAX_ROUTED_PORTS} of its ports at its ClusterIP"
            key = res.Key("Service", service.name, service.namespace)
            cluster.warn(key, "TooManyPorts", f"{text}: a VpcEndpoint with serveClusterIP serves all")
            return
        count += 1
        yield Translation(service.cluster_ip, port.port, backend.ip, backend.port)


def _choose(cluster: Lookup, vpc: str, backends: Iterable[Backend]) -> Generator[None, None, Backend | None]:
    """Return this node's backend among the ready and routed ones, and yield wherever the caller may pause.

    By rendezvous hashing, nodes choose different ones, and the loss of another backend moves no node.
    """
    by_rank = {}
    for backend in backends:
        if backend.ready and _is_served(cluster, vpc, backend):
            by_rank[sha256(cluster.view.node.encode() + backend.ip.packed).digest()] = backend
        yield
    return by_rank[max(by_rank)] if by_rank else None


def _is_served(cluster: Lookup, vpc: str, backend: Backend) -> bool:
    subnet = cluster.subnet_at(vpc, backend.ip)
    opened = cluster.find(ClusterPorts, subnet.name) if subnet else None
    if opened is None or not opened.serves_cluster_ips or backend.port not in opened.ports:
        return False
    return is_reachable(cluster, opened, backend.ip)


class ClusterIpElements:
    def __init__(self, dnat: Dnat) -> None:
        self._dnat = dnat
        self._wanted: dict[ServiceName, list[Translation]] = {}
        self._applied: dict[ServiceName, list[Translation]] = {}

    def record(self, name: ServiceName, wanted: list[Translation]) -> None:
        if wanted:
            self._wanted[name] = wanted
        else:
            self._wanted.pop(name, None)

    async def put(self, view: ClusterView, names: Collection[ServiceName], *, is_all: bool) -> list[Element]:
        """Update the elements of these Services as recorded, and return those to pass to `Dnat.write`."""
        # The rules depend only on what operators write, because their change rewrites the whole table.
        is_requested = bool(view.all(ClusterIpRequest)) or bool(view.all(ClusterPorts))
        clients = view.subnets.get(DEFAULT_SUBNET)
        self._dnat.set_cluster_ip_clients(clients.ranges if clients and is_requested else ())

        if is_all:
            self._wanted = {name: wanted for name, wanted in self._wanted.items() if name in names}

        changed = []
        async for name in paced({*self._wanted, *self._applied} if is_all else names):
            new = self._wanted.get(name)
            if new == self._applied.get(name):
                continue

            namespace, service = name
            owner = namespace, f"{service}/clusterIP"  # `name` itself owns the Service's node ports
            if new is None:
                del self._applied[name]
                changed += await self._dnat.put(owner, ())
            else:
                self._applied[name] = new
                changed += await self._dnat.put(owner, (node_port_rules.cluster_ip(*each) for each in new))
        return changed
