"""The proxy's egress policy: the hosts and addresses that it may connect to. All checks raise Failure.

Its sockets are in the cluster network. There, 10.0.0.5 is not the Pod with that address in the client's VPC.
"""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network
from typing import Final

from juneau.model import egress_destinations
from juneau.model.cluster import ClusterView
from juneau.model.domain_patterns import WEB_PORTS
from juneau.model.egress_destinations import AddressOwner
from juneau.services.built_in.proxy.errors import Failure, Reason
from juneau.services.built_in.proxy.settings import Host, ProxySettings, Rule

_REASONS: Final = {
    AddressOwner.SPECIAL: Reason.SPECIAL,
    AddressOwner.API: Reason.API,
    AddressOwner.NODE: Reason.NODE,
}
_SETTING: Final = "spec.virtualServices.proxy"


def check_host(settings: ProxySettings, host: Host, port: int) -> None:
    """Raise Failure unless the settings allow this host and port.

    Call it before a name is resolved, because a DNS query can exfiltrate data from the VPC too.
    """
    if _is_denied(settings, host, port):
        raise Failure(Reason.NOT_ALLOWED, f"forbidden by {_SETTING}.deny")
    if not any(_opens(rule, port) for rule in settings.allow.covering(host)):
        hint = f"add it to {_SETTING}.allow; if it is inside the VPC, add it to no_proxy"
        raise Failure(Reason.NOT_ALLOWED, f"not allowed ({hint})")


def check_address(settings: ProxySettings, view: ClusterView, address: IPv4Address, port: int) -> None:
    """Raise Failure if the proxy must not connect to this address of an allowed host: if it is
    special-purpose, belongs to the cluster or a VPC, is in `deny`, or is private and not itself in `allow`.
    Every address fails until the node has synced the cluster's addresses.
    """
    if not egress_destinations.is_known(view):
        raise Failure(Reason.NOT_READY, "the node has not synced the cluster's addresses (try again)")
    listed = (
        rule.hosts
        for rule in settings.allow.covering(address)
        if isinstance(rule.hosts, IPv4Network) and _opens(rule, port)
    )
    blocked = egress_destinations.why_blocked(address, listed, view)
    if isinstance(blocked, AddressOwner):
        raise forbidden(_REASONS.get(blocked, Reason.TENANT), address)
    if address in view.service_by_ip or address in view.vpc_addresses:
        # Such a request comes from a Pod that lacks `no_proxy`, and does not mean an external host.
        raise forbidden(Reason.TENANT, address)
    if _is_denied(settings, address, port):
        raise forbidden(Reason.NOT_ALLOWED, address)
    if blocked:
        raise forbidden(Reason.PRIVATE, address)


def forbidden(reason: Reason, address: IPv4Address) -> Failure:
    """Return the failure for a forbidden address.

    Its text does not reveal the address's owner to the client.
    """
    hint = f"the proxy never connects into the cluster; other private addresses must be in {_SETTING}.allow"
    return Failure(reason, f"the address {address} is forbidden ({hint})")


def _opens(rule: Rule, port: int) -> bool:
    return port == rule.port if rule.port else port in WEB_PORTS


def _is_denied(settings: ProxySettings, host: Host, port: int) -> bool:
    return any(rule.port in (None, port) for rule in settings.deny.covering(host))
