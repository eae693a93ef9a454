"""A small cluster with VpcEndpoints."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network
from typing import Any

from juneau.model.cluster import (
    ClusterView,
    EndpointSlice,
    Item,
    NatSource,
    Pod,
    RouteTable,
    Service,
    ServicePort,
    SliceAddress,
    SlicePort,
    Subnet,
    Vpc,
    VpcEndpoint,
)
from juneau.model.ids import Mac, Protocol

GATEWAY = Mac("02:00:00:00:00:01")
NODE = "here"


def ip(text: str) -> IPv4Address:
    return IPv4Address(text)


def subnet(name: str, vpc: str, vni: int, cidr: str) -> Subnet:
    network = IPv4Network(cidr)
    return Subnet(name, vpc, vni, network, network[1], GATEWAY, None, route_table=vpc)


def pod(name: str, subnet: Subnet, address: str, namespace: str = "default") -> Pod:
    return Pod(namespace, name, subnet.vpc, subnet.name, ip(address), Mac(b"\x02\x00" + ip(address).packed))


def backends(of: str, *addresses: SliceAddress, name: str = "", port: int = 8080) -> EndpointSlice:
    return EndpointSlice("default", name or f"{of}-1", of, (SlicePort("", port, Protocol.TCP),), addresses)


def of_pod(pod: Pod, **fields: Any) -> SliceAddress:
    return SliceAddress(pod.ip, (pod.namespace, pod.name), **{"node": NODE} | fields)


def service(name: str, cluster_ip: str, vpc: str = "default", **fields: Any) -> Service:
    ports = (ServicePort("", 80, Protocol.TCP, 8080),)
    return Service("default", name, vpc, ip(cluster_ip), **{"ports": ports} | fields)


def endpoint(name: str, vpc: str, address: str, to: str, *, accepted: bool = True) -> VpcEndpoint:
    return VpcEndpoint(name, vpc, ip(address), ("default", to), accepted)


VPCS = (
    Vpc("default", 1, nat_source_subnet="default"),
    Vpc("shop", 5, nat_source_subnet="shop"),
    Vpc("guest", 6),
)
DEFAULT = subnet("default", "default", 1, "10.244.0.0/16")
SHOP = subnet("shop", "shop", 50, "10.80.0.0/24")
SHOP_DB = subnet("shop-db", "shop", 51, "10.80.1.0/24")
GUEST = subnet("guest", "guest", 60, "10.80.0.0/24")
"""Has the addresses of Subnet `shop`."""
TABLES = tuple(RouteTable(vpc.name, vpc.name, 100 + vpc.vpc_id) for vpc in VPCS)
SHOP_SOURCE = NatSource("here.shop", "shop", ip("10.80.0.250"))
NETWORK: tuple[Item, ...] = (*VPCS, DEFAULT, SHOP, SHOP_DB, GUEST, *TABLES, SHOP_SOURCE)


def view_of(*items: Item, network: tuple[Item, ...] = NETWORK, only_used: bool = False) -> ClusterView:
    view = ClusterView(node=NODE, only_used=only_used)
    for item in (*network, *items):
        view.put(item)
    return view
