"""`juneau validate`: checks manifests without a lab or a cluster."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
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
    FILES_HELP,
    ManifestNamespace,
    MoreFiles,
    read_manifests,
    warn_of_pods_outside_vpcs,
)
from juneau.cli.tenancy_options import AllowedServers, AllowSubnetOverlap, tenancy
from juneau.cli.terminal_output import USAGE, fail, handled, warn


def register(app: typer.Typer) -> None:
    app.command()(validate)


@handled
def validate(
    files: Annotated[list[Path] | None, typer.Option("--file", "-f", help=FILES_HELP)] = None,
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
    strict: Annotated[
        bool | None,
        typer.Option(
            "--strict-tenancy/--no-strict-tenancy",
            help="Whether to apply the chart's tenancy.strict. Default: only with --cluster.",
            show_default=False,
        ),
    ] = None,
    servers: AllowedServers = None,
    extra_pod_cidr: ExtraPodCidrs = None,
    overlap: AllowSubnetOverlap = False,
    namespace: ManifestNamespace = "",
) -> None:
    """Check manifests with all admission rules. It needs neither root, nor a lab, nor a cluster.

    The files must contain every object that they refer to. The exit status is 2 if any would be rejected.
    Vpc and Subnet `default` exist without being in the files. Each problem is a line on stderr. A wrong field
    is reported at its own line, and a broken rule at the first line of its object.

    A missing Vpc, Subnet, route table, TransitGateway or DNSZone is an error. A missing target of a route, a
    VpcEndpoint or a DNSRecord is a warning. Kinds that juneau does not read are skipped with a warning, but a
    misspelt kind of juneau or of Kubernetes' common API groups is an error. Of Kubernetes' own rules, only
    those that matter in a lab are checked.

    With --cluster, the chart's default values apply, so tenancy is strict, and no server is allowed. Give the
    values in which your cluster differs as options. A missing ConfigMap, Secret or key is only a warning, and
    there is no warning about what a lab ignores. Two more things become errors: a fixed address in Subnet
    `default`, and two packages of services that want the same virtual address, which is otherwise a warning.
    The chart's ValidatingAdmissionPolicies are not evaluated; `kubectl apply --dry-run=server` does that.

    Files are YAML or JSON with several objects, also as a List, in UTF-8, or in UTF-16 with a byte order
    mark. Without quotes, `yes` and `off` are booleans, `0644` and `1e3` are numbers, and `=`, `12:30` and
    `2024-01-02` are text. A key without a value counts as missing; in labels, annotations, data, command and
    args, it counts as the empty string. An allowlist of juneau's, such as allowedDomains, must have a value.
    You get a warning if one of Kubernetes has none, or if an update removes an allowlist. Invalid bytes
    become U+FFFD, and the host bits of a CIDR are cleared, both with a warning. A no-break space in place of
    indentation or a separator gets an error or a warning.

    Unlike kubectl, juneau warns about a `y` or `n` without quotes, and reads it as text unless the field is a
    boolean. It also warns about a repeated key. In juneau's own kinds that is an error, because the ignored
    value could be the one that restricts a network.

    Reading stops at the first of these limits: 16 Mi characters or 1,000,000 lists and mappings in a file,
    3 MiB of JSON in an object, 64 levels of nesting, 200,000 values that aliases repeat (a text counts once
    more for each 64 characters), and about 1,000 problems.
    """
    from juneau.lab.manifest_validation import check, installation
    from juneau.lab.service_process_assignment import of_packages
    from juneau.services.packages import packages
    from juneau.worker.load import ServiceReference, load_services

    paths = [*(files or ()), *(more or ())]
    if not paths:
        fail("validate: no manifests (name a file, a directory, or - for stdin)", USAGE)

    if strict is None:  # the chart's default is strict, and that of a lab is not
        strict = cluster
    first, *others = service_cidrs(service_cidr, extra_service_cidr)
    pods = cidr("--pod-cidr", pod_cidr) if pod_cidr else None
    found = read_manifests(paths, namespace)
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
