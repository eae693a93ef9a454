"""Admission rules for endpoint pools with link-local or metadata addresses.

A Vpc's endpoint pool is the CIDRs from which its VpcEndpoints get addresses. Cloud SDKs trust whatever
answers at a link-local or metadata address. A pool may have one, because only those who may write Vpcs can
set it. The rules apply only to what a change adds, so a Vpc with a stored pool can still be edited.

A new link-local pool gets a warning and no refusal, because some clients accept no other address. A pool that
overlaps juneau's own addresses or a service's is refused, because one address would have two owners.
"""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Network

from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.resources import Resource, Vpc
from juneau.model.addressing import METADATA
from juneau.model.cluster import DEFAULT_VPC
from juneau.model.link_local_service_addresses import HOST_LINK


def check_pool(new: Vpc, old: Vpc | None, installation: Installation) -> Iterator[Refusal]:
    """Refuse each CIDR added to the Vpc's endpoint pool that overlaps 169.254.77.0/24 (`HOST_LINK`), which
    juneau uses itself, or that contains the link-local address of a virtual service.
    """
    hint = "choose another range"
    for cidr in _added_pool_cidrs(new, old):
        if cidr.overlaps(HOST_LINK):
            yield Refusal(f"endpoint pool {cidr} overlaps {HOST_LINK}, which juneau uses itself", hint)
        for service, address in installation.link_local.items():
            if address in cidr:
                yield Refusal(f"endpoint pool {cidr} has the address {address} of service {service}", hint)


def warnings(new: Vpc, old: Resource | None) -> Iterator[Refusal]:
    """Warn of each added CIDR with link-local or metadata addresses."""
    # Vpc `default` is the cluster network, so its endpoints are open to the nodes too.
    clients = "the nodes and their Pods" if new.name == DEFAULT_VPC else "the Vpc's Pods"
    for cidr in _added_pool_cidrs(new, old):
        if any(map(cidr.overlaps, METADATA)):
            cause = (
                f"endpoint pool {cidr} has link-local or metadata addresses, which cloud SDKs trust: whoever "
                f"may write VpcEndpoints can give credentials to {clients}"
            )
            yield Refusal(cause, "choose a private range, unless clients need such an address")


def _added_pool_cidrs(new: Vpc, old: Resource | None) -> Iterator[IPv4Network]:
    """Yield the CIDRs of the new pool that are not within a CIDR of the old one."""
    stored = _pool_cidrs(old)
    for cidr in _pool_cidrs(new):
        if not any(map(cidr.subnet_of, stored)):
            yield cidr


def _pool_cidrs(vpc: Resource | None) -> tuple[IPv4Network, ...]:
    pool = vpc.spec.endpoint_pool if isinstance(vpc, Vpc) else None
    return pool.cidrs if pool else ()
