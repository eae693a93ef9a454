"""Which listeners a service should have in which Subnets, and the steps that lead there."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from ipaddress import IPv4Address
from types import MappingProxyType
from typing import NamedTuple, TypeAlias

from juneau.model.addressing import service_mac_at
from juneau.model.cluster import ClusterView, Subnet
from juneau.model.ids import Protocol, ServiceSpec, Vip, VirtualAddr
from juneau.services.framework import Listener, VirtualService
from juneau.worker import members


class ListenerId(NamedTuple):
    """Identifies one listener of one service in one Subnet."""

    service: str
    subnet: str
    proto: Protocol
    port: int
    is_link_local: bool = False
    """Whether the listener is at the service's link-local address, and not at its address in the Subnet."""


class StartBinding(NamedTuple):
    name: ListenerId
    spec: ServiceSpec


class StopBinding(NamedTuple):
    name: ListenerId


Plan: TypeAlias = list[StopBinding | StartBinding]


def reconcile(desired: Mapping[ListenerId, ServiceSpec], running: Mapping[ListenerId, ServiceSpec]) -> Plan:
    """Return the bindings to stop and to start so that `running` becomes `desired`, stops first. A listener
    whose spec has changed gets both. This has no side effects.
    """
    stale = [name for name, spec in running.items() if spec != desired.get(name)]
    missing = [name for name, spec in desired.items() if spec != running.get(name)]

    stops = [StopBinding(name) for name in sorted(stale)]
    starts = [StartBinding(name, desired[name]) for name in sorted(missing)]
    return [*stops, *starts]


class DesiredBindings(NamedTuple):
    """The listeners that one service should have bound, each with its address (`specs`), and those that
    cannot be bound, each with the reason (`refused`).
    """

    specs: Mapping[ListenerId, ServiceSpec]
    refused: Mapping[ListenerId, str]
    vpcs: Mapping[str, str]
    """The VPC name of each Subnet where the service has an address, by Subnet name."""
    addresses: Mapping[str, tuple[Vip, ...]] = MappingProxyType({})
    """The service's addresses in each of these Subnets, and in those whose settings are invalid."""


def desired_bindings(
    service: VirtualService,
    view: ClusterView,
    subnets: Iterable[Subnet] | None = None,
    *,
    is_enabled: Callable[[Subnet], bool] = lambda subnet: True,
    listeners: Callable[[str], Collection[Listener]] | None = None,
    link_local: IPv4Address | None = None,
) -> DesiredBindings:
    """Return the bindings that a service should have in `subnets`, or in all Subnets if that is None. This
    has no side effects.

    `listeners` gets a VPC's name, and returns the service's listeners there; by default they are
    `service.listeners()`. With `link_local`, each listener is also bound at that address. A Subnet is left
    out if the service does not apply to it, or `is_enabled` returns False. Its bindings are refused if
    `is_enabled` raises ValueError, or the service has no usable address there.
    """
    specs: dict[ListenerId, ServiceSpec] = {}
    refused: dict[ListenerId, str] = {}
    vpcs: dict[str, str] = {}
    addresses: dict[str, tuple[Vip, ...]] = {}
    declared = service.listeners() if listeners is None else ()
    if subnets is None:
        subnets = view.subnets.values()

    for subnet in subnets:
        # Skip VPCs that no Pod of this node can reach, and Subnets that the service does not want.
        vpc = view.vpcs.get(subnet.vpc)
        if vpc is None or not view.uses(vpc.name) or not service.applies_to(subnet, vpc):
            continue

        vpc_listeners = declared if listeners is None else listeners(vpc.name)
        listener_ids = [
            ListenerId(service.name, subnet.name, listener.proto, listener.port) for listener in vpc_listeners
        ]
        try:
            if not is_enabled(subnet):
                continue
            ip = _address(service, subnet, view)
        except ValueError as error:
            # A service that has opened no port yet must show the error too.
            for name in listener_ids or [without_port(service.name, subnet.name)]:
                refused[name] = str(error)
            reserved = subnet.address_of(service.name)
            if reserved and (subnet.vpc, reserved) not in view.pods_by_vpc_ip:
                addresses[subnet.name] = _vips(view, subnet, reserved, link_local)  # to refuse its clients
            continue

        # Record the service's addresses in this Subnet, even if it has no listener yet.
        vpcs[subnet.name] = vpc.name
        addresses[subnet.name] = _vips(view, subnet, ip, link_local)
        tenant, mac = view.tenant(subnet), service_mac_at(subnet, ip)

        # Bind each listener at the address in the Subnet, and again at the link-local one.
        for name in listener_ids:
            addr = VirtualAddr(ip, name.port, name.proto)
            specs[name] = ServiceSpec(members.id_of(service), tenant, addr, mac)
            if link_local is None:
                continue

            link_local_name = name._replace(is_link_local=True)
            if link_local in subnet.cidr:
                refused[link_local_name] = (
                    f"the link-local address {link_local} is inside subnet {subnet.name}"
                )
            else:
                specs[link_local_name] = specs[name]._replace(addr=addr._replace(ip=link_local))
    return DesiredBindings(specs, refused, vpcs, addresses)


def without_port(service: str, subnet: str) -> ListenerId:
    """Return a placeholder id, with TCP port 0, for a service's error that concerns no particular port."""
    return ListenerId(service, subnet, Protocol.TCP, 0)


def _vips(
    view: ClusterView, subnet: Subnet, ip: IPv4Address, link_local: IPv4Address | None
) -> tuple[Vip, ...]:
    further = () if link_local is None or link_local in subnet.cidr else (link_local,)
    return tuple(Vip(view.tenant(subnet), each, service_mac_at(subnet, ip)) for each in (ip, *further))


def _address(service: VirtualService, subnet: Subnet, view: ClusterView) -> IPv4Address:
    """Return the service's address in `subnet`. Raises ValueError if it has none, or a Pod has it too."""
    ip = members.address_of(service, subnet)
    if ip is None:
        raise ValueError(f"subnet {subnet.name} ({subnet.cidr}) has no address for this service")
    pod = view.pods_by_vpc_ip.get((subnet.vpc, ip))
    if pod:
        raise ValueError(f"{ip} is taken by pod {pod.namespace}/{pod.name}")
    return ip
