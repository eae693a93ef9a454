"""`juneau lab`: runs VPCs, Pods and services on this machine, from manifests."""

from __future__ import annotations

import json
import logging
import os
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from juneau.cli import completion
from juneau.cli.cidr_options import ExtraPodCidrs, extra_pod_cidrs
from juneau.cli.command_list import CommandGroup
from juneau.cli.manifest_files import (
    Files,
    ManifestNamespace,
    MoreFiles,
    read_manifests,
    warn_of_pods_outside_vpcs,
)
from juneau.cli.tenancy_options import AllowedServers, AllowSubnetOverlap, Strict, tenancy
from juneau.cli.terminal_output import (
    FAILED,
    USAGE,
    Format,
    LogLevel,
    OutputOption,
    Progress,
    emit_json,
    emit_table,
    fail,
    handled,
    need_root,
    seconds,
    warn,
    warnings_to_stderr,
)
from juneau.cli.third_party_service_flags import (
    ServiceAddresses,
    ServiceEnv,
    ServiceMemory,
    ServiceMetrics,
    ServiceReloadOnSecret,
    ServiceSecrets,
    ServiceState,
    ServiceTmp,
    ServiceWorkers,
    service_options,
)

if TYPE_CHECKING:
    from juneau.lab.lab import Lab
    from juneau.lab.settings import LabSettings
    from juneau.supervision.settings import WorkerSettings

app = typer.Typer(
    cls=CommandGroup,
    help="Run VPCs, Pods and services on this machine, from manifests.",
    no_args_is_help=True,
)

Services = Annotated[
    list[str] | None,
    typer.Option(
        "--service",
        metavar="FILE:NAME",
        help="A VpcService class or a web application to run beside the installed ones. May be repeated.",
    ),
]
Name = Annotated[
    str,
    typer.Option(
        "--name",
        envvar="JUNEAU_LAB",
        autocompletion=completion.labs,
        help="Name of the lab. Several labs can be up at once.",
    ),
]
NoOffload = Annotated[bool, typer.Option("--no-offload", help="Turn off GSO and checksum offload (slow).")]
AuditPolicies = Annotated[
    bool, typer.Option("--audit-policies", help="Count packets that NetworkPolicies deny, but forward them.")
]
NoKernelDnsCache = Annotated[
    bool, typer.Option("--no-kernel-dns-cache", help="Do not answer repeated DNS queries in BPF.")
]
Readable = Annotated[
    list[Path] | None,
    typer.Option(help="Let services read this file or directory, such as a certificate. May be repeated."),
]
Reload = Annotated[
    bool, typer.Option("--reload", help="Load services again when their source files have changed.")
]
Timeout = Annotated[
    str,
    typer.Option(
        help="How long to wait for a service's start, or for the next Pod to be ready, such as 30s or 5m."
        " Without this option, a service gets 5m."
    ),
]
Uplink = Annotated[
    bool,
    typer.Option("--uplink", help="Give ordinary Pods and NATGateways egress through this machine."),
]
_COMMAND_FOLLOWS = {"allow_interspersed_args": False}


@app.command()
@handled
def up(
    context: typer.Context,
    files: Files,
    more: MoreFiles = None,
    detach: Annotated[
        bool, typer.Option("--detach", "-d", help="Return once the lab is up, and leave it running.")
    ] = False,
    services: Services = None,
    allow_read: Readable = None,
    reload: Reload = False,
    no_offload: NoOffload = False,
    log_level: LogLevel = "",
    name: Name = "lab",
    output: OutputOption = Format.table,
    ready_fd: Annotated[int, typer.Option(hidden=True)] = -1,
    timeout: Timeout = "2m",
    strict: Strict = False,
    servers: AllowedServers = None,
    audit_policies: AuditPolicies = False,
    uplink: Uplink = False,
    extra_pod_cidr: ExtraPodCidrs = None,
    overlap: AllowSubnetOverlap = False,
    namespace: ManifestNamespace = "",
    no_kernel_dns_cache: NoKernelDnsCache = False,
    service_secret: ServiceSecrets = None,
    service_workers: ServiceWorkers = None,
    service_address: ServiceAddresses = None,
    service_state: ServiceState = None,
    service_metrics: ServiceMetrics = None,
    service_env: ServiceEnv = None,
    service_memory: ServiceMemory = None,
    service_tmp: ServiceTmp = None,
    service_reload_on_secret: ServiceReloadOnSecret = None,
) -> None:
    """Start a lab; Ctrl-C takes it down."""
    need_root("lab up")
    settings = named(name, no_offload, audit_policies, no_kernel_dns_cache)
    settings = _with_timeout(settings, timeout, context)
    settings = replace(settings, tenancy=tenancy(strict, servers, overlap), uplink=uplink)
    settings = replace(settings, extra_pod_cidrs=extra_pod_cidrs(extra_pod_cidr))
    options = service_options(
        service_secret,
        service_workers,
        service_address,
        service_state,
        metrics=service_metrics,
        env=service_env,
        memory=service_memory,
        tmp=service_tmp,
        reload_on_secret=service_reload_on_secret,
    )
    paths = [*files, *(more or [])]
    workers = replace(worker_settings(settings, allow_read, reload), options=options)
    if detach:
        arguments = _up_arguments(paths, services or [], workers, no_offload, name)
        if uplink:
            arguments.append("--uplink")
        if namespace:
            arguments.append(f"--namespace={namespace}")
        arguments += [f"--extra-pod-cidr={each}" for each in settings.extra_pod_cidrs]
        if audit_policies:
            arguments.append("--audit-policies")
        if no_kernel_dns_cache:
            arguments.append("--no-kernel-dns-cache")
        if settings.service_start_timeout_s is not None:
            arguments += ["--timeout", timeout]
        status = _detached([*arguments, *settings.tenancy.arguments()])
        _show_up(status, output, name)
        return
    progress = _progress(ready_fd)
    lab = _lab(settings, paths, namespace, services or (), workers, progress)

    async def main(lab: Lab) -> int:
        from juneau.lab.run_in_process import wait_for_signal

        progress("")
        status = await lab.status()
        if isinstance(progress, _PipeProgress):
            progress.ready(status, lab.state.log)
        else:
            _show_up(status, output, name)
        return await wait_for_signal(lab)

    raise typer.Exit(_run(lab, main))


@app.command(context_settings=_COMMAND_FOLLOWS)
@handled
def run(
    context: typer.Context,
    files: Files,
    command: Annotated[
        list[str], typer.Argument(metavar="-- CMD...", help="The command to run on the host.")
    ],
    services: Services = None,
    allow_read: Readable = None,
    reload: Reload = False,
    no_offload: NoOffload = False,
    log_level: LogLevel = "",
    name: Name = "lab",
    timeout: Timeout = "2m",
    strict: Strict = False,
    servers: AllowedServers = None,
    audit_policies: AuditPolicies = False,
    uplink: Uplink = False,
    extra_pod_cidr: ExtraPodCidrs = None,
    overlap: AllowSubnetOverlap = False,
    namespace: ManifestNamespace = "",
    no_kernel_dns_cache: NoKernelDnsCache = False,
    service_secret: ServiceSecrets = None,
    service_workers: ServiceWorkers = None,
    service_address: ServiceAddresses = None,
    service_state: ServiceState = None,
    service_metrics: ServiceMetrics = None,
    service_env: ServiceEnv = None,
    service_memory: ServiceMemory = None,
    service_tmp: ServiceTmp = None,
    service_reload_on_secret: ServiceReloadOnSecret = None,
) -> None:
    """Start a lab, run CMD on the host, take the lab down.

    CMD is not confined: see `juneau run`. At the end, the denials in the Vpcs' flow logs are shown. The exit
    status is that of CMD.
    """
    need_root("lab run")
    argv = _after_dashes(command)
    settings = named(name, no_offload, audit_policies, no_kernel_dns_cache)
    settings = _with_timeout(settings, timeout, context)
    settings = replace(settings, tenancy=tenancy(strict, servers, overlap), uplink=uplink)
    settings = replace(settings, extra_pod_cidrs=extra_pod_cidrs(extra_pod_cidr))
    progress = _progress()
    options = service_options(
        service_secret,
        service_workers,
        service_address,
        service_state,
        metrics=service_metrics,
        env=service_env,
        memory=service_memory,
        tmp=service_tmp,
        reload_on_secret=service_reload_on_secret,
    )
    workers = replace(worker_settings(settings, allow_read, reload), options=options)
    lab = _lab(settings, files, namespace, services or (), workers, progress)

    async def main(lab: Lab) -> int:
        from juneau.lab.foreground_commands import run_on_host

        progress("")
        return await run_on_host(argv, lab)

    raise typer.Exit(_run_and_show_denials(lab, main))


@app.command(name="exec", context_settings=_COMMAND_FOLLOWS)
@handled
def exec_(
    pod: Annotated[
        str, typer.Argument(autocompletion=completion.pods, help="The Pod: NAME or NAMESPACE/NAME.")
    ],
    command: Annotated[list[str], typer.Argument(metavar="-- CMD...", help="The command to run.")],
    name: Name = "lab",
) -> None:
    """Run CMD inside a Pod, on this terminal.

    The exit status is that of CMD; 126: CMD cannot be run, 127: CMD was not found.
    """
    need_root("lab exec")
    argv = _after_dashes(command)
    from juneau.lab.state import find, find_pod
    from juneau.node.networking import exec_in_pod

    settings = named(name)
    find(settings)
    record = find_pod(settings, pod)
    os.environ |= record.env
    raise typer.Exit(exec_in_pod.main([*record.entry(), *argv]))


@app.command()
@handled
def status(name: Name = "lab", output: OutputOption = Format.table) -> None:
    """Show the Pods of a lab, their commands, and the services."""
    from juneau.lab.state import StateDir, find
    from juneau.node.observe.client import get

    need_root("lab status")
    settings = named(name)
    find(settings)
    _show(get(StateDir(settings.state_dir).api, "status"), output)


@app.command()
@handled
def down(name: Name = "lab", output: OutputOption = Format.table) -> None:
    """Take a lab down, or clean up after one that crashed."""
    need_root("lab down")
    from juneau.lab import teardown

    progress = Progress()
    removed = teardown.down(named(name), report=progress)
    progress("")
    if output is Format.json:
        emit_json({"lab": name, "removed": removed})
    else:
        print(
            "\n".join(f"removed {what}" for what in removed) or f"lab {name!r} is not up: nothing to remove"
        )


def control_socket(name: str) -> Path:
    """Return the path of the control socket of the lab `name`. If that lab has no state on this machine,
    return that of a cluster's node daemon.

    Raise LabError if there is neither, or if the lab has crashed.
    """
    from juneau.lab.state import StateDir, find
    from juneau.node import CONTROL

    settings = named(name)
    state = StateDir(settings.state_dir)
    if state.read() is None and CONTROL.exists():
        return CONTROL
    find(settings)
    return state.control


def named(
    name: str, no_offload: bool = False, audit_policies: bool = False, no_kernel_dns_cache: bool = False
) -> LabSettings:
    from juneau.lab.settings import lab_settings

    try:
        return lab_settings(
            name,
            offload=not no_offload,
            audit_policies=audit_policies,
            kernel_dns_cache=not no_kernel_dns_cache,
        )
    except ValueError as error:
        fail(str(error), USAGE)


def _after_dashes(command: list[str]) -> list[str]:
    """Return `command` without a leading `--`, which Typer leaves there if a positional argument precedes it.
    Raise BadParameter if nothing remains.
    """
    rest = command[1:] if command[:1] == ["--"] else command
    if not rest:
        raise typer.BadParameter("missing", param_hint="CMD")
    return rest


def _progress(ready_fd: int = -1) -> Progress:
    handler = warnings_to_stderr()
    return _PipeProgress(ready_fd, handler) if ready_fd >= 0 else Progress()


def _lab(
    settings: LabSettings,
    files: Sequence[Path],
    namespace: str,
    references: Sequence[str],
    workers: WorkerSettings,
    progress: Progress,
) -> Lab:
    """Read the manifests in `files`, load the services, and return a lab that is not up yet.

    `namespace` is the value of `-n`. `references` name services as `FILE_OR_MODULE:NAME`, which run beside
    the installed ones. Raise ManifestError or LoadError before anything is created.
    """
    from juneau.lab.lab import Lab

    found = read_manifests(files, namespace)
    warn_of_pods_outside_vpcs(found, namespace)
    lab = Lab(settings, found, references=references, workers=workers, report=progress)
    for warning in lab.warnings:
        warn(warning)
    return lab


def worker_settings(settings: LabSettings, readable: Sequence[Path] | None, reload: bool) -> WorkerSettings:
    from juneau.supervision.settings import WorkerSettings

    return WorkerSettings(settings.state_dir, readable=tuple(readable or ()), reload=reload)


def _run(lab: Lab, main: Callable[[Lab], Awaitable[int]]) -> int:
    from juneau.lab import run_in_process

    try:
        return run_in_process.run(lab, main)
    finally:
        lab.report("")


def _run_and_show_denials(lab: Lab, main: Callable[[Lab], Awaitable[int]]) -> int:
    """Run the lab with `main`, print a summary of the denied flows, and return the exit status.

    The node daemon logs the last flows when it exits, and the teardown then deletes the log. So the log is
    opened before `main` starts.
    """
    from juneau.model.denials import by_rule, summary

    with ExitStack() as files:
        log: Iterable[bytes] = ()

        def open_log_first(lab: Lab) -> Awaitable[int]:
            nonlocal log
            log = files.enter_context(lab.state.node_log.open("rb"))
            return main(lab)

        code = _run(lab, open_log_first)
        for line in summary(log, by_rule):
            print(f"juneau: {line}", file=sys.stderr)
    return code


# --- --detach: runs `juneau lab up` again as a daemon, which reports its progress over a pipe ---------------


class _PipeProgress(Progress):
    """Sends the progress of a detached lab over a pipe to the `juneau lab up` command that started it.

    If that command exits before the lab is up, this process gets SIGTERM, which takes the lab down.
    """

    def __init__(self, fd: int, terminal: logging.Handler) -> None:
        from juneau.linux.parent_death import signal_at_end

        super().__init__()
        self._pipe = os.fdopen(fd, "w")
        self._terminal = terminal
        signal_at_end(signal.SIGTERM)

    def __call__(self, text: str) -> None:
        if not self._pipe.closed:
            self._send({"step": text})

    def ready(self, status: dict[str, Any], path: Path) -> None:
        """Tell the waiting `juneau lab up` command that the lab is up: send it the lab's `status`, and close
        the pipe. From now on, stdout and stderr go to the log at `path`, and the lab outlives that command.
        """
        from juneau.linux.parent_death import signal_at_end

        signal_at_end(0)  # first, because the reader exits as soon as it has the status
        self._send({"ready": status})
        self._pipe.close()
        logging.getLogger().removeHandler(self._terminal)
        with path.open("ab") as log:
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)

    def _send(self, message: dict[str, Any]) -> None:
        try:
            print(json.dumps(message), file=self._pipe, flush=True)
        except BrokenPipeError:  # the reader exited before the parent-death signal was set or delivered
            with suppress(BrokenPipeError):
                self._pipe.close()
            os.kill(os.getpid(), signal.SIGTERM)


def _with_timeout(settings: LabSettings, timeout: str, context: typer.Context) -> LabSettings:
    timeout_s = seconds(timeout, "--timeout")
    source = context.get_parameter_source("timeout")
    if source is not None and source.name == "DEFAULT":  # it is too short for a service that loads a model
        return replace(settings, start_timeout_s=timeout_s)
    return replace(settings, start_timeout_s=timeout_s, service_start_timeout_s=timeout_s)


def _up_arguments(
    paths: Sequence[Path],
    services: Sequence[str],
    workers: WorkerSettings,
    no_offload: bool,
    name: str,
) -> list[str]:
    arguments = ["lab", "up", "--name", name]
    arguments += [part for path in paths for part in ("-f", str(path))]
    arguments += [part for service in services for part in ("--service", service)]
    arguments += workers.arguments()
    return arguments + (["--no-offload"] if no_offload else [])


def _detached(arguments: Sequence[str]) -> dict[str, Any]:
    """Start the lab in a background process that runs `juneau` with `arguments`, and return the lab's status,
    as JSON data, once it is up.

    If that process ends earlier, exit with its exit status, or with 1 if that is 0 or it was killed.
    """
    reading, writing = os.pipe()
    program = [sys.executable, "-P", "-m", "juneau.cli.main", *arguments, "--ready-fd", str(writing)]
    child = subprocess.Popen(
        program,
        pass_fds=(writing,),
        stdin=None if "-" in arguments else subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        start_new_session=True,
    )
    os.close(writing)
    progress = Progress()
    try:
        with os.fdopen(reading) as pipe:
            for line in pipe:
                message: dict[str, Any] = json.loads(line)
                if "ready" in message:
                    ready: dict[str, Any] = message["ready"]
                    return ready
                progress(message["step"])
        code = child.wait()
    except KeyboardInterrupt:
        child.terminate()
        child.wait()
        raise
    finally:
        progress("")
    if code < 0:
        fail(f"lab up: killed by signal {-code}", FAILED)
    raise typer.Exit(code or FAILED)


# --- tables -------------------------------------------------------------------------------------------------


def _show_up(status: dict[str, Any], output: Format, name: str) -> None:
    _show(status, output)
    if output is Format.table:
        option = "" if name == "lab" else f" --name {name}"
        pod = status["pods"][0]["name"] if status["pods"] else "POD"
        print(
            f"\nenter a Pod:  juneau lab exec{option} {pod} -- sh"
            f"\nread the log: juneau lab logs{option} --follow"
            f"\ntake it down: juneau lab down{option}",
            flush=True,
        )


def _show(status: dict[str, Any], output: Format) -> None:
    if output is Format.json:
        emit_json(status)
        return
    print(f"lab {status['lab']}: {status['phase']}, pid {status['pid']}, since {status['since']}")
    print(f"log: {status['log']}")
    print(f"log of the node and its services: {status['nodeLog']}\n")
    pods = [
        (f"{p['namespace']}/{p['name']}", p["vpc"], p["subnet"], p["ip"], _containers(p["containers"]))
        for p in status["pods"]
    ]
    emit_table(("POD", "VPC", "SUBNET", "ADDRESS", "COMMAND"), pods)
    for pod in status["pods"]:
        for name, container in pod["containers"].items():
            if container["state"].startswith("exited") and container["state"] != "exited 0":
                print(f"output of {pod['namespace']}/{pod['name']}, {name}: {container['log']}")
    print()
    rows = [(s["service"], s["vpc"], s["subnet"], s["address"], service_state(s)) for s in status["services"]]
    emit_table(("SERVICE", "VPC", "SUBNET", "ADDRESS", "STATE"), rows)
    if status["workers"]:
        print()
        workers = [
            (w["name"], w["pid"] or "-", w["events"].get("worker.restarts", 0), w["problem"] or "runs")
            for w in status["workers"]
        ]
        emit_table(("WORKER", "PID", "RESTARTS", "STATE"), workers)
    if status["clusterServices"]:
        print()
        services = [
            (f"{s['namespace']}/{s['name']}", s["vpc"], s["clusterIP"]) for s in status["clusterServices"]
        ]
        emit_table(("KUBERNETES SERVICE", "VPC", "CLUSTER-IP"), services)
    if status["vpcEndpoints"]:
        print()
        endpoints = [
            (e["name"], e["vpc"], e["address"], e["ready"], e["message"]) for e in status["vpcEndpoints"]
        ]
        emit_table(("VPCENDPOINT", "VPC", "ADDRESS", "READY", "MESSAGE"), endpoints)
    if "nodeError" in status:
        print(f"\nthe node daemon does not respond; it is restarted if it has exited: {status['nodeError']}")


def service_state(row: dict[str, Any]) -> str:
    """Return the text of the table column STATE for `row`, a service's status as the node daemon reports it:
    the service's error, or else "not ready: REASON", or else "bound".
    """
    if row["error"]:
        return str(row["error"])
    reason = row.get("notReady")
    if reason:
        return f"not ready: {reason}"
    return "bound"


def _containers(containers: dict[str, dict[str, str]]) -> str:
    return ", ".join(f"{name}: {container['state']}" for name, container in containers.items()) or "-"
