"""Admission rules for DNSZone and DNSRecord, and for the `dnsNames` of VpcEndpoints."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from juneau.control.api.admission.refusal_and_common_rules import Refusal, check_match_expressions
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.conversion import dns_name_conflicts
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import (
    DNSRecord,
    DNSZone,
    PodSource,
    VpcEndpoint,
)
from juneau.model.cluster import DEFAULT_VPC

_MAX_NAME: Final = 253
_NO_PRIVATE_DNS: Final = (
    f"Pods of Vpc {DEFAULT_VPC} use the cluster's DNS server, which does not know private names"
)


def _reserved_domains_message(installation: Installation) -> str:
    domains = ", ".join(dns_name_conflicts.reserved_domains(installation.domain))
    return f"names in {domains} belong to the cluster"


def validate_zone(
    objects: Objects, new: DNSZone, old: DNSZone | None, installation: Installation
) -> Iterator[Refusal]:
    """Refuse a new DNSZone in Vpc `default`, with a reserved domain, or with the domain of another zone of
    its Vpc.
    """
    if old is not None:  # its spec is immutable
        return
    vpc = new.spec.vpc
    domain = new.spec.domain
    if vpc == DEFAULT_VPC:
        yield Refusal(f"spec.vpc: {_NO_PRIVATE_DNS}", "name another Vpc")
    if dns_name_conflicts.is_reserved(domain, installation.domain):
        hint = "choose another domain, such as shop.internal"
        yield Refusal(f"spec.domain {domain}: {_reserved_domains_message(installation)}", hint)
    for other in objects.named(DNSZone, vpc, domain):
        if other.name != new.name:
            hint = f"add records to {other}, or choose another domain"
            yield Refusal(f"{other} has the domain {domain} in Vpc {vpc} already", hint, because=(other.key,))


def validate_record(
    objects: Objects, new: DNSRecord, old: DNSRecord | None, installation: Installation
) -> Iterator[Refusal]:
    """Refuse a DNSRecord with an invalid source, and a new one whose name is invalid or taken."""
    for position, source in enumerate(new.spec.sources):
        where = f"spec.sources.{position}"
        if len(source.given) != 1:
            cause = f"{where}: has {' and '.join(source.given) or 'no field'}, but needs exactly one field"
            yield Refusal(cause, "write each source as an item of its own")
        elif source.pod_selector:
            yield from _check_pod_selector(f"{where}.podSelector.selector", source.pod_selector)
    if old is None:  # the zone and the name are immutable
        yield from check_full_name(objects, new, installation)
        yield from _check_name_is_unique(objects, new)


def _check_pod_selector(where: str, source: PodSource) -> Iterator[Refusal]:
    if source.selector.is_empty:
        yield Refusal(f"{where}: it would select all Pods", "add matchLabels or matchExpressions")
    yield from check_match_expressions(where, source.selector)


def check_full_name(objects: Objects, new: DNSRecord, installation: Installation) -> Iterator[Refusal]:
    """Refuse a record whose name, joined with the domain of its zone, is too long or reserved."""
    zone = objects.get(DNSZone, new.spec.zone)
    if zone is None:
        return
    name = new.full_name(zone)
    if len(name) > _MAX_NAME:
        cause = f"spec.name: with the domain of {zone}, it has {len(name)} characters, allowed 1..{_MAX_NAME}"
        yield Refusal(cause, "choose a shorter name", because=(zone.key,))
    if dns_name_conflicts.is_reserved(name, installation.domain):
        yield Refusal(
            f"{name}: {_reserved_domains_message(installation)}", "choose another name", because=(zone.key,)
        )


def _check_name_is_unique(objects: Objects, new: DNSRecord) -> Iterator[Refusal]:
    for other in objects.named(DNSRecord, new.spec.zone, new.spec.name):
        if other.name != new.name:
            cause = f"{other} has the name {new.spec.name} in DNSZone {new.spec.zone} already"
            yield Refusal(cause, f"add the sources to {other}", because=(other.key,))


def check_endpoint_names(
    objects: Objects, new: VpcEndpoint, old: VpcEndpoint | None, installation: Installation
) -> Iterator[Refusal]:
    """Refuse each added name in `spec.dnsNames` that another VpcEndpoint of the same Vpc has, or that is a
    wildcard in a domain reserved for the cluster. In Vpc `default`, refuse any added name.
    """
    before = old.spec.dns_names if old else ()
    added = [name for name in new.spec.dns_names if name not in before]
    if added and new.spec.vpc == DEFAULT_VPC:
        yield Refusal(f"spec.dnsNames: {_NO_PRIVATE_DNS}", "leave them out")
    for name in added:
        if name.startswith("*.") and dns_name_conflicts.is_reserved(name, installation.domain):
            reason = _reserved_domains_message(installation)
            cause = f"spec.dnsNames: {name} would match nothing, because {reason}"
            yield Refusal(cause, "list exact names, or choose another domain")
        for other in objects.named(VpcEndpoint, new.spec.vpc, name):
            if other.name != new.name:
                cause = f"spec.dnsNames: {other} of the same Vpc has the name {name} already"
                yield Refusal(cause, "choose another name", because=(other.key,))
