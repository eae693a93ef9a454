"""`juneau worker`: runs packages of services for a node daemon."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Annotated

import typer

from juneau.cli.lab import Reload, Services
from juneau.cli.terminal_output import USAGE, LogLevel, fail, handled
from juneau.cli.third_party_service_flags import WorkerMemoryMib
from juneau.node import CONTROL
from juneau.worker_protocol import WORKER_SOCKETS

_SOCKETS = CONTROL.with_name(WORKER_SOCKETS)


def register(app: typer.Typer) -> None:
    app.command()(worker)


@handled
def worker(
    services: Services = None,
    sockets: Annotated[
        Path,
        typer.Option(
            readable=False, help="The node daemon's directory with a subdirectory for each package."
        ),
    ] = _SOCKETS,
    drain: Annotated[
        float, typer.Option(min=0, help="How long connections may continue after SIGTERM, in seconds.")
    ] = 20,
    ready_file: Annotated[
        Path | None, typer.Option(help="Create this file once the services have taken over their addresses.")
    ] = None,
    worker_memory: WorkerMemoryMib = 1024,
    reload: Reload = False,
    log_level: LogLevel = "",
) -> None:
    """Run the installed packages of services for a node daemon, or those of --service. It needs no root.

    It replaces the package's running version once its services work, and keeps its connections while the
    daemon restarts. It builds no sandbox, so run it in a container. A node daemon and a lab run it by
    themselves, in a sandbox.
    """
    from juneau.services.packages import packages
    from juneau.services.references import ServiceReference
    from juneau.supervision.worker_program import ProgramPlan, WorkerPlan
    from juneau.worker.launcher.program import run
    from juneau.worker_protocol.attachment import socket_paths

    found = packages(list(map(ServiceReference, services or ())), installed=not services)
    if not found:
        fail(
            "worker: no package of services is installed (install one, or name a file with --service)", USAGE
        )
    if ready_file is not None:
        if not ready_file.parent.is_dir():
            fail(f"--ready-file {ready_file}: its directory does not exist", USAGE)
        ready_file.unlink(missing_ok=True)  # of an earlier run

    paths = socket_paths(sockets, [package.name for package in found])
    workers = tuple(
        WorkerPlan(package, path, memory_bytes=worker_memory << 20, reload=reload)
        for package, path in zip(found, paths, strict=True)
    )
    run(ProgramPlan(socket.gethostname(), workers, drain, ready_file))
