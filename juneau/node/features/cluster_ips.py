"""`serveClusterIP` of a VpcEndpoint: the node DNATs the Service's ClusterIP to the endpoint's address.

A route would not do, because kube-proxy's nftables mode drops packets to ClusterIPs that it does not serve.
The elements are in the table for node ports, so the feature `NodePorts` calls this module.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from ipaddress import IPv4Address
from operator import attrgetter
from typing import Final, NamedTuple

from juneau.base.time_slices import paced
from juneau.control.api import resources as res
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC, ClusterView, VpcEndpoint
from juneau.model.ids import Protocol
from juneau.model.index import Groups
from juneau.node.features.base import Kind
from juneau.node.features.node_port_dnat import Dnat, ServiceName
from juneau.node.features.tracked_lookup import Lookup
from juneau.node.features.vpc_endpoints import service_behind
from juneau.node.linux import node_port_rules
from juneau.node.linux.nft_elements import Element


@dataclass(frozen=True, slots=True)
class ClusterIpRequest:
    """The VpcEndpoint `name` has `serveClusterIP`."""

    name: str
    service: ServiceName


class ServedClusterIp(NamedTuple):
    cluster_ip: IPv4Address
    ports: tuple[int, ...]
    endpoint_address: IPv4Address

    def elements(self) -> Iterator[tuple[Element, bytes]]:
        for port in self.ports:
            yield node_port_rules.cluster_ip(self.cluster_ip, port, self.endpoint_address)


def _request(endpoint: res.VpcEndpoint, *_: object) -> ClusterIpRequest | None:
    spec = endpoint.spec
    if not spec.serve_cluster_ip or spec.vpc != DEFAULT_VPC:
        return None
    return ClusterIpRequest(endpoint.name, (spec.service.namespace, spec.service.name))


KIND: Final = Kind(res.VpcEndpoint, ClusterIpRequest, _request)
_BY_SERVICE: Final = Groups(ClusterIpRequest, lambda request: request.service)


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


class ClusterIpElements:
    def __init__(self, dnat: Dnat) -> None:
        self._dnat = dnat
        self._applied: dict[ServiceName, ServedClusterIp] = {}

    async def put(self, view: ClusterView, names: Collection[ServiceName], *, is_all: bool) -> list[Element]:
        """Update the elements of these Services, and return those to pass to `Dnat.write`."""
        is_requested = bool(view.all(ClusterIpRequest))
        clients = view.subnets.get(DEFAULT_SUBNET)
        self._dnat.set_cluster_ip_clients(clients.ranges if clients and is_requested else ())
        if not is_requested and not self._applied:
            return []

        changed = []
        async for name in paced({*names, *self._applied} if is_all else names):
            new = served(Lookup(view), name)
            if new == self._applied.get(name):
                continue

            namespace, service = name
            owner = namespace, f"{service}/clusterIP"  # `name` itself owns the Service's node ports
            if new is None:
                del self._applied[name]
                changed += await self._dnat.put(owner, ())
            else:
                self._applied[name] = new
                changed += await self._dnat.put(owner, new.elements())
        return changed
