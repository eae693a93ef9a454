"""Settings of the DNS resolver."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated, ClassVar, NamedTuple, TypeAlias

from pydantic import AfterValidator, BeforeValidator, Field, PlainValidator, WithJsonSchema

from juneau.linux import resolv_conf
from juneau.model.cluster import CLUSTER_DOMAIN
from juneau.model.dns_aliases import MOST_ALIASES
from juneau.model.domain_patterns import parse_name, parse_pattern
from juneau.model.list_limits import DNS_UPSTREAMS
from juneau.model.virtual_service_settings import ServiceSettings, SettingsPart
from juneau.services.built_in.dns import names

DNS_PORT = 53
_OCTET = "(?:25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
_PLAIN = re.compile(rf"({_OCTET}(?:\.{_OCTET}){{3}})(?::([1-9][0-9]{{0,3}}|[1-5][0-9]{{4}}))?")
"""A pattern for most IPv4 servers, with an optional port. A match saves `ip_address`, which takes several
times as long.
"""
_SERVICE_NAME = re.compile("[a-z0-9_-]{1,63}")


class Upstream(NamedTuple):
    host: str
    port: int = DNS_PORT

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_upstream(text: object) -> Upstream:
    """Parse `ADDRESS[:PORT]`, where the port defaults to 53. An IPv6 address with a port needs brackets.
    Raises ValueError for anything else, such as a host name.
    """
    plain = _PLAIN.fullmatch(str(text))
    if plain:
        return Upstream(plain[1], int(plain[2] or DNS_PORT))
    host = str(text).strip()
    port = str(DNS_PORT)
    if host.startswith("["):
        host, _, rest = host[1:].partition("]")
        port = rest.removeprefix(":") or port
    elif host.count(":") == 1:
        host, _, port = host.partition(":")
    try:
        number = int(port)
        if not 0 < number < 65536:
            raise ValueError(f"port {number} is not between 1 and 65535")
        return Upstream(str(ip_address(host)), number)
    except ValueError:
        raise ValueError(
            f"DNS upstream {text!r}: allowed ADDRESS or ADDRESS:PORT, such as 9.9.9.9:53"
        ) from None


UpstreamText: TypeAlias = Annotated[
    Upstream, PlainValidator(parse_upstream), WithJsonSchema({"type": "string"})
]


def _first_servers(given: object) -> object:
    """Cut a list of servers to its first `DNS_UPSTREAMS`, because a forwarded query's cost grows with its
    length. Any other value is returned unchanged.

    Admission rejects longer lists, but a stored one may be longer.
    """
    return tuple(given[:DNS_UPSTREAMS]) if isinstance(given, list | tuple) else given


Upstreams: TypeAlias = Annotated[tuple[UpstreamText, ...], BeforeValidator(_first_servers)]


def _domain(text: object) -> bytes:
    """Return a domain name in wire form, lower case. Raises ValueError if it is not ASCII, or it or a label
    has an invalid length.
    """
    try:
        return names.encode(str(text).lower())
    except UnicodeError:
        raise ValueError(f"domain {text!r}: write it in ASCII (xn--…)") from None


def _pattern(text: str) -> str:
    try:
        return parse_pattern(text)
    except ValueError:
        raise ValueError(
            f"{text!r}: allowed example.com, *.example.com or *, in ASCII and without a port"
        ) from None


PatternText: TypeAlias = Annotated[str, AfterValidator(_pattern)]


def _aliases(given: dict[str, str]) -> dict[str, str]:
    """Return the aliases with their names in lower case and without a final dot."""
    aliases = {}
    for text, service in given.items():
        try:
            name = parse_name(text)
        except ValueError:
            raise ValueError(
                f"{text!r:.80}: allowed a name such as example.com, in ASCII, without a wildcard or a port"
            ) from None
        if name in aliases:
            raise ValueError(f"{name} is listed twice")
        if not _SERVICE_NAME.fullmatch(service):
            raise ValueError(f"{name}: allowed the name of a service, such as broker, not {service!r:.80}")
        aliases[name] = service
    return aliases


ServiceAliases: TypeAlias = Annotated[
    dict[str, str], Field(max_length=MOST_ALIASES), AfterValidator(_aliases)
]


class ForwardRule(SettingsPart):
    domain: Annotated[bytes, PlainValidator(_domain), WithJsonSchema({"type": "string"})]
    """The rule is for this domain and all names below it."""
    upstreams: Upstreams
    """Servers for these names, tried in this order. If the list is empty, queries get REFUSED."""


class DnsSettings(ServiceSettings):
    independent_lists: ClassVar[tuple[str, ...]] = ("upstreams", "forward", "allow")

    upstreams: Upstreams | None = None
    """Servers for names outside the cluster, as ADDRESS or ADDRESS:PORT, tried in this order. If the list is
    empty, such queries get REFUSED. Default: the nameservers of the node."""
    forward: Annotated[tuple[ForwardRule, ...], Field(max_length=1000)] = ()
    """Other servers for single domains. If several rules match, the one with the longest domain counts.
    Although the list may have 1,000 rules, a cluster's admission accepts only 250, with 500 servers in
    all."""
    allow: Annotated[frozenset[PatternText], Field(max_length=1000)] | None = None
    """The names outside the cluster that Pods may resolve: example.com, *.example.com or *. Others get
    NXDOMAIN, and are not forwarded. Default: the names that the Subnet's NATGateways or HTTP proxy allow,
    and those of `forward`; all names if the Subnet has `upstreams` or a route to a router."""
    allow_from_gateways: bool = False
    """Pods may resolve only the names in allowedDomains of the Vpc's NATGateways, and those in `allow`."""
    aliases: ServiceAliases = Field(default={})
    """Outside names that resolve to the address of a service, such as `api.example.com: credential-proxy`.
    An alias applies to exactly that name. Where its service does not run, the name gets SERVFAIL."""
    cache_seconds: Annotated[int, Field(ge=0, le=86_400)] = 3600
    """Longest time that a reply of an upstream server is cached."""
    negative_cache_seconds: Annotated[int, Field(ge=0, le=86_400)] = 300
    """Longest time that NXDOMAIN, or a reply without a record of the requested type, is cached. A shorter
    time in the reply's SOA takes precedence."""
    stale_seconds: Annotated[int, Field(ge=0, le=604_800)] = 3600
    """How long an expired reply may still be used when no server replies."""
    query_log: bool = False
    """Keep the latest queries for `juneau dns log`. While this is on, answers take longer."""

    def named_servers(self) -> Iterator[tuple[str, str, int]]:
        for position, server in enumerate(self.upstreams or ()):
            yield f"upstreams.{position}", server.host, server.port
        for number, rule in enumerate(self.forward):
            for position, server in enumerate(rule.upstreams):
                yield f"forward.{number}.upstreams.{position}", server.host, server.port

    @cached_property
    def rules(self) -> Mapping[bytes, tuple[Upstream, ...]]:
        """The servers of `forward`, by domain."""
        return {rule.domain: rule.upstreams for rule in self.forward}

    @cached_property
    def aliased_services(self) -> Mapping[bytes, str]:
        """The services of `aliases`, by the name in wire form."""
        return {names.encode(name): service for name, service in self.aliases.items()}

    @property
    def has_allowlist(self) -> bool:
        return self.allow is not None or self.allow_from_gateways

    def rule_for(self, name: bytes) -> bytes | None:
        """Return the longest domain in `forward` that contains the name, or None."""
        return names.enclosing(name, self.rules)


@dataclass(frozen=True)
class ResolverSettings:
    """The settings that are the same for all VPCs of a node."""

    domain: str = CLUSTER_DOMAIN
    """The domain of cluster names. If it is the default, the node's configured cluster domain applies."""
    ttl_s: int = 5
    """TTL of cluster names, also of NXDOMAIN answers. Clients may notice a change this much later."""
    upstreams: Sequence[str] | None = None
    """The node's upstream servers as `ADDRESS[:PORT]`, tried in this order, or None for the nameservers of
    `resolv_conf`. They serve the VPCs that configure none of their own. If the list is empty, the queries of
    these VPCs for names outside the cluster get SERVFAIL.
    """
    resolv_conf: str | Path = "/etc/resolv.conf"
    server_timeout_s: float = 1.5
    """Time for one server to reply before the next one is tried. A later reply still counts."""
    probe_s: float = 1.0
    """Interval of health checks of a server that did not reply."""
    finds_loops: bool = True
    """Whether to detect forwarding loops, by probing whether a new server forwards queries back to this node.
    """
    budget_s: float = 4.5
    """Time for all servers of a query together. A query may first wait as long in a queue. Clients give up
    after 5 s.
    """
    in_flight: int = 1024
    """The most queries of the node that may wait for upstream servers; further ones are queued. One VPC gets
    at most half of them. Each takes about 4 KiB, and a socket for each server that it waits for.
    """
    in_flight_per_vpc: int = 200
    """The most queries of one VPC that may wait for upstream servers. A single Pod gets at most half of them,
    so that its VPC's other Pods are not starved.
    """
    queued: int = 16_384
    """The most queries of the node that may wait in queues. Further ones get a stale reply if one is cached,
    and otherwise SERVFAIL.
    """
    queued_per_vpc: int = 4096
    """The most queries of one VPC that may wait in queues. A single Pod gets at most half of them, which by
    default is enough for the A and AAAA queries of 1,000 names.
    """
    cache_entries: int = 1024
    """The most upstream replies that are cached for one VPC."""
    tcp_idle_s: float = 10.0
    """Time after which a TCP connection without a pending query is closed (RFC 7766 section 6.2.3)."""
    tcp_in_flight: int = 128
    """The most pending queries of one TCP connection. Further ones are not read until one is answered."""


def read_resolv_conf(path: str | Path) -> tuple[Upstream, ...]:
    """Return the nameservers of a resolv.conf, without invalid addresses; none if the file is missing."""
    servers = resolv_conf.parse(resolv_conf.read_text(Path(path))).servers
    return tuple(Upstream(str(server)) for server in servers)
