"""VpcEndpoint: one Kubernetes Service behind an address of a Vpc."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

from pydantic import Field

from juneau.control.api.resources.meta import (
    IMMUTABLE,
    LIST_WITHOUT_DUPLICATES,
    READY,
    REASON_AND_AGE,
    Address,
    Column,
    CustomResource,
    DnsName,
    Key,
    Label,
    Name,
    ObjectMeta,
    OptionalName,
    ReferenceField,
    Registration,
    Status,
    StrictModel,
)


class ServiceReference(StrictModel):
    namespace: Label
    """The Service's namespace."""
    name: Label
    """The Service's name."""


class VpcEndpointSpec(StrictModel):
    vpc: Annotated[Name, IMMUTABLE]
    """The Vpc whose Pods may use the endpoint."""
    service: ServiceReference
    """The Service to reach. It may be changed unless ingress is true. The endpoint keeps its address."""
    dns_names: Annotated[
        tuple[DnsName, ...], Field(max_length=64, json_schema_extra=LIST_WITHOUT_DUPLICATES)
    ] = ()
    """Names that resolve to the endpoint's address for Pods of the Vpc: full names, in lower case and without
    a final dot."""
    ingress: bool = False
    """Creates a backend for Ingresses: for the Service web, that is the Service web-juneau in the same
    namespace. Its only address is that of the endpoint. Needs vpc: default."""
    address: Address = ""
    """The address to use, from the Vpc's endpointPool. If this is empty, a new endpoint gets any free
    address, and an existing one keeps its address."""


class VpcEndpointStatus(Status):
    address: Address = ""
    """The address at which Pods of the Vpc reach the Service."""
    allocation_claim: OptionalName = ""
    """The AllocationClaim that holds the address."""


class VpcEndpoint(CustomResource):
    """Puts one Kubernetes Service behind an address of a Vpc."""

    plural: ClassVar[str] = "vpcendpoints"
    short_names: ClassVar[tuple[str, ...]] = ("vpce",)
    columns: ClassVar[tuple[Column, ...]] = (
        Column("Vpc", ".spec.vpc"),
        Column("Address", ".status.address"),
        READY,
        Column("Service", ".spec.service.name", wide=True),
        *REASON_AND_AGE,
    )
    registration: ClassVar[Registration] = Registration(
        admission="juneau.control.api.admission.inter_vpc:endpoint",
        controller="juneau.control.controllers.vpc_endpoint:VpcEndpointController",
        user_role="juneau-endpoints",
        references=(
            ReferenceField("spec.vpc", "Vpc", lambda e: (e.spec.vpc,), "refuse", required=True),
            ReferenceField(
                "spec.service",
                "Service",
                lambda e: (Key("Service", e.spec.service.name, e.spec.service.namespace),),
                "report",
                reported="it reports ServiceNotFound",
            ),
        ),
    )
    kind: Literal["VpcEndpoint"] = "VpcEndpoint"
    metadata: ObjectMeta
    spec: VpcEndpointSpec
    """The desired state."""
    status: VpcEndpointStatus = Field(default_factory=VpcEndpointStatus)
    """The observed state, written by the controller."""
