"""`juneau serve`: runs one handler in a temporary VPC."""

from __future__ import annotations

import os
import re
import sys
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated, Final, Literal, NamedTuple

import typer

from juneau.cli.lab import NoOffload, Readable, Reload, named, worker_settings
from juneau.cli.terminal_output import (
    USAGE,
    LogLevel,
    Progress,
    fail,
    handled,
    need_root,
    warn,
    warnings_to_stderr,
)

if TYPE_CHECKING:
    from juneau.lab.settings import LabSettings
    from juneau.supervision.settings import WorkerSettings
    from juneau.worker.load import ServiceReference

_USE_LOCAL: Final = "; add --local to serve at 127.0.0.1 instead"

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
            help="A VpcService class, a handler function, a web application (ASGI, WSGI or aiohttp), or a"
            " function that returns one or runs an asyncio server.",
        ),
    ],
    tcp: Ports = None,
    udp: Ports = None,
    interface: Annotated[
        Literal["asgi", "wsgi"] | None,
        typer.Option(help="The interface of a web application whose arguments do not show it."),
    ] = None,
    exec_: Annotated[
        str | None,
        typer.Option(
            "--exec",
            metavar="CMD",
            help="Run this shell command in the Pod, and exit with its status. With --local it runs on this"
            " machine, with the local port for the lowest of the service's ports in $JUNEAU_PORT.",
        ),
    ] = None,
    vip_offset: Annotated[
        int | None,
        typer.Option(
            min=2,
            max=254,
            help="Address in the Subnet: 5 is 10.80.0.5. Default: 3, or the class's own.",
        ),
    ] = None,
    name: Annotated[str, typer.Option("--name", help="Name of the lab in which the handler runs.")] = "serve",
    allow_read: Readable = None,
    reload: Reload = False,
    no_offload: NoOffload = False,
    log_level: LogLevel = "",
    local: Annotated[
        bool, typer.Option("--local", help="Without root: listen at 127.0.0.1, and relay clients as the Pod.")
    ] = False,
    local_port: Annotated[
        list[str] | None,
        typer.Option(
            metavar="LOCAL[:PORT]",
            help="With --local: listen at LOCAL instead of the handler's PORT; 0: at a free port. May be"
            " repeated.",
        ),
    ] = None,
    capture: Annotated[
        Path | None, typer.Option(metavar="FILE", help="With --local: write the VPC's packets as pcapng.")
    ] = None,
    service_state: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="The service's state directory. Default: in ~/.local/state/juneau."),
    ] = None,
    setting: Annotated[
        list[str] | None,
        typer.Option(
            metavar="FIELD=VALUE",
            help="A setting of the service, as in a Vpc: mostNames=3, or servers=[a, b]. VALUE is YAML,"
            " except for a field that takes text. May be repeated.",
        ),
    ] = None,
    service_secret: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            exists=True,
            file_okay=False,
            resolve_path=True,
            help="The service's Secret: a directory with a file for each key.",
        ),
    ] = None,
    add_host: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME=ADDRESS",
            help="With --local: the service finds this name, such as that of a cluster's Service, at this"
            " address. It applies to Python's getaddrinfo, not to lookups in C. May be repeated.",
        ),
    ] = None,
) -> None:
    """Serve a handler to a Pod in a temporary VPC.

    The VPC has one Subnet, 10.80.0.0/24, and one Pod, 10.80.0.10. The handler listens at 10.80.0.3. Without
    --exec, it serves until Ctrl-C.
    """
    if not local:
        if local_port or capture:
            fail("serve: --local-port and --capture need --local (in a lab, use `juneau capture`)", USAGE)
        if add_host:
            fail("serve: --add-host needs --local (in a lab, give `juneau lab up` a Service)", USAGE)
        need_root("serve", _USE_LOCAL)
    from juneau.serve_local import CIDR, POD_ADDRESS
    from juneau.worker.load import ServiceReference

    vip = CIDR.network_address + (vip_offset or 0)
    if vip == POD_ADDRESS:
        raise typer.BadParameter(f"{vip} is the Pod's own address", param_hint="--vip-offset")
    if interface is not None:
        handler = f"{handler}[{interface}]"
    reference = ServiceReference(handler, tuple(tcp or ()), tuple(udp or ()), vip_offset)
    if local:
        from juneau.serve_local import command, worker

        if name != "serve":
            warn("--name has no effect with --local, which has no lab")
        ports = _local_ports(local_port or [])
        with _state_directory(service_state, reference, "local") as state:
            config = worker.Config(
                reference,
                reload,
                not no_offload,
                str(state),
                tuple(map(str, allow_read or ())),
                settings=tuple(setting or ()),
                secret=str(service_secret or ""),
                hosts=_hosts(add_host or []),
            )
            raise typer.Exit(command.serve(config, ports, exec_, capture))

    from juneau.lab.state import LabError
    from juneau.node.process.doctor import missing_for_labs
    from juneau.packetplane import PlaneError

    settings = named(name, no_offload)
    try:
        with _state_directory(service_state, reference, "lab") as state:
            workers = worker_settings(settings, allow_read, reload)
            raise typer.Exit(
                _in_lab(reference, settings, exec_, workers, _Given(state, service_secret, setting or []))
            )
    except (LabError, PlaneError, ModuleNotFoundError):
        missing = missing_for_labs()
        if missing:
            fail(f"serve: a lab cannot run here: {missing} (see juneau doctor){_USE_LOCAL}", USAGE)
        raise


@contextmanager
def _state_directory(given: Path | None, reference: ServiceReference, place: str) -> Iterator[Path]:
    """Create and yield the service's state directory, which is `given` or else a default one.

    Each source file or package has its own default, which is removed afterwards if it is empty. If the
    default cannot be created, a temporary directory is used. `place` is "lab" or "local". These have separate
    defaults, because in a lab the directory belongs to the user id of the worker process.
    """
    code = str(reference.source or f"{Path.cwd()}/{reference.name.partition(':')[0]}")
    home = Path(os.environ.get("XDG_STATE_HOME") or "~/.local/state")
    name = Path(code.removesuffix("/__init__.py")).stem
    default = home / "juneau" / place / f"{name}-{zlib.crc32(os.fsencode(code)):08x}"
    directory = Path(os.path.expanduser(given or default)).resolve()
    with ExitStack() as undo:
        try:
            directory.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            problem = f"make {directory}: {str(error.strerror).lower()}"
            if given is not None:
                fail(f"--service-state: {problem}", USAGE)
            warn(f"{problem} (the service's state is temporary; choose a place with --service-state)")
            directory = Path(undo.enter_context(TemporaryDirectory(prefix="juneau-")))
        try:
            yield directory
        finally:
            with suppress(OSError):  # unless the service has used it
                if given is None:
                    directory.rmdir()


def _local_ports(texts: list[str]) -> dict[int, int]:
    """Parse the values of --local-port, LOCAL or LOCAL:PORT, into a mapping from the service's PORT to LOCAL,
    the port at 127.0.0.1. A value without PORT must be the only value, and gets the key 0 (`ONLY_PORT`),
    which stands for the service's only port. Exit if a value is invalid.
    """
    from juneau.serve_local.command import ONLY_PORT

    ports: dict[int, int] = {}
    for text in texts:
        found = re.fullmatch(r"([0-9]{1,5})(?::([1-9][0-9]{0,4}))?", text)
        if found is None or max(map(int, found.groups("0"))) > 65535:
            fail(f"--local-port {text}: not LOCAL or LOCAL:PORT, up to 65535 (such as 5300:53)", USAGE)
        port = int(found[2] or ONLY_PORT)
        if port in ports or (port == ONLY_PORT and len(texts) > 1):
            fail(f"--local-port {text}: ambiguous (write LOCAL:PORT once for each port)", USAGE)
        ports[port] = int(found[1])
    return ports


def _hosts(texts: list[str]) -> tuple[tuple[str, str], ...]:
    """Parse the values of --add-host, and return pairs of a name and its address."""
    found = []
    for text in texts:
        name, _, address = text.partition("=")
        try:
            ip_address(address)
            is_valid = bool(name)
        except ValueError:
            is_valid = False
        if not is_valid:
            fail(
                f"--add-host {text}: not NAME=ADDRESS (such as redis.data.svc.cluster.local=127.0.0.1)", USAGE
            )
        found.append((name, address))
    return tuple(found)


class _Given(NamedTuple):
    """The state directory, the Secret's directory and the settings that the user gives the service."""

    state: Path
    secret: Path | None
    settings: list[str]


def _in_lab(
    reference: ServiceReference,
    settings: LabSettings,
    exec_: str | None,
    workers: WorkerSettings,
    given: _Given,
) -> int:
    from juneau.lab import run_in_process
    from juneau.lab.lab import Lab
    from juneau.lab.serve_command_manifests import manifests
    from juneau.model import addressing
    from juneau.serve_local import POD
    from juneau.services.packages import packages
    from juneau.supervision.settings import ServiceOptions, normalized
    from juneau.worker.host.service_checks import check
    from juneau.worker.load import load_package
    from juneau.worker.setting_flags import vpc_settings

    [package] = packages([reference], installed=False)
    [service] = load_package(package)
    check([service])

    name = settings.name
    key = normalized(package.name)
    options = ServiceOptions()
    # One process serves an address, so a handler at that of DNS runs with the built-in services. That process
    # has no state directory.
    if service.offset != addressing.DNS:
        options = replace(options, state={key: given.state})
    if given.secret is not None:
        options = replace(options, secrets={key: given.secret})

    progress = Progress()
    warnings_to_stderr()
    lab = Lab(
        settings,
        manifests(vpc_settings(service, given.settings)),
        packages=[package],
        workers=replace(workers, options=options),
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

    return run_in_process.run(lab, main)
