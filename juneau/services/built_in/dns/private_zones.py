"""Names that only one VPC has: those of its VpcEndpoints, and its private zones.

A VpcEndpoint may have a wildcard, `*.example.com`, which matches all names below that domain. The most
specific source answers: an exact name of an endpoint or a record, then the longest domain of a wildcard or a
zone. If a wildcard and a zone have the same domain, the wildcard answers the names without a record.

A VPC's names are indexed at their first use, and again after each change in the VPC. The indexes have the
names as text, so that building them encodes nothing.
"""

from __future__ import annotations

import logging
import random
from bisect import bisect_left
from collections.abc import Container, Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Final, TypeAlias

from juneau.model.cluster import ClusterView, DnsRecord, DnsZone, ReservedNames, Vpc, VpcEndpoint
from juneau.model.dns_answer_source import DnsOrigin, OriginKind
from juneau.model.domain_patterns import patterns_matching
from juneau.model.index import Groups
from juneau.services.built_in.dns import names
from juneau.services.built_in.dns.cluster_zone import Node, answer_from, soa_of
from juneau.services.built_in.dns.message import Answer, Rcode, Record, Type

log = logging.getLogger(__name__)

ENDPOINT_TTL: Final = 30
"""The TTL of a VpcEndpoint's address, in seconds. That address never changes."""
_MINIMUM_TTL: Final = 30
"""The negative caching TTL of private zones, in seconds."""
_APEX: Final = "@"
_IS_READY: Final = attrgetter("ready")
_IS_ACCEPTED: Final = attrgetter("accepted")
_RESERVED_BY_VPC: Final = Groups(ReservedNames, lambda reserved: reserved.vpc)

NamedEndpoint: TypeAlias = VpcEndpoint | ReservedNames


class _Descendants:
    """A set of names that tells whether one of them is below a domain."""

    def __init__(self, texts: Iterable[str]) -> None:
        self._backwards = sorted(text[::-1] for text in texts if "." in text)

    def exist_below(self, domain: str) -> bool:
        prefix = f".{domain}"[::-1]
        position = bisect_left(self._backwards, prefix)
        return position < len(self._backwards) and self._backwards[position].startswith(prefix)


class _Zone:
    def __init__(self, zone: DnsZone, view: ClusterView) -> None:
        self.name = zone.name
        self.domain = zone.domain
        self.ready = zone.ready
        self._view = view
        self._longest = names.MAX_NAME - len(f".{zone.domain}") - 2
        """The most characters that the part of a name before the zone's domain may have, such as `www` in
        `www.example.com`, so that the whole name fits into 255 bytes. The wire form has two bytes more than
        the text.
        """
        self._records: Mapping[str, DnsRecord] | None = None
        self._hosts: _Descendants | None = None

    @property
    def records(self) -> Mapping[str, DnsRecord]:
        """The zone's records by the part of their name before the domain, such as "www", or "" for the domain
        itself. Of several records with the same name, one whose status is ready is preferred.
        """
        if self._records is None:
            self._records = self._read_records()
        return self._records

    def _read_records(self) -> Mapping[str, DnsRecord]:
        found = {}
        for record in sorted(self._view.records_by_zone.get(self.name, {}).values(), key=_IS_READY):
            if record.hostname == _APEX:
                found[""] = record
            elif len(record.hostname) <= self._longest:
                found[record.hostname] = record
            else:
                log.error("DNSRecord %s is left out: its name is too long", record.name)
        return found

    def has_names_below(self, host: str) -> bool:
        if self._hosts is None:
            self._hosts = _Descendants(self.records)
        return self._hosts.exist_below(host)


class _Endpoints:
    """The VpcEndpoints of one VPC, by their DNS names. The operator `in` finds only exact names, not
    wildcards.

    An endpoint that is not accepted is listed too: otherwise another source, such as an upstream server,
    would send its clients to another host.
    """

    def __init__(self, endpoints: Iterable[NamedEndpoint]) -> None:
        self._by_name: dict[str, NamedEndpoint] = {}
        self._by_wildcard: dict[str, NamedEndpoint] = {}
        for endpoint in sorted(endpoints, key=_IS_ACCEPTED):
            for name in endpoint.dns_names:
                table = self._by_wildcard if name.startswith("*.") else self._by_name
                table[name] = endpoint
        self._lengths = {length + 2 for length in set(map(len, self._by_name))}
        """The lengths that the exact names have in wire form. Most queries are ruled out by their length
        alone.
        """
        self._accepted: _Descendants | None = None

    def has_names_below(self, domain: str) -> bool:
        """Return whether an accepted endpoint has a name or a wildcard below this domain."""
        if self._accepted is None:
            by_name = self._by_name | self._by_wildcard
            self._accepted = _Descendants(text for text, endpoint in by_name.items() if endpoint.accepted)
        return self._accepted.exist_below(domain)

    def get(self, name: bytes) -> NamedEndpoint | None:
        """Return the endpoint that has exactly this name."""
        return self._by_name.get(".".join(_labels(name))) if len(name) in self._lengths else None

    def longest_wildcard(self, name: bytes) -> tuple[str, NamedEndpoint] | None:
        """Return the domain and the endpoint of the longest wildcard that matches the name."""
        if self._by_wildcard:
            for pattern in patterns_matching(".".join(_labels(name))):
                endpoint = self._by_wildcard.get(pattern)
                if endpoint is not None:
                    return pattern.removeprefix("*."), endpoint
        return None

    def __contains__(self, name: object) -> bool:
        """Return whether an endpoint has exactly this name, which may contain any bytes."""
        try:
            return isinstance(name, bytes) and len(name) in self._lengths and self.get(name) is not None
        except IndexError:  # a label goes beyond its end
            return False


class _Names:
    """The private names of one VPC."""

    def __init__(self, endpoints: _Endpoints, zones: Mapping[str, _Zone]) -> None:
        self.endpoints = endpoints
        self.zones = zones
        self._domains = _Descendants(zones)

    def has_names_below(self, name: bytes) -> bool:
        """Return whether the name of an endpoint, or the domain of a zone, is below this name."""
        domain = ".".join(_labels(name))
        return self._domains.exist_below(domain) or self.endpoints.has_names_below(domain)

    def zone_of(self, name: bytes) -> tuple[_Zone, bytes, str] | None:
        """Return the zone with the longest domain that contains `name`, that domain in wire form, and the
        rest of `name` as text. Return None if no zone contains it.
        """
        if not self.zones:
            return None
        labels = _labels(name)
        for depth, origin in enumerate(names.suffixes(name)):
            zone = self.zones.get(".".join(labels[depth:]))
            if zone:
                return zone, origin, ".".join(labels[:depth])
        return None

    def by_wildcard(self, name: bytes) -> NamedEndpoint | None:
        """Return the endpoint with the longest wildcard that matches the name, or None. It is also None if an
        endpoint has exactly this name, or if the private zone that contains the name has a record for it, has
        a longer domain than the wildcard, or is not ready.
        """
        match = self.endpoints.longest_wildcard(name)
        if match is None or name in self.endpoints:
            return None
        domain, endpoint = match
        found = self.zone_of(name)
        if found is None:
            return endpoint
        zone, _, host = found
        if len(zone.domain) > len(domain) or host in zone.records or not zone.ready:
            return None
        return endpoint


class PrivateNames:
    """The private names of all VPCs in one view of the cluster. Data derived from the view are cached until
    `forget` is called.
    """

    def __init__(self, view: ClusterView, *, serial: int, rng: random.Random) -> None:
        self._view = view
        self._serial = serial
        self._shuffle = rng.shuffle
        self._known: dict[str, _Names] = {}
        """The index of endpoint names and private zones of each VPC for which one was built, by VPC name."""

    def forget(self, vpc: str, *, serial: int) -> None:
        self._serial = serial
        self._known.pop(vpc, None)

    def of_endpoint(self, name: bytes, qtype: int, caller: Vpc) -> Answer | None:
        """Return the answer for the exact name of a VpcEndpoint of `caller`: its address for type A, and no
        address for other types. Return None if no endpoint has this name.
        """
        endpoint = self._names(caller).endpoints.get(name)
        return None if endpoint is None else self._address_of(endpoint, name, qtype)

    def of_wildcard(self, name: bytes, qtype: int, caller: Vpc) -> Answer | None:
        """Return the answer for a name that a VpcEndpoint's wildcard matches: the endpoint's address for type
        A, and no address for other types. Return None if no wildcard matches, or another source is more
        specific.
        """
        endpoint = self._names(caller).by_wildcard(name)
        return None if endpoint is None else self._address_of(endpoint, name, qtype)

    def _address_of(self, endpoint: NamedEndpoint, name: bytes, qtype: int) -> Answer:
        if isinstance(endpoint, ReservedNames) or not endpoint.accepted:
            # With another source's address, the client would bypass the endpoint.
            return Answer(Rcode.SERVFAIL)
        node: Node = {Type.A: [Record(name, Type.A, ENDPOINT_TTL, endpoint.address.packed)]}
        return answer_from(node, name, qtype, soa_of(name, self._serial, ENDPOINT_TTL))

    def of_zone(self, name: bytes, qtype: int, caller: Vpc) -> Answer | None:
        """Return the answer of the private zone with the longest domain that contains the name, or None if
        there is no such zone. The answer is SERVFAIL while the zone or the name's record is not ready.
        """
        private = self._names(caller)
        found = private.zone_of(name)
        if found is None:
            return None
        zone, origin, host = found
        soa = soa_of(origin, self._serial, _MINIMUM_TTL)
        if not zone.ready:
            return Answer(Rcode.SERVFAIL)
        record = zone.records.get(host)
        # NXDOMAIN would tell a resolver that no name below this one exists either (RFC 8020).
        if record is None and host and not (zone.has_names_below(host) or private.has_names_below(name)):
            return Answer(Rcode.NXDOMAIN, True, (), (soa,))
        if record is not None and not record.ready:
            return Answer(Rcode.SERVFAIL)
        node: dict[int, Sequence[Record]] = {Type.SOA: [soa]} if name == origin else {}
        if record is not None and record.addresses:
            addresses = list(record.addresses)
            self._shuffle(addresses)
            node[Type.A] = [Record(name, Type.A, record.ttl, ip.packed) for ip in addresses]
        return answer_from(node, name, qtype, soa)

    def endpoint_of(self, name: bytes, vpc: Vpc, *, with_wildcards: bool) -> NamedEndpoint | None:
        """Return the VpcEndpoint that has exactly this name, even if it is not accepted, or None. With
        `with_wildcards`, a matching wildcard counts too, unless another source is more specific.
        """
        known = self._names(vpc)
        exact = known.endpoints.get(name)
        return known.by_wildcard(name) if exact is None and with_wildcards else exact

    def endpoint_names(self, vpc: Vpc) -> Container[bytes]:
        """Return a container that tells whether a name in wire form is an exact name of one of the VPC's
        VpcEndpoints, accepted or not.
        """
        return self._names(vpc).endpoints

    def zone_of(self, name: bytes, vpc: Vpc) -> DnsOrigin | None:
        """Return a description of the VPC's DNSZone with the longest domain that contains the name, or None
        if there is none. It has the zone's name, and a text such as "DNSZone internal".
        """
        found = self._names(vpc).zone_of(name)
        if found is None:
            return None
        zone = found[0]
        text = f"DNSZone {zone.name}"
        if not zone.ready:
            text += ", which is not ready"
        return DnsOrigin(OriginKind.PRIVATE_ZONE, text, zone.name)

    def _names(self, vpc: Vpc) -> _Names:
        found = self._known.get(vpc.name)
        if found is None:
            found = self._known[vpc.name] = self._collect(vpc.name)
        return found

    def _collect(self, vpc: str) -> _Names:
        endpoints: list[NamedEndpoint] = [
            *self._view[_RESERVED_BY_VPC].get(vpc, {}).values(),
            *self._view.endpoints_by_vpc.get(vpc, {}).values(),  # these replace the reservations
        ]
        # Of two zones with the same domain, the ready one replaces the other.
        zones = sorted(self._view.zones_by_vpc.get(vpc, {}).values(), key=_IS_READY)
        return _Names(_Endpoints(endpoints), {zone.domain: _Zone(zone, self._view) for zone in zones})


def _labels(name: bytes) -> list[str]:
    """Return the labels of a name as text.

    A dot inside a label becomes a slash, which no object's name has.
    """
    return [label.decode("latin-1").replace(".", "/") for label in names.labels_of(name)]
