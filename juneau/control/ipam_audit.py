"""Checks the consistency of IPAM claims, leases and statuses. An idle cluster has no inconsistencies.

While objects change, controllers may be between two steps: only findings that a second run repeats are real.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from juneau.control.api import generated_names
from juneau.control.api.conversion import caller_ranges
from juneau.control.api.generated_names import SERVICE_FIELD
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.ipam.pods_outside_pod_cidrs import EXPOSED, address_outside
from juneau.control.api.resources import (
    AllocationClaim,
    AllocationLease,
    Key,
    NATGateway,
    NetworkInterface,
    Pod,
    Resource,
    RouteTable,
    Service,
    ServiceNATAttachment,
    Subnet,
    TransitGatewayRouteTable,
    Vpc,
    VpcEndpoint,
)
from juneau.control.api.resources.nat_gateway import ROLLBACK_GUARD
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC

_LISTED: Final = 5


class _Use(NamedTuple):
    """An allocated id or address, with the object `user` that has it in the status field `field`."""

    user: Resource
    field: str
    value: str
    scope: str
    """A text that names where the value must be unique, such as "VNI" or "in Subnet web"."""


def audit(objects: Objects) -> list[str]:
    """Return one line for each inconsistency, such as a claim without an owner, a value that two objects
    have, or a status that differs from its claim.
    """
    uses = [use for use in _uses(objects) if use.value not in ("", "0")]
    return [
        *_claims(objects),
        *_leases(objects),
        *_duplicates(uses),
        *_statuses(objects, uses),
        *_caller_ranges(objects),
    ]


def _caller_ranges(objects: Objects) -> Iterator[str]:
    for vpc in objects.all(Vpc):
        lease = caller_ranges.lease_of(objects, vpc)
        for cidr in vpc.status.caller_ranges:
            if lease is None or caller_ranges.range_in(lease) != cidr:
                yield f"{vpc} has the caller range {cidr}, but not its AllocationLease"


def service_ranges(objects: Objects) -> Iterator[str]:
    """Yield one line if any ClusterIPs are outside the Service CIDRs, which are read from the routes of type
    `service` in RouteTables. Without such routes, yield nothing.
    """
    routes = (route for table in objects.all(RouteTable) for route in table.status.routes)
    ranges = sorted({route.dst for route in routes if route.via.type == "service"})
    outside = [each for each in objects.all(Service) if each.is_outside(ranges)]
    if ranges and outside:
        others = f", and so are {len(outside) - 1} more" if len(outside) > 1 else ""
        yield (
            f"ClusterIP {outside[0].spec.cluster_ip} of {outside[0]} is outside {', '.join(map(str, ranges))}"
            f"{others}: Pods of a Vpc cannot call it"
        )


def pod_ranges(objects: Objects) -> Iterator[str]:
    """Yield one line if any Pods of the cluster's own network have addresses outside the configured Pod
    CIDRs. Nodes block egress from Vpcs only to those CIDRs, so such Pods may be exposed.
    """
    subnet = objects.get(Subnet, DEFAULT_SUBNET)
    if subnet is None:
        return
    ranges = subnet.status.pod_cidrs or (subnet.spec.cidr,)
    outside = [pod for pod in objects.all(Pod) if address_outside(pod, ranges)]
    if outside:
        others = f"; the same holds for {len(outside) - 1} more" if len(outside) > 1 else ""
        listed = ", ".join(map(str, ranges))
        yield f"{outside[0]} has the address {outside[0].status.pod_ip} outside {listed}, {EXPOSED}{others}"


def open_vpcs(objects: Objects) -> Iterator[str]:
    """Yield one line if at least two Vpcs besides `default` are open to Pods of every namespace. That need
    not be a mistake.
    """
    names = sorted(
        vpc.name for vpc in objects.all(Vpc) if vpc.name != DEFAULT_VPC and not vpc.status.restricted
    )
    if len(names) > 1:
        listed = ", ".join(names[:_LISTED])
        if len(names) > _LISTED:
            listed += ", …"
        hint = "to keep tenants apart, set spec.allowedNamespaces, or the chart's tenancy.strict"
        yield f"{len(names)} Vpcs are open to every namespace: {listed} ({hint})"


def _claims(objects: Objects) -> Iterator[str]:
    for claim in objects.all(AllocationClaim):
        reference = claim.spec.resource_ref
        owner = objects.at(reference.key)
        if owner is None or not (claim.is_owned_by(owner) or claim.spec.attribute == ROLLBACK_GUARD):
            yield f"{claim} has no owner: {reference} {'is another one' if owner else 'does not exist'}"
        leases = [lease for lease in objects.owned(claim.metadata.uid) if isinstance(lease, AllocationLease)]
        if claim.status.value and not any(lease.spec.value == claim.status.value for lease in leases):
            yield f"{claim} has {claim.status.value} without an AllocationLease"


def _leases(objects: Objects) -> Iterator[str]:
    values: dict[Key, AllocationLease] = {}
    for lease in objects.all(AllocationLease):
        if caller_ranges.is_lease(lease):  # it has no claim, and outlives its Vpc
            continue
        claim = objects.get(AllocationClaim, lease.spec.claim_ref.name)
        if claim is None or not lease.is_owned_by(claim):
            yield f"{lease} has no owner: AllocationClaim {lease.spec.claim_ref.name} does not exist"
            continue
        other = values.setdefault(claim.key, lease)
        if other is not lease:
            yield f"{claim} has two values: {other} and {lease}"


def _duplicates(uses: list[_Use]) -> Iterator[str]:
    first: dict[tuple[str, str], Resource] = {}
    for use in uses:
        other = first.setdefault((use.scope, use.value), use.user)
        if other is not use.user:
            yield f"{other} and {use.user} both have {use.value} ({use.scope})"


def _statuses(objects: Objects, uses: list[_Use]) -> Iterator[str]:
    claims = {
        (str(claim.spec.resource_ref), claim.spec.attribute): claim
        for claim in objects.all(AllocationClaim)
        if claim.status.value and claim.spec.attribute != ROLLBACK_GUARD
    }
    for use in uses:
        claim = claims.pop((str(use.user), use.field), None)
        if claim is not None and str(claim.status.value) != use.value:
            yield f"{use.user} has {use.value} ({use.field}), but {claim} has {claim.status.value}"
        elif claim is None and not use.field.startswith(SERVICE_FIELD):  # a service may have a fixed address
            yield f"{use.user} has {use.value} ({use.field}) without an AllocationClaim"
    for (user, field), claim in claims.items():
        if not field.startswith(SERVICE_FIELD):  # a service that does not run keeps its address
            yield f"{user} does not have {claim.status.value} ({field}), but {claim} keeps it"


def _uses(objects: Objects) -> Iterator[_Use]:
    yield from _of_networks(objects)
    yield from _of_attached(objects)


def _of_networks(objects: Objects) -> Iterator[_Use]:
    """Yield the ids of Vpcs other than `default`, Subnets, RouteTables, NATGateways and
    TransitGatewayRouteTables, and the addresses of virtual services.
    """
    for vpc in objects.all(Vpc):
        if vpc.name != DEFAULT_VPC:
            yield _Use(vpc, "status.vpcID", str(vpc.status.vpc_id), "vpcID")
    for subnet in objects.all(Subnet):
        yield _Use(subnet, "status.vni", str(subnet.status.vni), "VNI")
        for service in subnet.status.services:
            yield _Use(subnet, f"{SERVICE_FIELD}{service.name}", service.address, f"in {subnet}")
    for table in objects.all(RouteTable):
        yield _Use(table, "status.tableID", str(table.status.table_id), "tableID")
    for gateway in objects.all(NATGateway):
        yield _Use(gateway, "status.tableID", str(gateway.status.table_id), "tableID")
        yield _Use(gateway, "status.domainTableID", str(gateway.status.domain_table_id), "tableID")
        yield _Use(gateway, "status.egressTableID", str(gateway.status.egress_table_id), "tableID")
    for transit in objects.all(TransitGatewayRouteTable):
        yield _Use(transit, "status.tableID", str(transit.status.table_id), "tableID of TransitGateways")


def _of_attached(objects: Objects) -> Iterator[_Use]:
    """Yield the addresses of VpcEndpoints, including those for single backend Pods, the addresses of Pods'
    NetworkInterfaces, and the nodes' SNAT addresses in provider Vpcs other than `default`.
    """
    for endpoint in objects.all(VpcEndpoint):
        scope = f"in Vpc {endpoint.spec.vpc}"
        yield _Use(endpoint, "status.address", endpoint.status.address, scope)
        for each in endpoint.status.pod_addresses:
            yield _Use(endpoint, generated_names.pod_address_field(each.pod), each.address, scope)
    for interface in objects.all(NetworkInterface):
        yield _Use(
            interface, "status.address", interface.status.address, f"in Subnet {interface.spec.subnet}"
        )
    for attachment in objects.all(ServiceNATAttachment):
        provider = objects.get(Vpc, attachment.spec.vpc)
        if attachment.spec.vpc != DEFAULT_VPC and provider is not None:
            scope = f"in Subnet {provider.spec.nat_source_subnet}"
            yield _Use(attachment, "status.assignedIP", attachment.status.assigned_ip, scope)
