"""Which names outside the cluster the Pods of a Subnet may resolve.

A forwarded query carries its name to the nameservers of that name's domain, so it is a way to send data out.
A Subnet with an allowlist resolves the names on it. Any other Subnet resolves only the names that its egress
allows.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from typing import Final

from juneau.model.cluster import DEFAULT_VPC, ClusterView, Subnet
from juneau.model.domain_patterns import parse_with_ports, patterns_matching
from juneau.model.index import Groups
from juneau.model.name_grants import GatewayNames, OpenGateway
from juneau.services.built_in.dns import names
from juneau.services.built_in.dns.settings import DnsSettings

_GATEWAYS_BY_VPC: Final = Groups(GatewayNames, lambda gateway: gateway.vpc)
_EVERY_PORT: Final = 0


class OutsideNames:
    """The outside names that one Subnet may resolve, as of the time at which this object was created."""

    def __init__(self, view: ClusterView, subnet: Subnet, settings: DnsSettings) -> None:
        """`settings` are the Subnet's DNS settings, merged with those of its VPC."""
        self.settings = settings
        self._patterns: set[str] = set()
        self._proxy_allow: dict[str, set[int]] = {}
        self._proxy_deny: dict[str, set[int]] = {}
        if settings.has_allowlist:
            self._add_allowlist(view, subnet)
        elif subnet.vpc == DEFAULT_VPC or settings.upstreams is not None:
            # Ordinary Pods have the egress of their node. With `upstreams`, the operator has chosen where
            # queries go; if that list is empty, they go nowhere.
            self._patterns.add("*")
        else:
            self._add_routes(view, subnet)
            self._add_proxy(view, subnet)
        self.allows_all = "*" in self._patterns
        """Whether no name is denied."""

    def allows(self, name: bytes) -> bool:
        """Return whether a query for this name, in wire form and lower case, may be forwarded."""
        if self.allows_all:
            return True
        matching = patterns_matching(names.dotted(name))
        if not self._patterns.isdisjoint(matching):
            return True
        if self.settings.has_allowlist:
            return False
        return self.settings.rule_for(name) is not None or self._proxy_connects_to(matching)

    def _proxy_connects_to(self, matching: list[str]) -> bool:
        allowed = {port for each in matching for port in self._proxy_allow.get(each, ())}
        denied = {port for each in matching for port in self._proxy_deny.get(each, ())}
        return _EVERY_PORT not in denied and not allowed <= denied

    def _add_allowlist(self, view: ClusterView, subnet: Subnet) -> None:
        self._patterns.update(self.settings.allow or ())
        if self.settings.allow_from_gateways:
            for gateway in view[_GATEWAYS_BY_VPC].get(subnet.vpc, {}).values():
                self._add_gateway(gateway)

    def _add_routes(self, view: ClusterView, subnet: Subnet) -> None:
        """Add what the active routes of the Subnet allow. Peerings and TransitGateways add nothing, because a
        VPC cannot use the egress of another.
        """
        table = view.route_tables.get(subnet.route_table)
        if table is None or table.vpc != subnet.vpc:
            return
        if any(route.via == "router" for route in table.routes):  # juneau cannot know what a router allows
            self._patterns.add("*")
        for name in {route.target for route in table.routes if route.via == "natGateway"}:
            # The route may outlast its gateway for a moment, and another VPC may have taken the name.
            gateway = view.all(GatewayNames).get(name) or view.all(OpenGateway).get(name)
            if gateway is not None and gateway.vpc == subnet.vpc:
                self._add_gateway(gateway)

    def _add_gateway(self, gateway: GatewayNames | OpenGateway) -> None:
        if isinstance(gateway, OpenGateway):
            self._patterns.add("*")
        else:
            self._patterns.update(*(rule.patterns for rule in gateway.rules))

    def _add_proxy(self, view: ClusterView, subnet: Subnet) -> None:
        proxy = {**view.vpcs[subnet.vpc].settings.get("proxy", {}), **subnet.settings.get("proxy", {})}
        if proxy.get("enabled") is True:
            self._proxy_allow = _ports_by_pattern(proxy.get("allow"), is_deny=False)
            self._proxy_deny = _ports_by_pattern(proxy.get("deny"), is_deny=True)


def _ports_by_pattern(entries: object, *, is_deny: bool) -> dict[str, set[int]]:
    """Return the ports of each domain pattern in the HTTP proxy's list `allow` or `deny`."""
    found: defaultdict[str, set[int]] = defaultdict(set)
    for text in map(str, entries if isinstance(entries, list | tuple) else ()):
        with suppress(ValueError):  # an address or a CIDR, which allows and denies no name
            pattern, ports = parse_with_ports(text)
            found[pattern].update((_EVERY_PORT,) if is_deny and ":" not in text else ports)
    return found


def why_denied(subnet: Subnet, settings: DnsSettings) -> tuple[str, str]:
    """Return why the Subnet may not resolve a name that `OutsideNames` denies, and what would allow it."""
    if not settings.has_allowlist:
        return (
            f"no NATGateway or HTTP proxy of Subnet {subnet.name} allows it",
            "give the Subnet egress to it, or list it in spec.virtualServices.dns.allow",
        )
    # A Subnet's list replaces that of its Vpc.
    owner = f"Subnet {subnet.name}" if "allow" in subnet.settings.get("dns", {}) else f"Vpc {subnet.vpc}"
    cause = f"the DNS allowlist of {owner} does not have it"
    if settings.allow_from_gateways:
        return cause, "add it to spec.allowedDomains of its NATGateway"
    return cause, "add it to spec.virtualServices.dns.allow"
