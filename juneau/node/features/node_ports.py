"""Node ports and load balancers for the Services of Vpcs that allow them. See decision 0034.

For the packet plane, all node ports of a VPC are the ports of one Service. Two kinds of endpoints forward to
it: for the host network, the addresses of `linux/node_port_rules.py`; for Pods of the VPC, those of the
nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from typing import Final, NamedTuple, TypeAlias

from juneau.control.api import resources as res
from juneau.control.api.graph.objects import Objects
from juneau.control.api.resources import Key
from juneau.model import policy
from juneau.model.cluster import DEFAULT_VPC, ClusterView, Machine, RouteTable, Service, Vpc
from juneau.model.ids import DEFAULT_VPC_ID, Protocol
from juneau.model.index import Groups
from juneau.model.time_slices import paced
from juneau.node import affected
from juneau.node.features import flow_metrics
from juneau.node.features.backends import ports_in_steps
from juneau.node.features.base import Feature, FeatureContext, Kind
from juneau.node.features.causes.routes import longest
from juneau.node.features.lookup import Lookup
from juneau.node.features.node_port_dnat import NODE, Dnat
from juneau.node.features.routes import TABLES_BY_VPC
from juneau.node.linux import node_port_rules
from juneau.node.linux.host_network import Repair
from juneau.node.linux.nft_elements import Element
from juneau.packetplane import EndpointEntry, Nic, RouteEntry, RouteType, ServiceEntry, ServicePortEntry
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps import map_entries
from juneau.packetplane.maps.map_entries import MapEntry

BALANCER_PORTS: Final = 4_096
"""The most pairs of a load balancer's address and a port for one Service. One address is always served."""
Name: TypeAlias = tuple[str, str]
_NICS_BY_VPC: Final = Groups(Nic, lambda nic: nic.tenant.vpc_id)


@dataclass(frozen=True, slots=True)
class NodePortVpc:
    name: str


class Port(NamedTuple):
    port: int
    proto: Protocol
    node_port: int


@dataclass(frozen=True, slots=True)
class NodePortSpec:
    """The node ports and load balancers of a Service, whether its Vpc allows them or not."""

    namespace: str
    name: str
    ports: tuple[Port, ...]
    balancers: tuple[IPv4Address, ...]
    clients: tuple[str, ...]
    """`loadBalancerSourceRanges`, not parsed yet; none: all clients are allowed."""

    def served_balancers(self, own: Collection[IPv4Address]) -> list[IPv4Address]:
        """`own`: the node's addresses. They come first, because some controllers list those of all nodes."""
        most = max(1, BALANCER_PORTS // max(1, len(self.ports)))
        return sorted(self.balancers, key=lambda address: address not in own)[:most]

    def elements(self, own: Collection[IPv4Address]) -> Iterator[tuple[Element, bytes]]:
        balancers = self.served_balancers(own)
        for port, proto, number in self.ports:
            yield node_port_rules.node_port(proto, number)
            for address in balancers:
                yield node_port_rules.balancer(
                    address, (proto, port), number, is_restricted=bool(self.clients)
                )


class ExposedService(NamedTuple):
    exposure: NodePortSpec
    service: Service
    vpc: Vpc


class _Applied(NamedTuple):
    """What the nftables elements and the metrics of a Service depend on."""

    exposure: NodePortSpec
    vpc: str
    own: tuple[IPv4Address, ...]


def _open_vpc(vpc: res.Vpc, _: Objects, view: ClusterView) -> NodePortVpc | None:
    """In a lab, juneau also does the work of kube-proxy."""
    is_open = view.service_cidr is not None if vpc.name == DEFAULT_VPC else vpc.spec.node_ports
    return NodePortVpc(vpc.name) if is_open else None


def _exposure(service: res.Service, _: Objects, view: ClusterView) -> NodePortSpec | None:
    if not service.has_node_ports or (service.vpc == DEFAULT_VPC and view.service_cidr is None):
        return None
    carried = (each for each in service.spec.ports if each.node_port and policy.is_carried(each.protocol))
    ports = tuple(Port(each.port, Protocol[each.protocol], each.node_port) for each in carried)
    clients = tuple(service.spec.load_balancer_source_ranges)
    return NodePortSpec(service.namespace, service.name, ports, tuple(_balancers(service)), clients)


def _balancers(service: res.Service) -> Iterator[IPv4Address]:
    status = service.status.load_balancer
    for each in status.ingress if status and service.spec.type == "LoadBalancer" else ():
        with suppress(ValueError):  # only a name, or IPv6
            if each.ip_mode != "Proxy":
                yield IPv4Address(each.ip)


def _all_ports(vpc: Vpc) -> IPv4Address:
    """Return what stands in the maps for the ClusterIP of all node ports of a VPC. No Service has it."""
    return IPv4Address(vpc.vpc_id)


def _addresses_of(machine: Machine | None) -> tuple[IPv4Address, ...]:
    return machine.addresses if machine else ()


def node_ports_of(
    cluster: Lookup,
    exposure: NodePortSpec,
    service: Service,
    warn: Callable[[str, str], None] = lambda *_: None,
) -> Iterator[ServicePortEntry | None]:
    """As `ports_in_steps`. `internalTrafficPolicy` is not about node ports."""
    numbers: dict[tuple[int, int], int] = {(each.port, each.proto): each.node_port for each in exposure.ports}
    for port in ports_in_steps(cluster, replace(service, only_local=False), warn):
        number = numbers.get((port.port, port.proto)) if port else None
        yield port._replace(port=number) if port and number else None


def served(cluster: Lookup, name: Name) -> ExposedService | None:
    """A Service whose namespace may not use its Vpc is not in the view."""
    exposure, service = cluster.find(NodePortSpec, name), cluster.find(Service, name)
    vpc = cluster.vpc(service.vpc) if service and cluster.find(NodePortVpc, service.vpc) else None
    return ExposedService(exposure, service, vpc) if exposure and service and vpc else None


def _route(table_id: int, address: IPv4Address) -> Iterator[MapEntry]:
    route = RouteEntry(IPv4Network(address), RouteType.ENDPOINT)
    return map_entries.of_routes(abi.ROUTE_MAP, table_id, [route])


class PerServiceFeature(Feature[Name]):
    """The key is the namespace and the name of a Service with node ports."""

    triggers = (NodePortSpec,)
    is_preemptible = True

    def keys(self, view: ClusterView, item: NodePortSpec) -> Iterator[Name]:
        yield item.namespace, item.name

    def tenant(self, view: ClusterView, key: Name) -> str:
        return affected.tenant(view, view.services.get(key))

    def subject(self, view: ClusterView, key: Name) -> Key:
        return Key("Service", key[1], key[0])


class NodePorts(PerServiceFeature):
    """Ingress from the host network."""

    kinds = (Kind(res.Vpc, NodePortVpc, _open_vpc), Kind(res.Service, NodePortSpec, _exposure))

    def __init__(self, context: FeatureContext) -> None:
        super().__init__(context)
        self._applied: dict[Name, _Applied] = {}
        self._own: tuple[IPv4Address, ...] = ()
        self._dnat = Dnat(self.in_host_netns, self._admits) if self.in_host_netns else None
        labels = ("vpc", "namespace", "service", "node_port")
        self._traffic = flow_metrics.FlowMetrics(self.plane, "node_port", "a node port of a Vpc", labels)
        self.registry.metrics.collectors["node ports"] = self._traffic.families

    def entries(self, cluster: Lookup, key: Name) -> Iterator[MapEntry | None]:
        found = served(cluster, key)
        table = cluster.find(RouteTable, DEFAULT_VPC) if found else None
        if not found or not table or not cluster.find(Machine, cluster.view.node):
            return
        exposure, service, vpc = found
        warn = partial(cluster.warn, self.subject(cluster.view, key))
        for port in node_ports_of(cluster, exposure, service, warn):
            if port is None:
                yield None
                continue
            address = IPv4Address(abi.NODE_PORT_BASE + port.port)
            yield from map_entries.of_service(ServiceEntry(_all_ports(vpc), (port,)))
            yield from map_entries.of_endpoint(EndpointEntry(DEFAULT_VPC_ID, address, _all_ports(vpc)))
            yield from _route(table.table_id, address)
        if exposure.balancers:
            yield from _route(table.table_id, node_port_rules.RESTRICTED)

    async def after_write(self, view: ClusterView, keys: Collection[Name], *, is_all: bool) -> None:
        changed, narrowed = list[Element](), []
        own = _addresses_of(view.machines.get(view.node))
        if self._dnat and own != self._own:
            self._own = own
            changed += await self._dnat.put(NODE, map(node_port_rules.node_address, own))
        async for key in paced({*keys, *self._applied} if is_all else keys):
            found, old = served(Lookup(view), key), self._applied.get(key)
            new = _Applied(found.exposure, found.vpc.name, own) if found else None
            if new == old:
                continue
            self._note(view, key, new)
            if self._dnat:
                changed += await self._dnat.put(key, new.exposure.elements(own) if new else ())
            if old and new and old.exposure.clients != new.exposure.clients:
                narrowed.append(key)
        if self._dnat:
            await self._dnat.write(changed)
            for key in narrowed:
                await self._dnat.flush_owner(key)

    def _note(self, view: ClusterView, key: Name, new: _Applied | None) -> None:
        if new is None:
            del self._applied[key], self._traffic.endpoints[key]
            return
        self._applied[key] = new
        self._traffic.endpoints[key] = {
            (new.vpc, *key, str(number)): (DEFAULT_VPC_ID, IPv4Address(abi.NODE_PORT_BASE + number))
            for _, _, number in new.exposure.ports
        }
        if (count := len(new.exposure.served_balancers(new.own))) < len(new.exposure.balancers):
            text = f"only {count} of its {len(new.exposure.balancers)} load balancer addresses are served"
            limit = f"a Service can have {BALANCER_PORTS} pairs of address and port"
            self.events.warn(self.subject(view, key), "TooManyAddresses", f"{text}: {limit}")

    def _admits(self, node_port: int, client: bytes) -> bool:
        """As `is_in_source_range` in lb.h."""
        maps = self.plane.maps.opened
        service = maps[abi.BALANCER_MAP].get(abi.u32(node_port))
        return bool(
            service and maps[abi.SOURCE_RANGE_MAP].get(abi.SourceRangeKey(32, service, client).pack())
        )

    async def missing(self) -> list[Repair]:
        if self._dnat is None or await self._dnat.is_there():
            return []
        return [Repair(f"rules of the nftables table {node_port_rules.TABLE}", self._dnat.restore)]

    @property
    def is_idle(self) -> bool:
        return self._dnat is None or self._dnat.is_idle

    async def close(self) -> None:
        if self._dnat is not None:
            await self._dnat.close()


class InVpcNodePorts(Feature[tuple[str, str]]):
    """Pods of a VPC with node ports reach these at any node's address, and nothing else there.

    The key is the names of the Vpc and of the node. Routes are scarce, so only VPCs with Pods here get them.
    """

    triggers = (NodePortVpc, Machine, Nic)
    is_preemptible = True

    def keys(self, view: ClusterView, item: NodePortVpc | Machine | Nic) -> Iterable[tuple[str, str]]:
        if isinstance(item, Machine):
            return ((vpc, item.name) for vpc in view.all(NodePortVpc) if _has_pods_here(view, vpc))
        if isinstance(item, NodePortVpc):
            name, is_concerned = item.name, _has_pods_here(view, item.name)
        else:
            name = affected.tenant(view, item)
            is_first_or_last = len(view[_NICS_BY_VPC].get(item.tenant.vpc_id, ())) <= 1
            is_concerned = is_first_or_last and name in view.all(NodePortVpc)
        return [(name, node) for node in view.machines] if is_concerned else ()

    def tenant(self, view: ClusterView, key: tuple[str, str]) -> str:
        return key[0]

    async def all_keys(self, view: ClusterView) -> Iterable[tuple[str, str]]:
        return [key for machine in view.machines.values() for key in self.keys(view, machine)]

    def entries(self, cluster: Lookup, key: tuple[str, str]) -> Iterator[MapEntry | None]:
        """A Subnet or a route of the VPC that covers the address takes precedence."""
        name, node = key
        vpc = cluster.vpc(name) if cluster.find(NodePortVpc, name) else None
        for address in _addresses_of(cluster.find(Machine, node)):
            if vpc is None or not _has_pods_here(cluster.view, name) or cluster.subnet_at(name, address):
                continue
            at = abi.EndpointKey(vpc.vpc_id, address.packed).pack()
            yield MapEntry(abi.ENDPOINT_MAP, at, _all_ports(vpc).packed, rank=-1)
            for table in list(cluster.group(TABLES_BY_VPC, name)):
                yield from _route(table.table_id, address) if _is_free(table, address) else [None]


def _has_pods_here(view: ClusterView, name: str) -> bool:
    vpc = view.vpcs.get(name)
    return vpc is not None and name != DEFAULT_VPC and vpc.vpc_id in view[_NICS_BY_VPC]


def _is_free(table: RouteTable, address: IPv4Address) -> bool:
    """A default route is a blackhole while its gateway is missing."""
    route = longest(table.routes, address)
    return route is None or route.via == "natGateway" or (route.via, route.dst.prefixlen) == ("blackhole", 0)
