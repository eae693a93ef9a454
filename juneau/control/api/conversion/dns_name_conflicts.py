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
    """Return whether a DNS name is in the cluster's domain or in a reverse zone, which juneau
    answers itself.
    """
    return any(name == domain or name.endswith(f".{domain}") for domain in reserved_domains(cluster_domain))


def older_zone(objects: Objects, zone: DNSZone) -> DNSZone | None:
    """Return an older zone of the same Vpc with the same domain, or None."""
    same_domain = objects.named(DNSZone, zone.spec.vpc, zone.spec.domain)
    return next((other for other in same_domain if other.is_older_than(zone)), None)


def older_record(objects: Objects, record: DNSRecord) -> DNSRecord | None:
    """Return an older record of the same zone with the same name, or None."""
    same_name = objects.named(DNSRecord, record.spec.zone, record.spec.name)
    return next((other for other in same_name if other.is_older_than(record)), None)


def older_endpoints(objects: Objects, endpoint: VpcEndpoint) -> dict[str, VpcEndpoint]:
    """Return the names in `dnsNames` that an older VpcEndpoint of the same Vpc has too, each mapped to that
    VpcEndpoint.
    """
    older_by_name = {}
    for name in endpoint.spec.dns_names:
        for other in objects.named(VpcEndpoint, endpoint.spec.vpc, name):
            if other.is_older_than(endpoint):
                older_by_name[name] = other
    return older_by_name


async def resolve_record(objects: Objects, record: DNSRecord, vpc: str) -> list[IPv4Address]:
    """Return the addresses of a record in a zone of `vpc`, sorted. Pods, interfaces and VpcEndpoints that are
    not ready or are being deleted contribute none, nor do selected Pods of other Vpcs.

    Raise UnusableRecord if there are more than `MAX_ADDRESSES`, or if a NetworkInterface or VpcEndpoint that
    the record names is missing, invalid or in another Vpc. One such source invalidates the whole record, so
    that missing addresses do not go unnoticed.
    """
    addresses = {
        address for source in record.spec.sources for address in _named_source_addresses(objects, source, vpc)
    }
    async with aclosing(_selected_pod_addresses(objects, record.pod_selectors, vpc)) as pod_addresses:
        async for address in pod_addresses:
            addresses.add(address)
            # Stop at the limit. Otherwise each new Pod would cost a pass over all selected Pods.
            if len(addresses) > MAX_ADDRESSES:
                break
    if len(addresses) > MAX_ADDRESSES:
        hint = "use several records, or select fewer Pods"
        cause = f"at least {MAX_ADDRESSES + 1} addresses, allowed 1..{MAX_ADDRESSES}"
        raise UnusableRecord("TooManyAddresses", f"{cause}: {hint}")
    return sorted(addresses)


def _named_source_addresses(objects: Objects, source: RecordSource, vpc: str) -> Iterator[IPv4Address]:
    """Yield the address of a record's source that names an IP, a NetworkInterface or a VpcEndpoint, if that
    source is ready. Raise UnusableRecord if the named object is missing or is not in `vpc`.
    """
    if source.ip:
        yield source.ip
    elif source.network_interface:
        key = Key("NetworkInterface", source.network_interface.name, source.network_interface.namespace)
        interface = objects.get(NetworkInterface, key.name, key.namespace)
        if interface is None:
            raise _source_not_found_error(key, "networkInterface")
        subnet = objects.get(Subnet, interface.spec.subnet)
        if subnet is None:
            message = f"{key} is in Subnet {interface.spec.subnet}, which does not exist: create it"
            raise UnusableRecord("InvalidSource", message)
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
    """Yield the addresses of the ready Pods in `vpc` that any of `sources` selects."""
    for namespace in dict.fromkeys(source.namespace for source in sources):
        # A namespace may have thousands of Pods, so `paced` lets other tasks run in between.
        async for interface in paced(objects.inside(NetworkInterface, namespace)):
            subnet = objects.get(Subnet, interface.spec.subnet)
            if subnet is None or subnet.spec.vpc != vpc:
                continue
            pod = objects.get(Pod, interface.spec.pod_ref.name, namespace)
            if pod is None or pod.metadata.uid != interface.spec.pod_ref.uid:
                continue  # the interface's Pod is gone, and another may have its name
            if pod.is_ready and not pod.is_deleted and any(source.selects(pod) for source in sources):
                for address in _address_if_ready(interface):
                    yield address


def _address_if_ready(interface: NetworkInterface) -> Iterator[IPv4Address]:
    if interface.status.is_true("Ready") and not interface.is_deleted:
        yield _parse_status_address(interface.key, interface.status.address)


def _parse_status_address(key: Key, address: str) -> IPv4Address:
    try:
        return IPv4Address(address)
    except AddressValueError:
        message = f"status.address of {key} is {address!r}, which is not an IPv4 address: delete {key}"
        raise UnusableRecord("InvalidAddress", message) from None


def _source_not_found_error(key: Key, field: str) -> UnusableRecord:
    return UnusableRecord("SourceNotFound", f"{key} does not exist: create it, or name another in {field}")


def _require_zone_vpc(source: Key, source_vpc: str, zone_vpc: str) -> None:
    if source_vpc != zone_vpc:
        message = f"{source} is in Vpc {source_vpc}, but the zone is in Vpc {zone_vpc}: name another"
        raise UnusableRecord("SourceVpcMismatch", message)
