"""The network interfaces of Pods, their location on nodes, and the SNAT addresses of nodes.

A provider Vpc is one with `spec.service.provider`, which lets other Vpcs connect to its Services.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Final, Literal, TypeAlias

from pydantic import Field

from juneau.control.api.resources.meta import (
    AGE,
    IMMUTABLE,
    READY,
    REASON_AND_AGE,
    Address,
    Column,
    CustomResource,
    MacText,
    Name,
    ObjectMeta,
    OptionalName,
    ReferenceField,
    Registration,
    Status,
    StrictModel,
)
from juneau.control.api.resources.unknown_values import EXTENSIBLE

NAMESPACE_ALLOWED: Final = "NamespaceAllowed"
"""A condition of the NetworkInterface of a running Pod whose namespace may no longer use its Subnet."""
MAX_NAMED_PORTS: Final = 1024
_PodLabels: TypeAlias = Annotated[
    dict[str, Annotated[str, Field(json_schema_extra={"maxLength": 63})]],
    Field(json_schema_extra={"x-kubernetes-map-type": "atomic"}),  # or applying {} would keep the last labels
]


class PodReference(StrictModel):
    name: Name
    """The Pod's name."""
    uid: OptionalName = ""
    """The Pod's uid."""
    interface: Annotated[str, Field(max_length=15)] = "eth0"
    """The name of the interface inside the Pod."""


class NetworkInterfaceSpec(StrictModel):
    pod_ref: PodReference
    """The Pod that the interface is for."""
    node_name: OptionalName = ""
    """The node of the Pod. It is empty until the Pod is scheduled."""
    subnet: Name
    """The Subnet that the interface is in."""
    address: Address = ""
    """The address that the Pod requests. If this is empty, the Pod gets any free address."""


class NamedPort(StrictModel):
    name: Annotated[str, Field(json_schema_extra={"maxLength": 15})]
    """The port's name."""
    protocol: Annotated[str, Field(json_schema_extra={"maxLength": 4})] = "TCP"
    """The port's protocol."""
    port: Annotated[int, Field(ge=1, le=65535)]
    """The port's number."""


class NetworkInterfaceStatus(Status):
    address: Address = ""
    """The interface's address."""
    mac_address: MacText = ""
    """The interface's MAC address."""
    pod_labels: _PodLabels | None = None
    """The Pod's labels, for NetworkPolicies on other nodes. The field is missing until they are known."""
    named_ports: Annotated[tuple[NamedPort, ...], Field(max_length=MAX_NAMED_PORTS)] = ()
    """The Pod's ports that have names, for NetworkPolicies on other nodes."""


class NetworkInterface(CustomResource):
    """The interface of a Pod in a Subnet. Created by controllers."""

    plural: ClassVar[str] = "networkinterfaces"
    columns: ClassVar[tuple[Column, ...]] = (
        Column("Subnet", ".spec.subnet"),
        Column("Address", ".status.address"),
        READY,
        Column("Node", ".spec.nodeName", wide=True),
        Column("MAC", ".status.macAddress", wide=True),
        *REASON_AND_AGE,
    )
    short_names: ClassVar[tuple[str, ...]] = ("nic",)
    namespaced: ClassVar[bool] = True
    registration: ClassVar[Registration] = Registration(
        controller="juneau.control.controllers.network_interface:NetworkInterfaceController",
        controller_verbs=("create", "patch", "delete"),
        references=(
            ReferenceField("spec.subnet", "Subnet", lambda i: (i.spec.subnet,), "refuse"),
            ReferenceField("spec.podRef", "Pod", lambda i: (i.spec.pod_ref.name,), "delete"),
        ),
    )
    kind: Literal["NetworkInterface"] = "NetworkInterface"
    metadata: ObjectMeta
    spec: NetworkInterfaceSpec
    """The desired state."""
    status: NetworkInterfaceStatus = Field(default_factory=NetworkInterfaceStatus)
    """The observed state, written by the controller."""


class NetworkEndpointSpec(StrictModel):
    type: Annotated[Literal["Pod"], EXTENSIBLE, Field(alias="kind")] = "Pod"
    """The kind of object that has the address."""
    node_name: Name
    """The node that has the interface."""
    subnet: Name
    """The Subnet of the address."""
    address: Address
    """The address of the interface."""
    mac_address: MacText
    """The MAC address of the interface."""
    pod_ref: PodReference
    """The Pod that has the address."""
    host_interface: Annotated[str, Field(max_length=15)]
    """The host end of the veth pair."""


class NetworkEndpoint(CustomResource):
    """An interface that is connected on its node. That node writes it, and other nodes learn from it where an
    address is.
    """

    plural: ClassVar[str] = "networkendpoints"
    columns: ClassVar[tuple[Column, ...]] = (
        Column("Subnet", ".spec.subnet"),
        Column("Address", ".spec.address"),
        Column("Node", ".spec.nodeName"),
        Column("MAC", ".spec.macAddress", wide=True),
        AGE._replace(wide=True),
    )
    namespaced: ClassVar[bool] = True
    registration: ClassVar[Registration] = Registration(
        controller="juneau.control.controllers.network_interface:NetworkEndpointController",
        controller_verbs=("delete",),
        references=(
            ReferenceField("spec.subnet", "Subnet", lambda e: (e.spec.subnet,), "refuse"),
            ReferenceField("spec.podRef", "Pod", lambda e: (e.spec.pod_ref.name,), "delete"),
        ),
    )
    kind: Literal["NetworkEndpoint"] = "NetworkEndpoint"
    metadata: ObjectMeta
    spec: NetworkEndpointSpec
    """The address, and the node and interface that have it."""
    status: Status = Field(default_factory=Status)
    """A NetworkEndpoint reports no state, so this is empty."""


class ServiceNATAttachmentSpec(StrictModel):
    node_name: Annotated[Name, IMMUTABLE]
    """The node that uses the SNAT address."""
    vpc: Annotated[Name, IMMUTABLE]
    """The provider Vpc."""


class ServiceNATAttachmentStatus(Status):
    assigned_ip: Annotated[Address, Field(alias="assignedIP")] = ""
    """The source address that Services of the Vpc see for connections from other Vpcs through this node."""


class ServiceNATAttachment(CustomResource):
    """A node's SNAT address for connections to Services of a provider Vpc. Created by controllers."""

    plural: ClassVar[str] = "servicenatattachments"
    columns: ClassVar[tuple[Column, ...]] = (
        Column("Node", ".spec.nodeName"),
        Column("Vpc", ".spec.vpc"),
        Column("IP", ".status.assignedIP"),
        READY,
        *REASON_AND_AGE,
    )
    registration: ClassVar[Registration] = Registration(
        controller="juneau.control.controllers.network_interface:ServiceNATAttachmentController",
        controller_verbs=("create", "patch", "delete"),
        references=(
            ReferenceField("spec.vpc", "Vpc", lambda a: (a.spec.vpc,), "delete"),
            ReferenceField("spec.nodeName", "Node", lambda a: (a.spec.node_name,), "delete"),
        ),
    )
    kind: Literal["ServiceNATAttachment"] = "ServiceNATAttachment"
    metadata: ObjectMeta
    spec: ServiceNATAttachmentSpec
    """The node and the Vpc."""
    status: ServiceNATAttachmentStatus = Field(default_factory=ServiceNATAttachmentStatus)
    """The observed state, written by the controller."""
