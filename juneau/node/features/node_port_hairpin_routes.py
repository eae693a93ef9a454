"""Routes from the Pods of a Vpc to its own node ports, at the addresses of nodes and of load balancers."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address
from typing import Final

from juneau.model.cluster import DEFAULT_VPC, ClusterView, Machine, RouteTable
from juneau.model.index import Groups
from juneau.node import charged
from juneau.node.features.base import Feature
from juneau.node.features.causes.explain_route_lookup import longest
from juneau.node.features.node_ports import (
    Name,
    NodePortSpec,
    NodePortVpc,
    PerServiceFeature,
    addresses_of,
    all_ports,
    endpoint_route,
    served,
)
from juneau.node.features.routes import TABLES_BY_VPC
from juneau.node.features.tracked_lookup import Lookup
from juneau.node.networking import node_port_rules
from juneau.packetplane import Nic, RouteType
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps.map_entries import MapEntry

_NICS_BY_VPC: Final = Groups(Nic, lambda nic: nic.tenant.vpc_id)
_SPECS_BY_VPC: Final = Groups(NodePortSpec, lambda spec: spec.vpc)


class InVpcNodePorts(Feature[tuple[str, str]]):
    """Writes the entries with which the Pods of a VPC reach that VPC's own node ports at any node's address.
    They open nothing else at that address.

    The key is the names of the Vpc and of the node. Routes are scarce, so only VPCs with Pods on this node
    get them.
    """

    triggers = (NodePortVpc, Machine, Nic)
    is_preemptible = True

    def keys(self, view: ClusterView, item: NodePortVpc | Machine | Nic) -> Iterable[tuple[str, str]]:
        if isinstance(item, Machine):
            return ((vpc, item.name) for vpc in view.all(NodePortVpc) if _has_pods_here(view, vpc))
        if isinstance(item, NodePortVpc):
            name = item.name
            is_concerned = _has_pods_here(view, item.name)
        else:
            name = charged.tenant(view, item)
            is_concerned = _is_first_or_last(view, item) and name in view.all(NodePortVpc)
        return [(name, node) for node in view.machines] if is_concerned else ()

    def tenant(self, view: ClusterView, key: tuple[str, str]) -> str:
        return key[0]

    async def all_keys(self, view: ClusterView) -> Iterable[tuple[str, str]]:
        return [key for machine in view.machines.values() for key in self.keys(view, machine)]

    def entries(self, cluster: Lookup, key: tuple[str, str]) -> Iterator[MapEntry | None]:
        """Yield the entries that route a Vpc's Pods to its node ports at one node's addresses, and None
        wherever the caller may pause.

        A Subnet or a route of the VPC that covers an address takes precedence, except for a route to a
        NATGateway or a blackhole default route.
        """
        name, node = key
        vpc = cluster.vpc(name) if cluster.find(NodePortVpc, name) else None
        for address in addresses_of(cluster.find(Machine, node)):
            if vpc is None or not _has_pods_here(cluster.view, name) or cluster.subnet_at(name, address):
                continue
            at = abi.EndpointKey(vpc.vpc_id, address.packed).pack()
            yield MapEntry(abi.ENDPOINT_MAP, at, all_ports(vpc).packed, rank=-1)
            for table in list(cluster.group(TABLES_BY_VPC, name)):
                if _is_free(table, address):
                    yield from endpoint_route(table.table_id, address)
                else:
                    yield None


class InVpcBalancers(PerServiceFeature):
    """Writes the entries with which the Pods of a VPC reach that VPC's own Services at their load balancer
    addresses. See decision 0050.
    """

    triggers = (NodePortSpec, Nic)

    def keys(self, view: ClusterView, item: NodePortSpec | Nic) -> Iterator[Name]:
        if isinstance(item, NodePortSpec):
            yield item.namespace, item.name
        elif _is_first_or_last(view, item):
            specs = view[_SPECS_BY_VPC].get(charged.tenant(view, item), {}).values()
            yield from ((each.namespace, each.name) for each in specs if each.balancers)

    def entries(self, cluster: Lookup, key: Name) -> Iterator[MapEntry | None]:
        """Yield the entries that route the Vpc's Pods to a Service's load balancer addresses, if the Vpc has
        Pods on this node. None marks where the caller may pause.

        A Subnet or a route of the Vpc that covers an address takes precedence, except for a route to a
        NATGateway or a blackhole default route.
        """
        found = served(cluster, key)
        if not found or not found.exposure.balancers or not _has_pods_here(cluster.view, found.vpc.name):
            return
        exposure = found.exposure
        vpc = found.vpc
        for port in exposure.ports:
            at = abi.EndpointKey(vpc.vpc_id, node_port_rules.RANGE[port.node_port].packed)
            yield MapEntry(abi.ENDPOINT_MAP, at.pack(), all_ports(vpc).packed)
        own = addresses_of(cluster.find(Machine, cluster.view.node))
        for address in exposure.served_balancers(own):
            if cluster.subnet_at(vpc.name, address):
                continue
            for table in list(cluster.group(TABLES_BY_VPC, vpc.name)):
                ports = exposure.ports if _is_free(table, address) else ()
                for number, proto, node_port in ports:
                    to = abi.BalancerRouteKey(table.table_id, address.packed, number, proto)
                    route = abi.RouteValue(RouteType.BALANCER, node_port)
                    yield MapEntry(abi.BALANCER_ROUTE_MAP, to.pack(), route.pack(), rank=-node_port)
                yield None


def _is_first_or_last(view: ClusterView, nic: Nic) -> bool:
    return len(view[_NICS_BY_VPC].get(nic.tenant.vpc_id, ())) <= 1


def _has_pods_here(view: ClusterView, name: str) -> bool:
    vpc = view.vpcs.get(name)
    return vpc is not None and name != DEFAULT_VPC and vpc.vpc_id in view[_NICS_BY_VPC]


def _is_free(table: RouteTable, address: IPv4Address) -> bool:
    """Return whether a route to node ports may be added for the address: the table's best match for it is
    missing, leads to a NATGateway, or is a blackhole default route.

    The last counts because a route to a missing NATGateway turns into a blackhole.
    """
    route = longest(table.routes, address)
    return route is None or route.via == "natGateway" or (route.via, route.dst.prefixlen) == ("blackhole", 0)
