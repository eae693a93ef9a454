"""`juneau validate`: checks manifests without a lab or a cluster."""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated

import typer

from juneau.cli.cidr_options import (
    SERVICE_CIDR,
    ExtraPodCidrs,
    ExtraServiceCidrs,
    ServiceCidr,
    cidr,
    extra_pod_cidrs,
    service_cidrs,
    with_dns,
)
from juneau.cli.lab import Services
from juneau.cli.manifest_files import (
    Files,
    ManifestNamespace,
    MoreFiles,
    read_manifests,
    warn_of_pods_outside_vpcs,
)
from juneau.cli.tenancy_options import AllowedServers, AllowSubnetOverlap, Strict, tenancy
from juneau.cli.terminal_output import USAGE, fail, handled, warn


def register(app: typer.Typer) -> None:
    app.command()(validate)


@handled
def validate(
    files: Files,
    more: MoreFiles = None,
    cluster: Annotated[
        bool, typer.Option("--cluster", help="Check them for a cluster. Default: as `lab up` does.")
    ] = False,
    services: Services = None,
    service_cidr: ServiceCidr = SERVICE_CIDR,
    extra_service_cidr: ExtraServiceCidrs = None,
    pod_cidr: Annotated[
        str, typer.Option(help="The cluster's Pod CIDR. Default: Subnet default, or 10.244.0.0/16.")
    ] = "",
    strict: Strict = False,
    servers: AllowedServers = None,
    extra_pod_cidr: ExtraPodCidrs = None,
    overlap: AllowSubnetOverlap = False,
    namespace: ManifestNamespace = "",
) -> None:
    """Check manifests with all admission rules. It needs neither root, nor a lab, nor a cluster.

    The files must contain every object that they refer to. The exit status is 2 if any would be rejected.
    """
    from juneau.lab.manifest_validation import check, installation
    from juneau.lab.service_process_assignment import of_packages
    from juneau.services.load import ServiceReference, load_services, packages

    first, *others = service_cidrs(service_cidr, extra_service_cidr)
    pods = cidr("--pod-cidr", pod_cidr) if pod_cidr else None
    found = read_manifests([*files, *(more or ())], namespace)
    warn_of_pods_outside_vpcs(found, namespace)
    usual = installation(load_services(services or ()), found)
    wanted = replace(
        usual,
        service_cidr=with_dns(first),
        extra_service_cidrs=others,
        pod_cidr=pods or usual.pod_cidr,
        allocate_in_default=not cluster,
        extra_pod_cidrs=extra_pod_cidrs(extra_pod_cidr),
        tenancy=tenancy(strict, servers, overlap),
    )
    for warning in check(found, wanted, in_lab=not cluster):
        warn(warning)
    shared = of_packages(packages([*map(ServiceReference, services or ())]), wanted, found)
    if cluster and shared.clashes:
        fail("\n".join(f"{clash} (choose another offset)" for clash in shared.clashes), USAGE)
    for text in shared.warnings:
        warn(text)
    print(f"{len(found)} {'object is' if len(found) == 1 else 'objects are'} valid")
