"""The addresses of a VpcEndpoint that each lead to one Pod. See decision 0081.

To BPF, each is a Service with one backend, and the address itself stands in for the ClusterIP.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from ipaddress import IPv4Address

from juneau.control.api import resources as res
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Key
from juneau.model.cluster import DEFAULT_VPC, ClusterView, VpcEndpoint
from juneau.model.ids import DEFAULT_VPC_ID
from juneau.node import charged
from juneau.node.features.backends import PodAddresses, backend_pods, ports_in_steps
from juneau.node.features.base import Feature, Kind
from juneau.node.features.tracked_lookup import Lookup
from juneau.node.features.vpc_endpoints import service_behind
from juneau.packetplane import Backend, EndpointEntry, ServiceEntry, ServicePortEntry
from juneau.packetplane.maps import map_entries
from juneau.packetplane.maps.map_entries import MapEntry


def _pod_addresses(endpoint: res.VpcEndpoint, _: Objects, __: ClusterView) -> PodAddresses | None:
    found = {
        each.pod: IPv4Address(each.address) for each in endpoint.status.pod_addresses if not each.freed_at
    }
    return PodAddresses(endpoint.name, found) if found and endpoint.spec.vpc == DEFAULT_VPC else None


class EndpointPods(Feature[str]):
    """The entries for the per-Pod addresses of each VpcEndpoint, keyed by its name."""

    kinds = (Kind(res.VpcEndpoint, PodAddresses, _pod_addresses),)
    triggers = (PodAddresses,)
    is_preemptible = True

    def keys(self, view: ClusterView, item: PodAddresses) -> Iterator[str]:
        yield item.name

    def tenant(self, view: ClusterView, key: str) -> str:
        """Return the tenant of the endpoint's Service, who decides how many Pods and ports there are."""
        endpoint = view.endpoints.get(key)
        return charged.tenant(view, view.services.get(endpoint.service) if endpoint else None)

    def subject(self, view: ClusterView, key: str) -> Key:
        return Key("VpcEndpoint", key)

    def entries(self, cluster: Lookup, key: str) -> Iterator[MapEntry | None]:
        addresses = cluster.find(PodAddresses, key)
        endpoint = cluster.find(VpcEndpoint, key)
        service = service_behind(cluster, endpoint) if addresses and endpoint else None
        if addresses is None or service is None:
            return
        by_backend: dict[IPv4Address, IPv4Address] = {}
        for pod, ip in backend_pods(cluster, service):
            if pod in addresses.by_pod:
                by_backend[ip] = addresses.by_pod[pod]
            yield None
        ports: defaultdict[IPv4Address, list[ServicePortEntry]] = defaultdict(list)
        for port in ports_in_steps(cluster, service):
            yield None
            if port is None:
                continue
            chosen = {by_backend[each.ip]: each for each in port.backends if each.ip in by_backend}
            for address, each in chosen.items():
                # Like a Pod's own address, it works while the Pod is not ready: Prometheus scrapes those too.
                backend = Backend(each.tenant, each.ip, each.port, ready=True)
                ports[address].append(ServicePortEntry(port.port, port.proto, (backend,)))
        for address, found in ports.items():
            yield from map_entries.of_service(ServiceEntry(address, tuple(found)))
            yield from map_entries.of_endpoint(EndpointEntry(DEFAULT_VPC_ID, address, address))
