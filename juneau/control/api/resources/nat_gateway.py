"""NATGateway: egress from a Vpc to servers outside the cluster, with SNAT."""

from __future__ import annotations

from typing import Annotated, ClassVar, Final, Literal, TypeAlias

from pydantic import AfterValidator, Field

from juneau.control.api.resources.meta import (
    IMMUTABLE,
    READY,
    REASON_AND_AGE,
    Cidr,
    Column,
    CustomResource,
    HostAddress,
    Name,
    ObjectMeta,
    ReferenceField,
    Registration,
    Status,
    StrictModel,
)
from juneau.model.domain_patterns import parse_with_ports

ROLLBACK_GUARD: Final = "rollbackGuard"
"""The `spec.attribute` of the placeholder AllocationClaims that 0.13.0 and earlier releases store for a
gateway with `allowedDomains` or `egressAddress`. Nothing uses their ids, so the controller deletes them.
"""


def _validate_domain_pattern(text: str) -> str:
    """Return an entry of `allowedDomains` unchanged. Raise ValueError if it cannot be parsed."""
    parse_with_ports(text)
    return text


_Domain: TypeAlias = Annotated[str, Field(max_length=262), AfterValidator(_validate_domain_pattern)]


class NATGatewaySpec(StrictModel):
    vpc: Annotated[Name, IMMUTABLE]
    """The Vpc whose RouteTables may use the gateway."""
    allowed_private_cidrs: Annotated[tuple[Cidr, ...], Field(alias="allowedPrivateCIDRs", max_length=64)] = ()
    """Private addresses outside the cluster that Pods may reach, such as 192.168.7.0/24. All other private
    addresses are denied. Nodes, the API server, ordinary Pods, Services and metadata addresses are denied
    even if they are listed."""
    allowed_domains: Annotated[tuple[_Domain, ...], Field(max_length=1000)] | None = None
    """If set, Pods reach only the addresses that the node's nameservers have given out for these names:
    example.com, `*.example.com` or `*`, each also with :PORT. Without a port: 80 and 443. An empty list
    allows nothing. A private address must also be in allowedPrivateCIDRs."""
    egress_address: HostAddress | None = None
    """The source address that servers see: one of the Vpc's egressAddresses. While no node has it, nothing
    leaves. Default: the address of the Pod's node."""


class NATGatewayStatus(Status):
    table_id: Annotated[int, Field(alias="tableID", ge=0, le=2**32 - 1)] = 0
    """The id of the gateway's destination table in the data path, or 0 until it is allocated."""
    domain_table_id: Annotated[int, Field(alias="domainTableID", ge=0, le=2**32 - 1)] = 0
    """The id that replaces tableID if the gateway has allowedDomains. A node of a release that does not know
    allowedDomains then finds no id, and allows no egress instead of too much."""
    egress_table_id: Annotated[int, Field(alias="egressTableID", ge=0, le=2**32 - 1)] = 0
    """The id that replaces tableID and domainTableID if the gateway has an egressAddress. A node of a release
    that does not know egressAddress then finds no id, and allows no egress."""


class NATGateway(CustomResource):
    """Egress from a Vpc to servers outside the cluster, with SNAT to the address of the Pod's node or to an
    egress address. The Pod's RouteTable also needs a route of type natGateway."""

    plural: ClassVar[str] = "natgateways"
    short_names: ClassVar[tuple[str, ...]] = ("natgw",)
    columns: ClassVar[tuple[Column, ...]] = (
        Column("Vpc", ".spec.vpc"),
        READY,
        Column("Routed", '.status.conditions[?(@.type=="Routed")].status'),
        Column("Address", ".spec.egressAddress"),
        Column("Private", ".spec.allowedPrivateCIDRs", wide=True),
        *REASON_AND_AGE,
    )
    registration: ClassVar[Registration] = Registration(
        admission="juneau.control.api.admission.nat_gateways:validate_nat_gateway",
        controller="juneau.control.controllers.nat_gateway:NATGatewayController",
        user_role="juneau-networks",
        references=(ReferenceField("spec.vpc", "Vpc", lambda g: (g.spec.vpc,), "refuse", required=True),),
    )
    kind: Literal["NATGateway"] = "NATGateway"
    metadata: ObjectMeta
    spec: NATGatewaySpec
    """The desired state."""
    status: NATGatewayStatus = Field(default_factory=NATGatewayStatus)
    """The observed state, written by the controller."""
