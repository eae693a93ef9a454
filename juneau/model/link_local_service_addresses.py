"""Link-local addresses that an operator gives to services, and those that it lets their workers reach."""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import AddressValueError, IPv4Address, IPv4Network
from typing import Final

from juneau.model.addressing import METADATA

HOST_LINK: Final = IPv4Network("169.254.77.0/24")
"""juneau's own addresses, on the link between each node's kernel and BPF."""


def parse_addresses(given: Mapping[str, str]) -> dict[str, IPv4Address]:
    """Parse the address of each service in `given`, whose keys are the services' names. Raise ValueError if
    one is not a link-local IPv4 address, is in `HOST_LINK`, or is given to two services.
    """
    owners: dict[IPv4Address, str] = {}
    for service, text in given.items():
        try:
            ip = IPv4Address(text)
        except AddressValueError:
            raise ValueError(f"{service}={text}: not an IPv4 address") from None
        if not ip.is_link_local:
            raise ValueError(f"{service}={ip}: not a link-local address (choose one in 169.254.0.0/16)")
        if ip in HOST_LINK:
            raise ValueError(f"{service}={ip}: juneau uses {HOST_LINK} itself (choose another address)")
        if owners.setdefault(ip, service) != service:
            raise ValueError(f"{service}={ip}: service {owners[ip]} has this address already")
    return {service: ip for ip, service in owners.items()}


def parse_identity_service(text: str) -> tuple[IPv4Address, int]:
    """Parse ADDRESS:PORT. Raise ValueError unless that is a link-local or metadata address of a cloud."""
    host, _, port = text.partition(":")
    try:
        ip = IPv4Address(host)
        is_valid = 0 < int(port) < 1 << 16 and ip not in HOST_LINK and any(ip in each for each in METADATA)
    except ValueError:
        is_valid = False
    if not is_valid:
        raise ValueError(
            f"{text!r} is no link-local or metadata address with a port, as 169.254.170.23:80 is"
        )
    return ip, int(port)
