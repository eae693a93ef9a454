"""The options for strict tenancy, which the control plane, nodes and labs share."""

from __future__ import annotations

from typing import Annotated

import typer

from juneau.cli.terminal_output import USAGE, fail
from juneau.model.tenant_trust import Tenancy

Strict = Annotated[
    bool,
    typer.Option(
        "--strict-tenancy",
        help="A namespace may use only the Vpc of the Subnet in its label, or one that selects it.",
    ),
]
AllowedServers = Annotated[
    list[str] | None,
    typer.Option(
        "--allowed-server",
        help="With --strict-tenancy: a HOST[:PORT] or CIDR[:PORT] that Vpcs may name as a syslog sink, or"
        " as a server for DNS or NTP. May be repeated.",
    ),
]
AllowSubnetOverlap = Annotated[
    bool,
    typer.Option(
        "--allow-subnet-overlap",
        help="With --strict-tenancy: new Subnets may overlap the cluster's CIDRs and node addresses.",
    ),
]


def tenancy(strict: bool, servers: list[str] | None, overlap: bool = False) -> Tenancy:
    if overlap and not strict:
        fail("--allow-subnet-overlap: has no effect without --strict-tenancy", USAGE)
    if servers and not strict:
        fail("--allowed-server: has no effect without --strict-tenancy", USAGE)
    try:
        return Tenancy(strict, tuple(servers or ()), overlap)
    except ValueError as error:
        fail(str(error), USAGE)
