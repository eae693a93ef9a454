"""NATGateway: the way from a Vpc to servers outside the cluster."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

from pydantic import Field

from juneau.control.api.resources.meta import (
    IMMUTABLE,
    READY,
    REASON_AND_AGE,
    Cidr,
    Column,
    CustomResource,
    Name,
    ObjectMeta,
    ReferenceField,
    Registration,
    Status,
    StrictModel,
)


class NATGatewaySpec(StrictModel):
    vpc: Annotated[Name, IMMUTABLE]
    """The Vpc whose RouteTables may use the gateway."""
    allowed_private_cidrs: Annotated[tuple[Cidr, ...], Field(alias="allowedPrivateCIDRs", max_length=64)] = ()
    """Private addresses outside the cluster that Pods may reach, such as 192.168.7.0/24. All other private
    addresses are closed. Nodes, the API server, ordinary Pods, Services and metadata addresses stay closed
    even if they are listed."""


class NATGatewayStatus(Status):
    table_id: Annotated[int, Field(alias="tableID", ge=0, le=2**32 - 1)] = 0
    """The number of its table of destinations in the data path; 0: none yet."""


class NATGateway(CustomResource):
    """Lets Pods of a Vpc call servers outside the cluster, from the address of their node. Their RouteTable
    also needs a route of type natGateway."""

    plural: ClassVar[str] = "natgateways"
    short_names: ClassVar[tuple[str, ...]] = ("natgw",)
    columns: ClassVar[tuple[Column, ...]] = (
        Column("Vpc", ".spec.vpc"),
        READY,
        Column("Routed", '.status.conditions[?(@.type=="Routed")].status'),
        Column("Private", ".spec.allowedPrivateCIDRs", wide=True),
        *REASON_AND_AGE,
    )
    registration: ClassVar[Registration] = Registration(
        admission="juneau.control.api.admission.nat_gateways:gateway",
        controller="juneau.control.controllers.nat_gateway:NATGatewayController",
        user_role="juneau-networks",
        references=(ReferenceField("spec.vpc", "Vpc", lambda g: (g.spec.vpc,), "refuse", required=True),),
    )
    kind: Literal["NATGateway"] = "NATGateway"
    metadata: ObjectMeta
    spec: NATGatewaySpec
    """What the gateway should be."""
    status: NATGatewayStatus = Field(default_factory=NATGatewayStatus)
    """What controllers report."""
