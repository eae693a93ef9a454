"""DNSZones and DNSRecords. They need no entries: the DNS service reads them from the view."""

from __future__ import annotations

from ipaddress import IPv4Address

from juneau.control.api import resources as res
from juneau.model.cluster import (
    DnsRecord,
    DnsZone,
)
from juneau.node.features.base import Feature, Kind, is_outdated


def _zone(zone: res.DNSZone, *_: object) -> DnsZone | None:
    if _is_duplicate(zone.status):
        return None  # the older zone with this domain answers
    return DnsZone(zone.name, zone.spec.vpc, zone.spec.domain, ready=zone.status.is_true("Ready"))


def _record(record: res.DNSRecord, *_: object) -> DnsRecord | None:
    if _is_duplicate(record.status):
        return None  # the older record with this name answers
    spec = record.spec
    is_known = spec.type == "A"
    if not is_known:
        return None  # a later release's type: it must not answer queries for A
    return DnsRecord(
        name=record.name,
        zone=spec.zone,
        hostname=spec.name,
        ttl=spec.ttl,
        addresses=tuple(map(IPv4Address, record.status.addresses)),
        ready=record.status.is_true("Ready") and not is_outdated(record, "Ready"),
    )


def _is_duplicate(status: res.Status) -> bool:
    found = status.condition("Ready")
    return found is not None and found.reason in ("DuplicateZone", "DuplicateRecord")


class PrivateNames(Feature[None]):
    kinds = (Kind(res.DNSZone, DnsZone, _zone), Kind(res.DNSRecord, DnsRecord, _record, condition="Ready"))
