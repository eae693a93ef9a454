"""Lets the Pods of a Vpc with `spec.apiServer` reach the API server's ClusterIP.

A controller adds the route.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from juneau.model.cluster import ClusterView, Service, Vpc
from juneau.model.policy import API_SERVER
from juneau.node.features import nat_flow_metrics
from juneau.node.features.backends import ports_of
from juneau.node.features.base import Feature, FeatureContext
from juneau.node.features.tracked_lookup import Lookup
from juneau.packetplane import EndpointEntry, ServiceEntry
from juneau.packetplane.maps import map_entries
from juneau.packetplane.maps.map_entries import MapEntry


class ApiServer(Feature[str]):
    """The map entries for each Vpc's access to the API server, keyed by the Vpc's name.

    Each key also yields the entries with the API server's ports and backends. All keys share those, so they
    are removed when the last Vpc loses its access.
    """

    triggers = (Vpc,)

    def __init__(self, context: FeatureContext) -> None:
        super().__init__(context)
        self._traffic = nat_flow_metrics.FlowMetrics(self.plane, "api_server", "the API server", ("vpc",))
        self.collectors["api server"] = self._traffic.families

    def keys(self, view: ClusterView, item: Vpc) -> Iterator[str]:
        if item.api_server:
            yield item.name

    def tenant(self, view: ClusterView, key: str) -> str:
        return key

    def entries(self, cluster: Lookup, key: str) -> Iterator[MapEntry]:
        vpc = cluster.used_vpc(key)
        service = cluster.find(Service, API_SERVER)
        if vpc and vpc.api_server and service and service.cluster_ip:
            endpoint = EndpointEntry(vpc.vpc_id, service.cluster_ip, service.cluster_ip)
            ports = tuple(ports_of(cluster, service))
            yield from map_entries.of_service(ServiceEntry(service.cluster_ip, ports))
            yield from map_entries.of_endpoint(endpoint)

    async def after_write(self, view: ClusterView, keys: Collection[str], *, is_all: bool) -> None:
        if is_all:
            self._traffic.endpoints.clear()
        service = view.services.get(API_SERVER)
        for key in keys:
            self._traffic.endpoints.pop(key, None)
            vpc = view.vpcs.get(key)
            if vpc and vpc.api_server and service and service.cluster_ip:
                self._traffic.endpoints[key] = {(key,): (vpc.vpc_id, service.cluster_ip)}
