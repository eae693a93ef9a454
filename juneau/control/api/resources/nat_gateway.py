"""NATGateway: egress from a Vpc to servers outside the cluster, with SNAT."""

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
    addresses are denied. Nodes, the API server, ordinary Pods, Services and metadata addresses are denied
    even if they are listed."""


class NATGatewayStatus(Status):
    table_id: Annotated[int, Field(alias="tableID", ge=0, le=2**32 - 1)] = 0
    """The id of its destination table in the data path; 0: not allocated yet."""


class NATGateway(CustomResource):
    """Egress from a Vpc to servers outside the cluster, with SNAT to the address of the Pod's node. The Pod's
    RouteTable also needs a route of type natGateway."""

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
    """The desired state."""
    status: NATGatewayStatus = Field(default_factory=NATGatewayStatus)
    """The observed state, written by the controller."""
