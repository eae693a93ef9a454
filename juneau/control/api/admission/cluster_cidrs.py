"""Admission rules for Vpc CIDRs that overlap the cluster network.

The kubelet, the API server and ingress controllers connect to a Pod's address from the node's network
namespace. If another host has that address there, they reach that host, and a tenant can choose it by pinning
an address.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network
from itertools import chain, islice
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
    objects: Objects, what: str, cidr: IPv4Network, installation: Installation
) -> Iterator[Refusal]:
    """Yield a Refusal if `cidr` overlaps a Pod CIDR of the cluster network, and one if it contains a node's
    address.

    The caller warns or refuses with them. `what` precedes the CIDR in the messages, and says whose it is.
    """
    pods = next(filter(cidr.overlaps, installation.pod_cidrs), None)
    if pods:
        yield Refusal(
            f"{what} {cidr} overlaps the cluster's Pod range {pods}, {_CONSEQUENCE}", _CHOOSE_ANOTHER
        )
    for node in objects.all(Node):
        for each in node.status.addresses:
            with suppress(ValueError):  # a name, or IPv6
                if IPv4Address(each.address) in cidr:
                    cause = f"{what} {cidr} has the address {each.address} of {node}, {_CONSEQUENCE}"
                    yield Refusal(cause, _CHOOSE_ANOTHER, (node.key,))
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
    found = chain(
        check_pod_and_node_overlap(objects, "spec.cidr", cidr, installation),
        _check_reserved_and_pool_overlap(objects, cidr, installation),
    )
    for refusal in islice(found, 1):
        yield refusal._replace(hint=f"{_CHOOSE_ANOTHER}, or have the operator set tenancy.allowSubnetOverlap")


def check_reserved_overlap(what: str, cidr: IPv4Network, installation: Installation) -> Iterator[Refusal]:
    """Like `check_pod_and_node_overlap`, for the Service CIDRs and for link-local and metadata ranges."""
    services = installation.service_cidr_at(cidr)
    if services:
        yield Refusal(f"{what} {cidr} overlaps the Service CIDR {services}, {_CONSEQUENCE}", _CHOOSE_ANOTHER)
    special = next(filter(cidr.overlaps, METADATA), None)
    if special:
        cause = f"{what} {cidr} overlaps the link-local or metadata range {special}, {_CONSEQUENCE}"
        yield Refusal(cause, _CHOOSE_ANOTHER)


def _check_reserved_and_pool_overlap(
    objects: Objects, cidr: IPv4Network, installation: Installation
) -> Iterator[Refusal]:
    yield from check_reserved_overlap("spec.cidr", cidr, installation)
    for found in objects.ranges.overlapping(Key("Vpc", DEFAULT_VPC), cidr):
        if found.is_pool:
            pool = f"the endpoint pool {found.cidr} of Vpc {DEFAULT_VPC}"
            cause = f"spec.cidr {cidr} overlaps {pool}, {_CONSEQUENCE}"
            yield Refusal(cause, because=(found.owner,))
