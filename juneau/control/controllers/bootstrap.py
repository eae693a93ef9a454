"""What exists in every installation: the number pools, Vpc `default` and Subnet `default`."""

from __future__ import annotations

from contextlib import suppress
from ipaddress import IPv4Network
from typing import Any, Final

from juneau.control.api import generated_names
from juneau.control.api.installation import Installation
from juneau.control.api.resources import (
    BOOTSTRAP_VPC,
    SUBNET_PREFIX,
    AllocationPool,
    AllocationPoolSpec,
    NumberRange,
    ObjectMeta,
    Resource,
    Subnet,
    SubnetSpec,
)
from juneau.control.controllers.base import Controller
from juneau.control.controllers.dns import DNSRecordController, DNSZoneController
from juneau.control.controllers.ipam import ClaimController, PoolController
from juneau.control.controllers.nat_gateway import NATGatewayController
from juneau.control.controllers.network_interface import (
    NetworkInterfaceController,
    NodeController,
    PodController,
    ServiceNATAttachmentController,
)
from juneau.control.controllers.routes import RouteTableController
from juneau.control.controllers.service import ServiceController
from juneau.control.controllers.subnet import SubnetController
from juneau.control.controllers.transit import (
    TransitGatewayAttachmentController,
    TransitGatewayController,
    TransitGatewayRouteTableController,
    VpcPeeringController,
)
from juneau.control.controllers.vpc import VpcController
from juneau.control.controllers.vpc_endpoint import VpcEndpointController
from juneau.control.store.interface import AlreadyExists, Store
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC

CONTROLLERS: Final[tuple[type[Controller[Any]], ...]] = (
    PoolController,
    ClaimController,
    VpcController,
    SubnetController,
    RouteTableController,
    NATGatewayController,
    VpcPeeringController,
    TransitGatewayController,
    TransitGatewayAttachmentController,
    TransitGatewayRouteTableController,
    ServiceController,
    VpcEndpointController,
    DNSZoneController,
    DNSRecordController,
    PodController,
    NetworkInterfaceController,
    NodeController,
    ServiceNATAttachmentController,
)

_MAX_ID: Final = 2**32 - 1
_MAX_VNI: Final = 2**24 - 1


def resources(installation: Installation) -> tuple[Resource, ...]:
    cidr = _as_subnet(installation.pod_cidr)
    return (
        _numbers(generated_names.VPC_IDS, _MAX_ID),
        _numbers(generated_names.VNIS, _MAX_VNI),
        _numbers(generated_names.ROUTE_TABLE_IDS, _MAX_ID),
        _numbers(generated_names.TRANSIT_TABLE_IDS, _MAX_ID),
        BOOTSTRAP_VPC,
        Subnet(metadata=ObjectMeta(name=DEFAULT_SUBNET), spec=SubnetSpec(vpc=DEFAULT_VPC, cidr=cidr)),
    )


async def bootstrap(store: Store, installation: Installation) -> None:
    """Make what is missing. What exists stays as it is, because users may have changed it."""
    for resource in resources(installation):
        with suppress(AlreadyExists):
            await store.create(resource)


def _as_subnet(cidr: IPv4Network) -> IPv4Network:
    """A Pod range may be larger or smaller than any Subnet. `status.podCIDRs` has it as it is."""
    prefix = min(max(cidr.prefixlen, SUBNET_PREFIX[0]), SUBNET_PREFIX[-1])
    return IPv4Network((cidr.network_address, prefix), strict=False)


def _numbers(name: str, last: int) -> AllocationPool:
    """Number 1 is reserved: for Vpc `default`, and for the network of the nodes."""
    spec = AllocationPoolSpec(type="number", number=NumberRange(min=2, max=last))
    return AllocationPool(metadata=ObjectMeta(name=name), spec=spec)
