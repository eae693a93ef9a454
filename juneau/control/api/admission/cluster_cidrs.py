"""Admission rules for Vpc CIDRs that overlap the cluster network.

The kubelet, the API server and ingress controllers connect to a Pod's address from the node's network
namespace. If another host has that address there, they reach that host, and a tenant can choose it by pinning
an address.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network
from itertools import chain
from typing import Final

from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Key, Node, Subnet
from juneau.model.addressing import METADATA
from juneau.model.cluster import DEFAULT_VPC

_CONSEQUENCE: Final = (
    "so a client in the cluster network that connects to such an address may reach the wrong host"
)
_CHOOSE_ANOTHER: Final = "choose another range"


def check_pod_and_node_overlap(
    objects: Objects, field_label: str, cidr: IPv4Network, installation: Installation
) -> Iterator[Refusal]:
    """Yield a Refusal if `cidr` overlaps a Pod CIDR of the cluster network, and one if it contains a node's
    address.

    The caller warns or refuses with them. `field_label` precedes the CIDR in the messages, and says whose it
    is.
    """
    pod_cidr = next(filter(cidr.overlaps, installation.pod_cidrs), None)
    if pod_cidr:
        yield Refusal(
            f"{field_label} {cidr} overlaps the cluster's Pod range {pod_cidr}, {_CONSEQUENCE}",
            _CHOOSE_ANOTHER,
        )
    for node in objects.all(Node):
        for entry in node.status.addresses:
            with suppress(ValueError):  # a name, or IPv6
                if IPv4Address(entry.address) in cidr:
                    cause = f"{field_label} {cidr} has the address {entry.address} of {node}, {_CONSEQUENCE}"
                    yield Refusal(cause, _CHOOSE_ANOTHER, because=(node.key,))
                    return


def check_subnet(objects: Objects, new: Subnet, installation: Installation) -> Iterator[Refusal]:
    """With strict tenancy, refuse a new Subnet that overlaps a Pod or Service CIDR, a node's address, a
    link-local or metadata range, or the endpoint pool of Vpc `default`.

    Nothing is refused if the operator has set `tenancy.allowSubnetOverlap`, or if the Subnet is in Vpc
    `default`.
    """
    tenancy = installation.tenancy
    cidr = new.spec.cidr
    if not tenancy.strict or tenancy.allow_subnet_overlap or new.spec.vpc == DEFAULT_VPC:
        return
    refusals = chain(
        check_pod_and_node_overlap(objects, "spec.cidr", cidr, installation),
        _check_reserved_and_pool_overlap(objects, cidr, installation),
    )
    # Report only the first overlap, with a hint that names the operator's way to allow it.
    refusal = next(refusals, None)
    if refusal:
        yield refusal._replace(hint=f"{_CHOOSE_ANOTHER}, or have the operator set tenancy.allowSubnetOverlap")


def check_reserved_overlap(
    field_label: str, cidr: IPv4Network, installation: Installation
) -> Iterator[Refusal]:
    """Yield a Refusal if `cidr` overlaps a Service CIDR, and one if it overlaps a link-local or metadata
    range. `field_label` precedes the CIDR in the messages.
    """
    service_cidr = installation.service_cidr_at(cidr)
    if service_cidr:
        yield Refusal(
            f"{field_label} {cidr} overlaps the Service CIDR {service_cidr}, {_CONSEQUENCE}", _CHOOSE_ANOTHER
        )
    metadata_range = next(filter(cidr.overlaps, METADATA), None)
    if metadata_range:
        cause = (
            f"{field_label} {cidr} overlaps the link-local or metadata range {metadata_range}, {_CONSEQUENCE}"
        )
        yield Refusal(cause, _CHOOSE_ANOTHER)


def _check_reserved_and_pool_overlap(
    objects: Objects, cidr: IPv4Network, installation: Installation
) -> Iterator[Refusal]:
    """Refuse a Subnet's CIDR that overlaps a reserved range, or the endpoint pool of Vpc `default`."""
    yield from check_reserved_overlap("spec.cidr", cidr, installation)
    for owned in objects.ranges.overlapping(Key("Vpc", DEFAULT_VPC), cidr):
        if owned.is_pool:
            pool = f"the endpoint pool {owned.cidr} of Vpc {DEFAULT_VPC}"
            cause = f"spec.cidr {cidr} overlaps {pool}, {_CONSEQUENCE}"
            yield Refusal(cause, because=(owned.owner,))
