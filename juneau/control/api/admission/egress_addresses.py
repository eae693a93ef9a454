"""Admission rules for egress addresses: those that a Vpc is assigned, and the one that a NATGateway uses."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Address
from typing import Final

from juneau.control.api.admission import routed_subnets
from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import NATGateway, Node, Subnet, Vpc
from juneau.model import egress_destinations
from juneau.model.cluster import DEFAULT_VPC
from juneau.model.egress_addresses import MAX_PER_CLUSTER
from juneau.model.egress_destinations import AddressOwner

_CHOOSE_ANOTHER: Final = "choose an unused address that can be added to a node's interface"


def check_vpc(objects: Objects, new: Vpc, old: Vpc | None, installation: Installation) -> Iterator[Refusal]:
    """Refuse duplicates in `spec.egressAddresses`, and added addresses that are not free or exceed the
    cluster's limit.
    """
    addresses = new.spec.egress_addresses
    if len(set(addresses)) < len(addresses):
        yield Refusal("spec.egressAddresses has an address twice", "remove one of the two")

    added = [address for address in addresses if old is None or address not in old.spec.egress_addresses]
    if not added:
        return
    if new.name == DEFAULT_VPC:
        cause = "spec.egressAddresses: the egress of the cluster network does not pass through juneau"
        yield Refusal(cause, "assign the address to another Vpc")
        return

    for address in added:
        for refusal in _check_address_is_free(objects, address, new.name, installation):
            yield refusal._replace(cause=f"spec.egressAddresses: {refusal.cause}")

    others_count = sum(len(vpc.spec.egress_addresses) for vpc in objects.all(Vpc) if vpc.name != new.name)
    if others_count + len(addresses) > MAX_PER_CLUSTER:
        cause = (
            f"spec.egressAddresses: a cluster can have {MAX_PER_CLUSTER}, and other Vpcs have {others_count}"
        )
        yield Refusal(cause, "remove one that no NATGateway uses")


def check_gateway(objects: Objects, gateway: NATGateway, installation: Installation) -> Iterator[Refusal]:
    """Refuse a NATGateway whose `egressAddress` is in use elsewhere, or is not assigned to its Vpc."""
    address = gateway.spec.egress_address
    vpc = objects.get(Vpc, gateway.spec.vpc)
    if address is None or vpc is None:
        return  # another rule reports a missing Vpc

    conflict = next(_check_address_is_free(objects, address, vpc.name, installation), None)
    if conflict:
        yield conflict._replace(cause=f"egress address {conflict.cause}")
    elif address not in vpc.spec.egress_addresses:
        cause = f"egress address {address} is not assigned to {vpc}"
        # The Vpc may be updated after the gateway, so the gateway is admitted with a warning, and waits.
        yield Refusal(cause, "add it to spec.egressAddresses of the Vpc", because=(vpc.key,), waits=True)


def _check_address_is_free(
    objects: Objects, address: IPv4Address, vpc: str, installation: Installation
) -> Iterator[Refusal]:
    """Refuse an egress address for `vpc` that is in a reserved range, or belongs to another Vpc or a node."""
    reserved = {
        "reserved for a special use, such as loopback or multicast": egress_destinations.SPECIAL,
        AddressOwner.PODS.value: installation.pod_cidrs,
        AddressOwner.SERVICES.value: installation.service_cidrs,
        AddressOwner.ROUTED.value: routed_subnets.routed_cidrs(objects),
    }
    for description, cidrs in reserved.items():
        if any(address in cidr for cidr in cidrs):
            yield Refusal(f"{address} is {description}", _CHOOSE_ANOTHER)

    for other in objects.with_egress_address(Vpc, str(address)):
        if other.name != vpc:
            yield Refusal(f"{address} is assigned to {other}", "remove it there first", because=(other.key,))

    for node in objects.all(Node):
        if str(address) in primary_addresses(node):
            cause = f"{address} is the address of {node}, which all its Pods share"
            yield Refusal(cause, _CHOOSE_ANOTHER, because=(node.key,))


def primary_addresses(node: Node) -> set[str]:
    """Return a Node's first InternalIP and ExternalIP. Clouds also list its secondary addresses,
    after those.
    """
    external_ips = (entry.address for entry in node.status.addresses if entry.type == "ExternalIP")
    first_external_ipv4 = next((address for address in external_ips if ":" not in address), "")
    return {node.internal_ip, first_external_ipv4}


def warnings(objects: Objects, new: NATGateway | Vpc | Subnet) -> Iterator[Refusal]:
    """Warn if the HTTP proxy bypasses a NATGateway's egress address, or if a Vpc lacks the egress address
    that one of its gateways names.
    """
    vpc = new if isinstance(new, Vpc) else objects.get(Vpc, new.spec.vpc)
    if vpc is None:
        return

    if isinstance(new, NATGateway):
        if new.spec.egress_address:
            yield from _warn_if_proxy_bypasses_gateway(new, [vpc, *objects.referring(Subnet, vpc)])
        return

    # `new` is a Vpc or Subnet. It may enable the proxy, and a Vpc may also have lost a gateway's address.
    for gateway in objects.referring(NATGateway, vpc):
        address = gateway.spec.egress_address
        if address in vpc.spec.egress_addresses:
            yield from _warn_if_proxy_bypasses_gateway(gateway, [new])
        elif address and isinstance(new, Vpc):
            yield Refusal(f"spec.egressAddresses lacks {address}, so {gateway} drops all packets")


def _warn_if_proxy_bypasses_gateway(gateway: NATGateway, networks: list[Vpc | Subnet]) -> Iterator[Refusal]:
    """Warn of the first of these Vpcs and Subnets that enables the HTTP proxy, whose connections do not use
    the gateway's egress address.
    """
    for network in networks:
        if network.spec.virtual_services.get("proxy", {}).get("enabled"):
            address = gateway.spec.egress_address
            cause = f"the HTTP proxy of {network} connects from the node's address, not from {address}"
            yield Refusal(
                cause, "put servers that expect this address into the Pods' no_proxy, or disable the proxy"
            )
            return
