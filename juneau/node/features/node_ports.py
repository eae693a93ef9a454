"""Node ports and load balancers for the Services of Vpcs that allow them. See decision 0034.

For the packet plane, all node ports of a VPC are the ports of one Service. Two kinds of endpoints forward to
it: for the host network, the addresses of `linux/node_port_rules.py`; for Pods of the VPC, those of
`node_port_hairpin_routes.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from typing import ClassVar, Final, NamedTuple, TypeAlias

from juneau.base.time_slices import paced
from juneau.control.api import resources as res
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Key
from juneau.model import policy
from juneau.model.cluster import DEFAULT_VPC, ClusterView, Machine, RouteTable, Service, Vpc
from juneau.model.ids import DEFAULT_VPC_ID, Protocol
from juneau.model.index import Named
from juneau.node import charged
from juneau.node.features import cluster_ips, nat_flow_metrics
from juneau.node.features.backends import ports_in_steps
from juneau.node.features.base import Feature, FeatureContext, Kind
from juneau.node.features.cluster_ips import ClusterIpElements, ClusterIpRequest, Translation
from juneau.node.features.node_port_dnat import NODE, Dnat
from juneau.node.features.routed_subnets import ClusterPorts
from juneau.node.features.tracked_lookup import Lookup
from juneau.node.networking import node_port_rules
from juneau.node.networking.nft_elements import Element
from juneau.packetplane import EndpointEntry, RouteEntry, RouteType, ServiceEntry, ServicePortEntry
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps import map_entries
from juneau.packetplane.maps.map_entries import MapEntry

BALANCER_PORTS: Final = 4_096
"""The most pairs of a load balancer's address and a port for one Service. Further addresses are not served,
but the first always is, even if the Service has more ports than this.
"""
Name: TypeAlias = tuple[str, str]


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
    """The Service's `loadBalancerSourceRanges`, not parsed yet. If there are none, all clients are allowed.
    """
    vpc: str = DEFAULT_VPC
    is_local: bool = False
    """Whether the Service has `externalTrafficPolicy: Local`."""
    health_check_port: int = 0
    cluster_ip: IPv4Address | None = None
    """The ClusterIP, or None in Vpc `default`, where the cluster network reaches that anyway."""

    def served_balancers(self, own: Collection[IPv4Address]) -> list[IPv4Address]:
        """Return as many of the load balancer addresses as fit into BALANCER_PORTS pairs of address and port,
        but at least one if there is any.

        Those that are among the node's `own` addresses come first, because some controllers list those of all
        nodes.
        """
        most = max(1, BALANCER_PORTS // max(1, len(self.ports)))
        return sorted(self.balancers, key=lambda address: address not in own)[:most]

    def elements(self, own: Collection[IPv4Address]) -> Iterator[tuple[Element, bytes]]:
        balancers = self.served_balancers(own)
        if self.cluster_ip is not None and any(address in own for address in balancers):
            # Such a load balancer may be a Pod with a hostPort, as k3s' ServiceLB is. It gets the packets
            # before our rules do, and forwards them to the ClusterIP.
            balancers.append(self.cluster_ip)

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
    is_local: bool = False
    """Whether the Service has `externalTrafficPolicy: Local`, so that clients keep their addresses. A lab
    ignores that field in Vpc `default`.
    """


class _Applied(NamedTuple):
    """The inputs from which a Service's nftables elements and metrics were last built. They are built again
    only if these change.
    """

    exposure: NodePortSpec
    vpc: str
    own: tuple[IPv4Address, ...]


def _open_vpc(vpc: res.Vpc, _: Objects, view: ClusterView) -> NodePortVpc | None:
    """Return the view's object for a Vpc that allows node ports, or None for any other.

    Vpc `default` allows them in a lab, where juneau also does the work of kube-proxy, and nowhere else.
    """
    is_open = view.service_cidr is not None if vpc.name == DEFAULT_VPC else vpc.spec.node_ports
    return NodePortVpc(vpc.name) if is_open else None


def _exposure(service: res.Service, _: Objects, view: ClusterView) -> NodePortSpec | None:
    if not service.has_node_ports or (service.vpc == DEFAULT_VPC and view.service_cidr is None):
        return None
    carried = (each for each in service.spec.ports if each.node_port and policy.is_carried(each.protocol))
    ports = tuple(Port(each.port, Protocol[each.protocol], each.node_port) for each in carried)
    clients = tuple(service.spec.load_balancer_source_ranges)
    has_private_ip = service.has_cluster_ip and service.vpc != DEFAULT_VPC
    return NodePortSpec(
        service.namespace,
        service.name,
        ports,
        service.balancer_ips,
        clients,
        vpc=service.vpc,
        is_local=service.has_local_ingress,
        health_check_port=service.spec.health_check_node_port if service.needs_health_check else 0,
        cluster_ip=IPv4Address(service.spec.cluster_ip) if has_private_ip else None,
    )


def all_ports(vpc: Vpc) -> IPv4Address:
    """Return the synthetic ClusterIP under which the maps hold a VPC's node ports. It is the VPC's id as an
    address, such as 0.0.0.7, so no Service has it.
    """
    return IPv4Address(vpc.vpc_id)


def addresses_of(machine: Machine | None) -> tuple[IPv4Address, ...]:
    return machine.addresses if machine else ()


def node_ports_of(
    cluster: Lookup,
    exposure: NodePortSpec,
    service: Service,
    warn: Callable[[str, str], None] = lambda *_: None,
    *,
    is_local: bool = False,
) -> Iterator[ServicePortEntry | None]:
    """Yield a Service's node ports with their backends, and None wherever the caller may pause.

    `is_local` selects only this node's backends. `internalTrafficPolicy` does not apply to node ports.
    """
    numbers: dict[tuple[int, int], int] = {(each.port, each.proto): each.node_port for each in exposure.ports}
    for port in ports_in_steps(cluster, replace(service, only_local=is_local), warn):
        number = numbers.get((port.port, port.proto)) if port else None
        if port and is_local:  # established flows are checked against the list of all backends
            port = port._replace(backends=tuple(each for each in port.backends if each.ready))
        yield port._replace(port=number) if port and number else None


def served(cluster: Lookup, name: Name) -> ExposedService | None:
    """Return a Service whose node ports are served, or None if it has none or its Vpc does not allow them.

    A Service whose namespace may not use its Vpc is not in the view, so it also gives None.
    """
    exposure = cluster.find(NodePortSpec, name)
    service = cluster.find(Service, name)
    allowed = cluster.find(NodePortVpc, service.vpc) if service else None
    vpc = cluster.vpc(allowed.name) if allowed else None
    if not (exposure and service and allowed and vpc):
        return None
    return ExposedService(exposure, service, vpc, exposure.is_local and vpc.name != DEFAULT_VPC)


def endpoint_route(table_id: int, address: IPv4Address) -> Iterator[MapEntry]:
    route = RouteEntry(IPv4Network(address), RouteType.ENDPOINT)
    return map_entries.of_routes(abi.ROUTE_MAP, table_id, [route])


class PerServiceFeature(Feature[Name]):
    """The base of features whose key is the namespace and the name of a Service with node ports."""

    triggers: ClassVar[tuple[type[Named], ...]] = (NodePortSpec,)
    is_preemptible = True

    def keys(self, view: ClusterView, item: NodePortSpec) -> Iterator[Name]:
        yield item.namespace, item.name

    def tenant(self, view: ClusterView, key: Name) -> str:
        return charged.tenant(view, view.services.get(key))

    def subject(self, view: ClusterView, key: Name) -> Key:
        return Key("Service", key[1], key[0])


class NodePorts(PerServiceFeature):
    """Forwards connections from the host network to the node ports and load balancers of Services in Vpcs.

    It owns the DNAT table, so it also writes the elements of `cluster_ips.py`.
    """

    kinds = (
        Kind(res.Vpc, NodePortVpc, _open_vpc),
        Kind(res.Service, NodePortSpec, _exposure),
        cluster_ips.KIND,
    )
    triggers = (NodePortSpec, ClusterIpRequest, ClusterPorts, Service)

    def __init__(self, context: FeatureContext) -> None:
        super().__init__(context)
        self._applied: dict[Name, _Applied] = {}
        self._own: tuple[IPv4Address, ...] = ()
        self._dnat = Dnat(self.in_host_netns, self._admits, self.keeper) if self.in_host_netns else None
        self._cluster_ips = ClusterIpElements(self._dnat) if self._dnat else None
        labels = ("vpc", "namespace", "service", "node_port")
        self._traffic = nat_flow_metrics.FlowMetrics(self.plane, "node_port", "a node port of a Vpc", labels)
        self.collectors["node ports"] = self._traffic.families

    def keys(
        self, view: ClusterView, item: NodePortSpec | ClusterIpRequest | ClusterPorts | Service
    ) -> Iterator[Name]:
        if isinstance(item, NodePortSpec):
            yield from super().keys(view, item)
        else:
            yield from cluster_ips.affected_by(view, item)

    def entries(self, cluster: Lookup, key: Name) -> Iterator[MapEntry | None]:
        # A ClusterIP needs no map entries, but only elements of nftables, which `after_write` writes.
        translations = []
        for translation in cluster_ips.translations(cluster, key):
            if translation:
                translations.append(translation)
            yield None
        cluster.summary = translations

        found = served(cluster, key)
        table = cluster.find(RouteTable, DEFAULT_VPC) if found else None
        if not found or not table or not cluster.find(Machine, cluster.view.node):
            return
        exposure, service, vpc, is_local = found
        warn = partial(cluster.warn, self.subject(cluster.view, key))
        for port in node_ports_of(cluster, exposure, service, warn):
            if port is None:
                yield None
                continue
            address = IPv4Address(abi.NODE_PORT_BASE + port.port)
            yield from map_entries.of_service(ServiceEntry(all_ports(vpc), (port,)))
            yield from map_entries.of_endpoint(EndpointEntry(DEFAULT_VPC_ID, address, all_ports(vpc)))
            yield from endpoint_route(table.table_id, address)
        if is_local:
            for port in node_ports_of(cluster, exposure, service, is_local=True):
                local = ServiceEntry(all_ports(vpc), (port,) if port else ())
                yield from map_entries.of_service(local, is_local=True)
                yield None
        if exposure.balancers:
            yield from endpoint_route(table.table_id, node_port_rules.RESTRICTED)

    def record(self, key: Name, summary: list[Translation]) -> None:
        if self._cluster_ips:
            self._cluster_ips.record(key, summary)

    async def after_write(self, view: ClusterView, keys: Collection[Name], *, is_all: bool) -> None:
        """Bring the DNAT table and the metrics up to date for the Services in `keys`, whose map entries were
        just written. `is_all` means that `keys` has all Services that exist.
        """
        # Node ports are served at the node's own addresses, so the table has an element for each address.
        changed_elements = list[Element]()
        own = addresses_of(view.machines.get(view.node))
        if self._dnat and own != self._own:
            self._own = own
            changed_elements += await self._dnat.put(NODE, map(node_port_rules.node_address, own))

        # After a resync, a Service that is applied but not among `keys` was deleted, and must be removed.
        to_compare = {*keys, *self._applied} if is_all else keys
        with_other_clients = []
        async for key in paced(to_compare):
            found = served(Lookup(view), key)
            old = self._applied.get(key)
            new = _Applied(found.exposure, found.vpc.name, own) if found else None
            if new == old:
                continue

            self._record_applied(view, key, new)
            if self._dnat:
                changed_elements += await self._dnat.put(key, new.exposure.elements(own) if new else ())
            if old and new and old.exposure.clients != new.exposure.clients:
                with_other_clients.append(key)

        if self._cluster_ips:
            changed_elements += await self._cluster_ips.put(view, keys, is_all=is_all)

        # `put` has only noted the elements, so that the kernel gets them together.
        if self._dnat:
            await self._dnat.write(changed_elements)
            # conntrack would keep the connections of clients that the new source ranges no longer allow.
            for key in with_other_clients:
                await self._dnat.flush_owner(key)

    def _record_applied(self, view: ClusterView, key: Name, new: _Applied | None) -> None:
        """Remember what is served of a Service, or None for nothing, and give its ports their metrics. Warn
        if some of its load balancer addresses are left out.
        """
        if new is None:
            del self._applied[key], self._traffic.endpoints[key]
            return
        self._applied[key] = new
        self._traffic.endpoints[key] = {
            (new.vpc, *key, str(number)): (DEFAULT_VPC_ID, IPv4Address(abi.NODE_PORT_BASE + number))
            for _, _, number in new.exposure.ports
        }
        count = len(new.exposure.served_balancers(new.own))
        if count < len(new.exposure.balancers):
            text = f"only {count} of its {len(new.exposure.balancers)} load balancer addresses are served"
            limit = f"a Service can have {BALANCER_PORTS} pairs of address and port"
            self.events.warn(self.subject(view, key), "TooManyAddresses", f"{text}: {limit}")

    def _admits(self, node_port: int, client: bytes) -> bool:
        """Return whether the BPF maps' source ranges for the load balancer with this node port allow
        `client`, a packed IPv4 address. It is False if the port has no load balancer. See
        `is_in_source_range` in lb.h.
        """
        maps = self.plane.maps.opened
        service = maps[abi.BALANCER_MAP].get(abi.u32(node_port))
        return bool(
            service and maps[abi.SOURCE_RANGE_MAP].get(abi.SourceRangeKey(32, service, client).pack())
        )

    @property
    def is_idle(self) -> bool:
        return self._dnat is None or self._dnat.is_idle

    async def close(self) -> None:
        if self._dnat is not None:
            await self._dnat.close()
