"""Explains why a NATGateway with `allowedDomains`, or the resolver, denies a destination."""

from __future__ import annotations

from juneau.control.api.resources import Key
from juneau.model.cluster import ClusterView, Subnet
from juneau.model.domain_patterns import patterns_matching
from juneau.model.name_grants import GatewayNames, gateway_port
from juneau.model.virtual_service_settings import InvalidSettings
from juneau.node.features.causes import Cause
from juneau.node.features.causes.traced_packet import TracedPacket
from juneau.packetplane.bpf.abi import PlaneCounter
from juneau.services.built_in.dns import names
from juneau.services.built_in.dns.outside_names import OutsideNames, why_denied
from juneau.services.built_in.dns.settings import DnsSettings
from juneau.services.per_subnet_settings import SettingsReader


def of_name(view: ClusterView, subnet: Subnet, name: str, port: int) -> Cause | None:
    """Return why Pods of a Subnet cannot reach an outside name, whatever its address is. `port` is 0 for a
    ping.

    There is a cause if the Subnet may not resolve the name, or if it has routes to NATGateways and the
    `allowedDomains` of each deny the name and port. Otherwise return None.
    """
    settings = _dns_settings(view, subnet)
    of_gateways = _denied_by_gateways(view, subnet, name, port)
    if OutsideNames(view, subnet, settings).allows(names.encode(name)):
        return of_gateways
    cause, advice = why_denied(subnet, settings)
    if settings.has_allowlist:
        return Cause(f"{name} gets NXDOMAIN, because {cause}", advice)
    if of_gateways and port:
        return of_gateways._replace(text=f"{of_gateways.text}, so the name gets NXDOMAIN")
    # The name may as well be a misspelt one of the cluster.
    return Cause(f"no Service, VpcEndpoint or DNSZone has the name {name}, and {cause}", advice)


def _denied_by_gateways(view: ClusterView, subnet: Subnet, name: str, port: int) -> Cause | None:
    table = view.route_tables.get(subnet.route_table)
    if table is None:
        return None

    # The name's address is unknown, so any of the gateways may get the packet.
    routes = [each for each in table.routes if each.via == "natGateway"]
    widest_first = sorted(routes, key=lambda route: route.dst.prefixlen)
    gateways = (view.all(GatewayNames).get(route.target) for route in widest_first)
    causes = [_not_listed(each, name, port) if each else None for each in gateways]
    if not causes or not all(causes):
        return None
    return causes[0]  # the widest route is the likeliest


def of_address(packet: TracedPacket, gateway: GatewayNames, name: str) -> Cause:
    """Return why a gateway with `allowedDomains` drops the packet.

    `name` is what the VPC has last resolved to the destination on this node, or "" if there is no such name.
    """
    view = packet.view
    address = packet.probe.dst
    port = packet.probe.port
    key = Key("NATGateway", gateway.name)
    if port and not name:
        text = f"{key} allows only spec.allowedDomains, and no nameserver of node {view.node} has given out"
        advice = "connect by a listed name, through the Subnet's DNS; the addresses of a DNSZone do not count"
        return Cause(f"{text} {address} for one", advice)
    if packet.predicted.counter is PlaneCounter.DROP_GATEWAY_EXPIRED:
        text = f"the DNS answer that opened {address} for {name} has expired"
        return Cause(text, "the client must resolve the name again: shorten its DNS cache")
    found = _not_listed(gateway, name, port)
    if found:
        return found
    text = f"{key} allows {name}, but no DNS answer has opened {address} lately"
    settings = _dns_settings(view, packet.subnet)
    if settings.upstreams or settings.forward:
        advice = "only the node's nameservers count: check upstreams and forward in spec.virtualServices.dns"
        return Cause(text, advice)
    return Cause(text, "the client must resolve the name again")


def _not_listed(gateway: GatewayNames, name: str, port: int) -> Cause | None:
    key = Key("NATGateway", gateway.name)
    matching = set(patterns_matching(name))
    if not port:
        return Cause(f"{key} has spec.allowedDomains, so it carries no ping", "trace a TCP or UDP port")
    ports = [gateway_port(rule.rule_id) for rule in gateway.rules if matching.intersection(rule.patterns)]
    if port in ports:
        return None
    listed = ", ".join(map(str, sorted(ports)))
    text = f"{key} allows {name} only at port {listed}" if ports else f"{key} does not allow {name}"
    return Cause(text, f"add {name}:{port} to its spec.allowedDomains")


def _dns_settings(view: ClusterView, subnet: Subnet) -> DnsSettings:
    try:
        found = SettingsReader("dns", DnsSettings, lambda: view).of(view.tenant(subnet))
    except InvalidSettings:  # the Subnet's conditions report that
        return DnsSettings()
    assert isinstance(found, DnsSettings)
    return found
