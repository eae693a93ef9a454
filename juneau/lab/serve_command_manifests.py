"""The lab of `juneau serve`: a VPC with one Subnet and one Pod."""

from __future__ import annotations

from typing import Any

from juneau.control.api.manifest.manifest_errors import Manifest
from juneau.control.api.resources import (
    ANNOTATION,
    Container,
    ObjectMeta,
    Pod,
    PodSpec,
    Resource,
    Subnet,
    SubnetSpec,
    Vpc,
    VpcSpec,
)
from juneau.serve_local import CIDR, POD, POD_ADDRESS


def manifests(settings: dict[str, dict[str, Any]] | None = None) -> list[Manifest]:
    """Return the manifests of the Vpc, the Subnet and the Pod. `settings` becomes `spec.virtualServices`."""
    where = {ANNOTATION + "subnet": "serve", ANNOTATION + "address": str(POD_ADDRESS)}
    waiting = Container(name="main", command=["sleep", "infinity"])  # its environment has what services add
    resources: tuple[Resource, ...] = (
        Vpc(metadata=ObjectMeta(name="serve"), spec=VpcSpec(virtual_services=settings or {})),
        Subnet(metadata=ObjectMeta(name="serve"), spec=SubnetSpec(vpc="serve", cidr=CIDR)),
        Pod(metadata=ObjectMeta(name=POD, annotations=where), spec=PodSpec(containers=[waiting])),
    )
    return [Manifest("juneau serve", resource) for resource in resources]
