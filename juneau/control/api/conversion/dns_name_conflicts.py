"""Private DNS: resolves conflicts between objects with the same name, and computes a record's addresses."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing
from ipaddress import AddressValueError, IPv4Address

from juneau.base.time_slices import paced
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import (
    MAX_ADDRESSES,
    RESERVED_DOMAINS,
    DNSRecord,
    DNSZone,
    Key,
    NetworkInterface,
    Pod,
    PodSource,
    RecordSource,
    Subnet,
    VpcEndpoint,
)
from juneau.model.cluster import CLUSTER_DOMAIN


class UnusableRecord(Exception):
    """The addresses of a DNSRecord cannot be determined."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason


def reserved_domains(cluster_domain: str) -> list[str]:
    return list(dict.fromkeys((cluster_domain, *RESERVED_DOMAINS)))


def is_reserved(name: str, cluster_domain: str = CLUSTER_DOMAIN) -> bool:
    return any(name == domain or name.endswith(f".{domain}") for domain in reserved_domains(cluster_domain))


def older_zone(objects: Objects, zone: DNSZone) -> DNSZone | None:
    """Return an older zone of the same Vpc with the same domain, or None."""
    found = objects.named(DNSZone, zone.spec.vpc, zone.spec.domain)
    return next((other for other in found if other.is_older_than(zone)), None)


def older_record(objects: Objects, record: DNSRecord) -> DNSRecord | None:
    """Return an older record of the same zone with the same name, or None."""
    found = objects.named(DNSRecord, record.spec.zone, record.spec.name)
    return next((other for other in found if other.is_older_than(record)), None)


def older_endpoints(objects: Objects, endpoint: VpcEndpoint) -> dict[str, VpcEndpoint]:
    """Return the names in `dnsNames` that an older VpcEndpoint of the same Vpc has too, each mapped to that
    VpcEndpoint.
    """
    found = {}
    for name in endpoint.spec.dns_names:
        for other in objects.named(VpcEndpoint, endpoint.spec.vpc, name):
            if other.is_older_than(endpoint):
                found[name] = other
    return found


async def resolve_record(objects: Objects, record: DNSRecord, vpc: str) -> list[IPv4Address]:
    """Return the addresses of a record in a zone of `vpc`, sorted. Pods, interfaces and VpcEndpoints that are
    not ready or are being deleted contribute none, nor do selected Pods of other Vpcs.

    Raise UnusableRecord if there are more than `MAX_ADDRESSES`, or if a NetworkInterface or VpcEndpoint that
    the record names is missing, invalid or in another Vpc. One such source invalidates the whole record, so
    that missing addresses do not go unnoticed.
    """
    found = {
        address for source in record.spec.sources for address in _named_source_addresses(objects, source, vpc)
    }
    async with aclosing(_selected_pod_addresses(objects, record.pod_selectors, vpc)) as of_pods:
        async for address in of_pods:
            found.add(address)
            if len(found) > MAX_ADDRESSES:  # to count them all, each new Pod would cost a pass over all
                break
    if len(found) > MAX_ADDRESSES:
        hint = "use several records, or select fewer Pods"
        cause = f"at least {MAX_ADDRESSES + 1} addresses, allowed 1..{MAX_ADDRESSES}"
        raise UnusableRecord("TooManyAddresses", f"{cause}: {hint}")
    return sorted(found)


def _named_source_addresses(objects: Objects, source: RecordSource, vpc: str) -> Iterator[IPv4Address]:
    if source.ip:
        yield source.ip
    elif source.network_interface:
        key = Key("NetworkInterface", source.network_interface.name, source.network_interface.namespace)
        interface = objects.get(NetworkInterface, key.name, key.namespace)
        if interface is None:
            raise _source_not_found_error(key, "networkInterface")
        subnet = objects.get(Subnet, interface.spec.subnet)
        if subnet is None:
            text = f"{key} is in Subnet {interface.spec.subnet}, which does not exist: create it"
            raise UnusableRecord("InvalidSource", text)
        _require_zone_vpc(key, subnet.spec.vpc, vpc)
        yield from _address_if_ready(interface)
    elif source.vpc_endpoint:
        endpoint = objects.get(VpcEndpoint, source.vpc_endpoint.name)
        if endpoint is None:
            raise _source_not_found_error(Key("VpcEndpoint", source.vpc_endpoint.name), "vpcEndpoint")
        _require_zone_vpc(endpoint.key, endpoint.spec.vpc, vpc)
        is_usable = endpoint.status.is_true("AddressAllocated") and endpoint.status.is_true("ServiceAccepted")
        if is_usable and not endpoint.is_deleted:
            yield _parse_status_address(endpoint.key, endpoint.status.address)


async def _selected_pod_addresses(
    objects: Objects, sources: list[PodSource], vpc: str
) -> AsyncGenerator[IPv4Address, None]:
    for namespace in dict.fromkeys(source.namespace for source in sources):
        async for interface in paced(objects.inside(NetworkInterface, namespace)):
            reference = interface.spec.pod_ref
            subnet = objects.get(Subnet, interface.spec.subnet)
            pod = objects.get(Pod, reference.name, namespace) if subnet and subnet.spec.vpc == vpc else None
            is_present = pod is not None and pod.metadata.uid == reference.uid and not pod.is_deleted
            if pod and is_present and pod.is_ready and any(source.selects(pod) for source in sources):
                for address in _address_if_ready(interface):
                    yield address


def _address_if_ready(interface: NetworkInterface) -> Iterator[IPv4Address]:
    if interface.status.is_true("Ready") and not interface.is_deleted:
        yield _parse_status_address(interface.key, interface.status.address)


def _parse_status_address(key: Key, address: str) -> IPv4Address:
    try:
        return IPv4Address(address)
    except AddressValueError:
        text = f"status.address of {key} is {address!r}, which is not an IPv4 address: delete {key}"
        raise UnusableRecord("InvalidAddress", text) from None


def _source_not_found_error(key: Key, field: str) -> UnusableRecord:
    return UnusableRecord("SourceNotFound", f"{key} does not exist: create it, or name another in {field}")


def _require_zone_vpc(key: Key, found: str, wanted: str) -> None:
    if found != wanted:
        text = f"{key} is in Vpc {found}, but the zone is in Vpc {wanted}: name another"
        raise UnusableRecord("SourceVpcMismatch", text)
