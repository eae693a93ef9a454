"""Vpcs and their Subnets: the first map lookup for a Pod's packets, and the gateway address."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from ipaddress import IPv4Address

from juneau.base.asyncio_helpers import postponed
from juneau.base.time_slices import paced
from juneau.control.api import resources as res
from juneau.control.api.conversion.vpcs_and_services import vpc_of
from juneau.control.api.graph.object_index import Objects
from juneau.model import addressing
from juneau.model.cluster import (
    DEFAULT_VPC,
    ClusterView,
    NatSource,
    RouteTable,
    Subnet,
    Vpc,
)
from juneau.model.ids import Vip
from juneau.node import charged
from juneau.node.features.base import Feature, Kind
from juneau.node.features.tracked_lookup import Lookup
from juneau.node.features.vpc_identity import lacks_its_vpc
from juneau.packetplane import (
    PlaneError,
    SubnetEntry,
)
from juneau.packetplane.maps import map_entries
from juneau.packetplane.maps.map_entries import MapEntry
from juneau.packetplane.types import HOST_NAT_SOURCE


def _subnet(subnet: res.Subnet, objects: Objects, view: ClusterView) -> Subnet | None:
    status = subnet.status
    cidr = subnet.spec.cidr
    if not status.vni or lacks_its_vpc(subnet, objects, view):
        return None
    cluster_dns = addressing.cluster_dns(view.service_cidr) if view.service_cidr else None
    return Subnet(
        name=subnet.name,
        vpc=subnet.spec.vpc,
        vni=status.vni,
        cidr=cidr,
        gateway=cidr[addressing.GATEWAY],
        gateway_mac=addressing.gateway_mac(subnet.name),
        dns=cidr[addressing.DNS] if subnet.spec.vpc != DEFAULT_VPC else cluster_dns,
        services=tuple((service.name, IPv4Address(service.address)) for service in status.services),
        route_table=subnet.spec.route_table or subnet.spec.vpc,  # the main table has the name of the Vpc
        settings=subnet.spec.virtual_services,
        pod_cidrs=status.pod_cidrs,
        uid=subnet.metadata.uid,
    )


def _nat_source(attachment: res.ServiceNATAttachment, *_: object) -> NatSource | None:
    spec = attachment.spec
    address = attachment.status.assigned_ip
    return NatSource(attachment.name, spec.vpc, IPv4Address(address), spec.node_name) if address else None


class Subnets(Feature[int]):
    """Writes each Subnet's map entries, with its CIDR, gateway and route table, and those of its gateway
    address. The key is the Subnet's VNI.
    """

    kinds = (
        Kind(res.Vpc, Vpc, lambda vpc, *_: vpc_of(vpc)),
        Kind(res.Subnet, Subnet, _subnet),
        Kind(res.ServiceNATAttachment, NatSource, _nat_source),
    )
    triggers = (Subnet,)

    def keys(self, view: ClusterView, item: Subnet) -> Iterator[int]:
        yield item.vni

    def tenant(self, view: ClusterView, key: int) -> str:
        return charged.tenant(view, view.subnet_by_vni.get(key))

    def entries(self, cluster: Lookup, key: int) -> Iterable[MapEntry]:
        subnet = cluster.view.subnet_by_vni.get(key)
        vpc = cluster.used_vpc(subnet.vpc) if subnet else None
        if subnet is None or vpc is None:
            return ()
        table = cluster.find(RouteTable, subnet.route_table)
        table_id = table.table_id if table and table.vpc == subnet.vpc else 0
        source = cluster.at(ClusterView.nat_source_by_vpc, subnet.vpc)
        # A former provider keeps its SNAT addresses and accepted VpcEndpoints until the controller acts. Its
        # clients must not fall back from their caller addresses to those.
        nat_source = source.address if source and vpc.nat_source_subnet else None
        if subnet.vpc == DEFAULT_VPC:
            nat_source = HOST_NAT_SOURCE
        tenant = cluster.view.tenant(subnet)
        return map_entries.of_subnet(
            SubnetEntry(tenant, subnet.cidr, subnet.gateway, subnet.gateway_mac, table_id, nat_source)
        )

    async def after_write(self, view: ClusterView, keys: Collection[int], *, is_all: bool) -> None:
        """Point the gateway address of each Subnet in `keys` to the process of the built-in services, which
        replies there. Remove those of Subnets that are deleted or unused on this node.
        """
        failed: list[PlaneError] = []
        gone = self.addresses.gateways.keys() - set(keys) if is_all else ()
        async for vni in paced([*gone, *keys]):
            subnet = view.subnet_by_vni.get(vni)
            with postponed(PlaneError, failed):
                if subnet is not None and subnet.vpc in view.vpcs and view.uses(subnet.vpc):
                    self.addresses.set_gateway(Vip(view.tenant(subnet), subnet.gateway, subnet.gateway_mac))
                else:
                    self.addresses.remove_gateway(vni)
        if failed:
            raise failed[0]
