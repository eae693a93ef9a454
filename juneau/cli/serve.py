"""`juneau serve`: runs one handler in a temporary VPC."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from juneau.cli.lab import NoOffload, Readable, Reload, named, worker_settings
from juneau.cli.terminal_output import LogLevel, Progress, handled, need_root, warn, warnings_to_stderr

Ports = Annotated[
    list[int] | None, typer.Option(min=1, max=65535, help="Listen on this port. May be repeated.")
]


def register(app: typer.Typer) -> None:
    app.command()(serve)


@handled
def serve(
    handler: Annotated[
        str,
        typer.Argument(
            metavar="MODULE_OR_FILE:CALLABLE",
            help="A handler function, a function that runs an asyncio server, an ASGI application, or a"
            " VirtualService.",
        ),
    ],
    tcp: Ports = None,
    udp: Ports = None,
    exec_: Annotated[
        str | None,
        typer.Option(
            "--exec", metavar="CMD", help="Run this shell command in the Pod, and exit with its status."
        ),
    ] = None,
    vip_offset: Annotated[
        int, typer.Option(min=2, max=254, help="Address of the handler in the Subnet: 3 is 10.80.0.3.")
    ] = 3,
    name: Annotated[str, typer.Option("--name", help="Name of the lab in which the handler runs.")] = "serve",
    allow_read: Readable = None,
    reload: Reload = False,
    no_offload: NoOffload = False,
    log_level: LogLevel = "",
) -> None:
    """Serve a handler to a Pod in a temporary VPC.

    The VPC has one Subnet, 10.80.0.0/24, and one Pod, 10.80.0.10. The handler listens at 10.80.0.3. Without
    --exec, it serves until Ctrl-C.
    """
    need_root("serve")
    from juneau.lab import run_in_process
    from juneau.lab.lab import Lab
    from juneau.lab.serve_command_manifests import CIDR, POD, POD_ADDRESS, manifests
    from juneau.services.load import ServiceReference, load_package, own_services, packages
    from juneau.services.runtime.service_host import check

    vip = CIDR.network_address + vip_offset
    if vip == POD_ADDRESS:
        raise typer.BadParameter(f"{vip} is the Pod's own address", param_hint="--vip-offset")
    [package] = packages(
        [ServiceReference(handler, tuple(tcp or ()), tuple(udp or ()), vip_offset)], installed=False
    )
    [service] = load_package(package)
    check([service])
    settings = named(name, no_offload)
    progress = Progress()
    warnings_to_stderr()
    lab = Lab(
        settings,
        manifests(),
        own_services(),
        packages=[package],
        in_workers=[service],
        workers=worker_settings(settings, allow_read, reload),
        report=progress,
    )
    for warning in lab.warnings:
        warn(warning)

    async def main(lab: Lab) -> int:
        from juneau.lab.foreground_commands import run_in_pod
        from juneau.lab.state import find_pod

        progress("")
        where = ", ".join(await lab.addresses_of(service.name))
        if exec_ is not None:
            print(f"juneau: {service.name} answers at {where}", file=sys.stderr, flush=True)
            return await run_in_pod(["sh", "-c", exec_], find_pod(settings, POD))
        print(
            f"{service.name} answers at {where}; from its Pod: juneau lab exec --name {name} {POD} -- CMD",
            flush=True,
        )
        return await run_in_process.wait_for_signal(lab)

    raise typer.Exit(run_in_process.run(lab, main))
