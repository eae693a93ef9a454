"""`juneau worker`: runs packages of services for a node daemon."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from juneau.cli.lab import Reload, Services
from juneau.cli.terminal_output import USAGE, LogLevel, fail, handled
from juneau.worker_protocol import LAUNCHER_MIB, MEMORY_VARIABLE, NODE_SOCKETS, WORKER_MIB

if TYPE_CHECKING:
    from juneau.services.packages import ServicePackage


def register(app: typer.Typer) -> None:
    app.command()(worker)


@handled
def worker(
    package: Annotated[
        str, typer.Argument(help="The installed package to run. Default: all of them.", show_default=False)
    ] = "",
    services: Services = None,
    sockets: Annotated[
        Path,
        typer.Option(
            readable=False, help="The node daemon's directory with a subdirectory for each package."
        ),
    ] = NODE_SOCKETS,
    drain: Annotated[
        float, typer.Option(min=0, help="How long connections may continue after SIGTERM, in seconds.")
    ] = 20,
    ready_file: Annotated[
        Path | None,
        typer.Option(
            help="Lock this file (flock) once the services have their addresses, and touch it each second."
        ),
    ] = None,
    memory: Annotated[
        int,
        typer.Option(
            envvar=MEMORY_VARIABLE,
            min=2 * LAUNCHER_MIB,
            help=f"The container's memory, in MiB. The workers share all but {LAUNCHER_MIB} of it.",
        ),
    ] = WORKER_MIB + LAUNCHER_MIB,
    reload_on_secret: Annotated[
        bool,
        typer.Option("--reload-on-secret", help="Replace the workers when /run/secrets/juneau has changed."),
    ] = False,
    reload: Reload = False,
    log_level: LogLevel = "",
) -> None:
    """Run a package of services for a node daemon. The DaemonSet of `juneau manifests` calls this.

    It replaces the package's running version once its services work, and keeps its connections while the
    daemon restarts. It needs no root and builds no sandbox, so run it in a container.
    """
    from juneau.services import secret_files
    from juneau.supervision.readiness_file import ReadinessFile
    from juneau.supervision.worker_program import ProgramPlan, WorkerPlan
    from juneau.worker.launcher.program import run
    from juneau.worker_protocol.attachment import socket_paths

    found = chosen_packages(package, services or [])
    try:
        readiness = ReadinessFile(ready_file)
    except OSError as error:
        fail(f"--ready-file {ready_file}: {error.strerror}", USAGE)

    paths = socket_paths(sockets, [each.name for each in found])
    workers = tuple(
        WorkerPlan(
            each,
            path,
            memory_bytes=((memory - LAUNCHER_MIB) << 20) // len(found),
            reload=reload,
            watched_secret=secret_files.DIRECTORY if reload_on_secret else None,
        )
        for each, path in zip(found, paths, strict=True)
    )
    run(ProgramPlan(socket.gethostname(), workers, drain), readiness)


def chosen_packages(name: str, references: list[str]) -> list[ServicePackage]:
    """Return the packages of `references`, or else the installed ones. With `name`, return only that one."""
    from juneau.base.package_env import normalized
    from juneau.services.packages import packages
    from juneau.services.references import ServiceReference

    found = packages(list(map(ServiceReference, references)), installed=not references)
    if not found:
        fail(
            "no package of services is installed (install one that has an entry point in juneau.services)",
            USAGE,
        )
    chosen = [each for each in found if not name or normalized(each.name) == normalized(name)]
    if not chosen:
        fail(f"package {name} is not installed (installed: {', '.join(each.name for each in found)})", USAGE)
    return chosen
