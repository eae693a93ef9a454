"""`juneau manifests`: prints the manifests with which a cluster runs a package of services."""

from __future__ import annotations

import os
import sys
from contextlib import redirect_stdout
from dataclasses import replace
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Final

import typer

from juneau.base.package_env import check_variable, normalized
from juneau.cli.terminal_output import USAGE, fail, handled, warn
from juneau.cli.third_party_service_flags import service_addresses
from juneau.cli.worker import chosen_packages
from juneau.model.link_local_service_addresses import parse_identity_service
from juneau.model.service_declaration import MOST_WORKERS, DeclaredPackage

if TYPE_CHECKING:
    from juneau.services.framework import VirtualService
    from juneau.services.packages import ServicePackage
    from juneau.worker.old_values import OldValues


class Part(StrEnum):
    admin = "admin"
    team = "team"
    both = "both"


_HEADINGS: Final = {
    Part.admin: "# For a cluster admin. Read it first: podEnv and podFile can run code in tenants' Pods.",
    Part.team: "# For the package's team, which may change it as any DaemonSet.",
}


def register(app: typer.Typer) -> None:
    app.command()(manifests)


@handled
def manifests(
    part: Annotated[Part, typer.Argument(help="Whose manifests to print.")] = Part.both,
    image: Annotated[str, typer.Option(help="The package's image, for the team's DaemonSet.")] = "",
    namespace: Annotated[str, typer.Option(help="The team's namespace. Default: the package's name.")] = "",
    package: Annotated[str, typer.Option(help="The package, if several are installed.")] = "",
    env: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME=VALUE", help="A variable for the import and the workers. May be repeated."
        ),
    ] = None,
    workers: Annotated[
        int | None,
        typer.Option(min=1, max=MOST_WORKERS, help="Spread each node's VPCs over so many workers."),
    ] = None,
    metrics: Annotated[
        bool, typer.Option("--metrics", help="Show the package's own metrics at each node's /metrics.")
    ] = False,
    state: Annotated[
        bool, typer.Option("--state", help="Give it a directory on each node that lasts.")
    ] = False,
    address: Annotated[
        list[str] | None,
        typer.Option(
            metavar="SERVICE=IP", help="A further, link-local address of a service. May be repeated."
        ),
    ] = None,
    identity_service: Annotated[
        list[str] | None,
        typer.Option(
            metavar="IP:PORT", help="A cloud's identity service that workers may reach. May be repeated."
        ),
    ] = None,
    values: Annotated[
        typer.FileBinaryRead | None,
        typer.Option(
            metavar="FILE", help="Take the package's options from chart values of 0.13.0; - is stdin."
        ),
    ] = None,
) -> None:
    """Print the manifests with which a cluster runs an installed package of services.

    Run it in the package's image. A cluster admin applies the first part, which declares the services and
    gives the team's namespace their socket. The team applies the second part, a DaemonSet, and releases later
    versions without the admin. Give both parts the same options.
    """
    from pydantic import ValidationError

    from juneau.supervision.settings import why_one_worker
    from juneau.worker.manifests import as_yaml, for_admin, for_team
    from juneau.worker.members import declaration_of

    found, *others = chosen_packages(package, [])
    if others:
        fail(f"manifests: {found.name} and {others[0].name} are installed (choose one with --package)", USAGE)
    if part is not Part.admin and not image:
        fail(
            "manifests: the team's DaemonSet needs --image (or print only the admin's part: manifests admin)",
            USAGE,
        )
    name = normalized(found.name)
    old = _old_values(values)
    options = old.pod_options(name)
    options = replace(options, image=image, env={**options.env, **_variables(env or [])})

    os.environ.update(options.env)
    services = _load(found)
    declared = old.granted(DeclaredPackage(name, namespace or name, tuple(map(declaration_of, services))))
    declared = replace(
        declared,
        workers=workers or declared.workers,
        exports_metrics=metrics or declared.exports_metrics,
        has_state=state or declared.has_state,
        link_local={**declared.link_local, **service_addresses(address, "--address")},
        identity_services=tuple(identity_service or ()),
    )
    _check_grants(declared)
    if declared.workers > 1 and (why := why_one_worker(services)):
        fail(f"--workers {declared.workers}: {why}", USAGE)

    try:
        parts = {Part.admin: for_admin(declared), Part.team: for_team(declared, options)}
    except ValidationError as error:
        first = error.errors()[0]
        fail(
            f"manifests: {'.'.join(map(str, first['loc']))}: {first['msg'].removeprefix('Value error, ')}",
            USAGE,
        )
    for each, objects in parts.items():
        if part in (each, Part.both):
            print(_HEADINGS[each], as_yaml(objects), sep="\n", end="")


def _old_values(file: typer.FileBinaryRead | None) -> OldValues:
    from juneau.worker.old_values import OldValues

    if file is None:
        return OldValues()
    raw = file.read()
    if not raw.strip():  # Helm prints `null` for a release without values
        fail(
            "--values: it is empty (in a container, `docker run` needs --interactive to pass its input)",
            USAGE,
        )
    try:
        return OldValues.read(raw, lambda line, text: warn(f"--values: line {line}: {text}"))
    except ValueError as error:
        fail(f"--values: {error}", USAGE)


def _variables(given: list[str]) -> dict[str, str]:
    found = {}
    for text in given:
        name, equals, value = text.partition("=")
        if not equals:
            fail(f"--env {text}: not of the form NAME=VALUE", USAGE)
        try:
            check_variable(name)
        except ValueError as error:
            fail(f"--env: {error}", USAGE)
        found[name] = value
    return found


def _load(package: ServicePackage) -> list[VirtualService]:
    """Raises LoadError or ServiceError."""
    from juneau.worker.host.service_checks import check
    from juneau.worker.load import load_package

    with redirect_stdout(sys.stderr):  # what an import prints is no part of the manifests
        services = load_package(package)
        check(services)
    for reference, service in zip(package.references, services, strict=True):
        if reference.entry_point != service.name:
            fail(
                f"entry point {reference.entry_point}: its service is called {service.name} (use one name)",
                USAGE,
            )
    return services


def _check_grants(package: DeclaredPackage) -> None:
    names = [service.name for service in package.services]
    for name in package.link_local.keys() - names:
        fail(f"--address {name}: the package has no such service (services: {', '.join(names)})", USAGE)
    for text in package.identity_services:
        try:
            parse_identity_service(text)
        except ValueError as error:
            fail(f"--identity-service: {error}", USAGE)
