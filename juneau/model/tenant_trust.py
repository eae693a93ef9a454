"""How far the operator of a cluster trusts its tenants."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import Final, NamedTuple

_ENTRY: Final = re.compile(r"(?:\[(?P<six>[^]]+)\]|(?P<host>[^:\s]+))(?::(?P<port>[0-9]{1,5}))?")
_NAME: Final = re.compile(r"([a-z0-9_-]{1,63}\.)*[a-z][a-z0-9_-]{0,62}")


class _Entry(NamedTuple):
    hosts: str | IPv4Network | IPv6Network
    port: int | None

    def covers(self, host: str, port: int | None) -> bool:
        if self.port not in (None, port):
            return False
        if isinstance(self.hosts, str):
            return self.hosts == host.lower().removesuffix(".")
        try:
            return ip_address(host) in self.hosts
        except ValueError:  # a name, which may resolve to any address
            return False


@lru_cache(1024)
def _entry(text: str) -> _Entry:
    found = _ENTRY.fullmatch(text)
    if found and 0 < int(found["port"] or 1) < 2**16:
        host = (found["six"] or found["host"]).lower().removesuffix(".")
        port = int(found["port"]) if found["port"] else None
        try:
            return _Entry(host if _NAME.fullmatch(host) else ip_network(host), port)
        except ValueError:
            pass
    examples = "logs.example.com, 192.0.2.53, 192.0.2.0/24 or [2001:db8::53]"
    raise ValueError(f"allowed server {text!r}: write it as {examples}, each also with :PORT")


@dataclass(frozen=True, slots=True)
class Tenancy:
    """The operator's settings for tenancy. Creating it raises ValueError if an entry of `servers` is
    malformed.
    """

    strict: bool = False
    """Whether a namespace may use only the Vpc of the Subnet in its label, and Vpcs that select it."""
    servers: tuple[str, ...] = ()
    """The servers that the settings of services in Vpcs and Subnets may name, and the private addresses that
    NATGateways may allow. This list applies only if `strict` is set.
    """
    allow_subnet_overlap: bool = False
    """Whether new Subnets may overlap the cluster's Pod and Service CIDRs even if `strict` is set. Nodes do
    not need this setting.
    """

    def __post_init__(self) -> None:
        for text in self.servers:
            _entry(text)

    def arguments(self) -> list[str]:
        """Return the options with which another juneau command gets the same settings."""
        flags = []
        if self.strict:
            flags.append("--strict-tenancy")
        if self.allow_subnet_overlap:
            flags.append("--allow-subnet-overlap")
        return flags + [f"--allowed-server={text}" for text in self.servers]

    def allows(self, host: str, port: int | None) -> bool:
        return not self.strict or any(_entry(text).covers(host, port) for text in self.servers)

    def allows_range(self, cidr: IPv4Network) -> bool:
        """Return whether a NATGateway may allow all of `cidr`. With strict tenancy, an entry of `servers`
        without a port must contain it.
        """
        listed = (entry.hosts for entry in map(_entry, self.servers) if entry.port is None)
        return not self.strict or any(
            isinstance(each, IPv4Network) and cidr.subnet_of(each) for each in listed
        )


TRUSTING: Final = Tenancy()
