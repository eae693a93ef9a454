"""Admission rules for `spec.apiServer` of a Vpc: the API server's ClusterIP, and CIDRs that shadow it."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Key, Service, Subnet, Vpc
from juneau.model.cluster import DEFAULT_VPC
from juneau.model.policy import API_SERVER

SERVICE: Final = Key("Service", API_SERVER[1], API_SERVER[0])


def api_server_address(objects: Objects, installation: Installation) -> IPv4Address:
    """Return the API server's ClusterIP, which is in its certificate.

    If its Service is unknown, return the first host address of the Service CIDR, such as 10.96.0.1.
    """
    service = objects.at(SERVICE)
    if isinstance(service, Service) and service.has_cluster_ip:
        return IPv4Address(service.spec.cluster_ip)
    return installation.service_cidr[1]


def find_api_server_conflict(objects: Objects, vpc: Vpc, installation: Installation) -> Refusal | None:
    """Return a refusal if a Subnet or endpoint pool of the Vpc contains the API server's ClusterIP."""
    return next(_check_cidrs_of_vpc(objects, vpc, installation), None)


def _check_cidrs_of_vpc(objects: Objects, vpc: Vpc, installation: Installation) -> Iterator[Refusal]:
    """Refuse each Subnet or endpoint pool of the Vpc that contains the API server's ClusterIP."""
    address = api_server_address(objects, installation)
    for owned in objects.ranges.overlapping(vpc.key, IPv4Network(address)):
        cause = f"spec.apiServer: {owned} has the API server's address {address}"
        yield Refusal(cause, "leave spec.apiServer out, or choose another range", because=(owned.owner,))


def check_vpc(objects: Objects, new: Vpc, old: Vpc | None, installation: Installation) -> Iterator[Refusal]:
    """Refuse to turn on `spec.apiServer` in Vpc `default`, or in a Vpc that uses the API server's address."""
    if not new.spec.api_server or (old and old.spec.api_server):
        return
    if new.name == DEFAULT_VPC:
        yield Refusal("spec.apiServer: the cluster network reaches it anyway", "leave it out")
    else:
        yield from _check_cidrs_of_vpc(objects, new, installation)


def check_subnet(objects: Objects, new: Subnet, installation: Installation) -> Iterator[Refusal]:
    """Refuse a Subnet that contains the API server's ClusterIP, if its Vpc has `spec.apiServer`."""
    vpc = objects.get(Vpc, new.spec.vpc)
    address = api_server_address(objects, installation)
    if vpc is not None and vpc.spec.api_server and address in new.spec.cidr:
        cause = f"spec.cidr {new.spec.cidr} has the API server's address {address}"
        yield Refusal(
            cause, f"{vpc} has spec.apiServer; take a range such as 10.80.0.0/24", because=(vpc.key,)
        )
