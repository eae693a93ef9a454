"""`juneau lab logs`: what the services of a lab log, and what its Pods print."""

from __future__ import annotations

import sys
import time
from collections import deque
from collections.abc import Iterable
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from juneau.base.control_characters import escape_text
from juneau.cli import completion
from juneau.cli.lab import Name, named
from juneau.cli.terminal_output import USAGE, fail, handled, need_root, seconds

if TYPE_CHECKING:
    from juneau.lab.settings import LabSettings
    from juneau.lab.state import LabRecord, StateDir

_POLL_S: Final = 0.2


def register(app: typer.Typer) -> None:
    app.command()(logs)


@handled
def logs(
    package: Annotated[
        str,
        typer.Argument(
            metavar="[PACKAGE]",
            help="Show only what the services of this package or file log, for example hello.py.",
        ),
    ] = "",
    pod: Annotated[
        str,
        typer.Option(
            autocompletion=completion.pods,
            help="Show the output of this Pod instead: NAME or NAMESPACE/NAME.",
        ),
    ] = "",
    container: Annotated[
        str, typer.Option("--container", "-c", help="The container of the Pod. Default: the first one.")
    ] = "",
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Continue until Ctrl-C, or until the lab is down.")
    ] = False,
    tail: Annotated[int | None, typer.Option(min=0, help="Show only this many lines from the end.")] = None,
    since: Annotated[
        str, typer.Option(metavar="TIME", help="Show only what is newer, for example 30s, 10m or 2h.")
    ] = "",
    name: Name = "lab",
) -> None:
    """Show the log of a lab's node daemon and services, or the output of a Pod."""
    need_root("lab logs")
    if pod and (package or since):
        fail(f"lab logs --pod: not together with {'--since' if since else 'PACKAGE'}", USAGE)
    if container and not pod:
        fail("lab logs --container: needs --pod", USAGE)
    from juneau.lab import log_reader as files
    from juneau.lab.state import StateDir, find

    settings = named(name)
    state = StateDir(settings.state_dir)
    record = state.read() or find(settings)  # a lab that crashed has logs too
    path = _output(settings, pod, container) if pod else _log(state, record)
    chosen = [files.of_worker(_worker(settings, path, package))] if package else []
    if since:
        chosen.append(files.since(seconds(since, "lab logs --since")))
    file = files.LogFile(path)
    keeps_bytes = pod and not sys.stdout.isatty()  # a Pod's output need not be text

    def new_lines() -> Iterable[bytes]:
        lines: Iterable[bytes] = file.read()
        for choose in chosen:
            lines = filter(choose, lines)
        return lines if keeps_bytes else map(_escaped, lines)

    def rest() -> Iterable[bytes]:
        return chain(new_lines(), new_lines())  # the second read returns a last line without a newline

    _write(rest() if tail is None else deque(rest(), tail))
    while follow and record.alive:
        _write(new_lines())
        time.sleep(_POLL_S)
    if follow:
        _write(rest())
        print(f"lab {name!r} is down", file=sys.stderr)


def _escaped(line: bytes) -> bytes:
    return escape_text(line.decode(errors="backslashreplace").replace("\r\n", "\n")).encode()


def _write(lines: Iterable[bytes]) -> None:
    sys.stdout.buffer.writelines(lines)
    sys.stdout.buffer.flush()


def _log(state: StateDir, record: LabRecord) -> Path:
    """Return the path of the node daemon's log. If a lab that has finished starting has none, as with `juneau
    serve`, return that of the lab's own log.
    """
    return state.node_log if state.node_log.exists() or record.phase == "starting" else state.log


def _output(settings: LabSettings, pod: str, container: str) -> Path:
    from juneau.lab.state import LabError, find_pod

    found = find_pod(settings, pod)
    names = ", ".join(found.logs) or "none"
    wanted = container or found.container
    if wanted not in found.logs:
        raise LabError(f"no container {wanted or 'to show'} in Pod {found.key} (containers: {names})")
    if not container and len(found.logs) > 1:
        print(f"showing container {wanted} (select another with -c: {names})", file=sys.stderr)
    return Path(found.logs[wanted])


def _worker(settings: LabSettings, log: Path, wanted: str) -> str:
    """Return the name of the worker whose log records the user asks for. A worker is a process that runs the
    services of a package or source file.

    `wanted` is the name of a worker, of its source file, or of an installed service. Raise LabError unless
    exactly one worker matches.
    """
    from juneau.lab.log_reader import workers
    from juneau.lab.state import LabError, StateDir
    from juneau.node.observe.client import NodeError, get
    from juneau.services.packages import packages

    known = workers(log)
    try:
        known |= {worker["name"] for worker in get(StateDir(settings.state_dir).api, "status")["workers"]}
    except NodeError:  # the lab starts, or has crashed
        pass
    services = {service: package.name for package in packages() for service in package.names}
    workers_of = {part: name for name in known for part in (*name.split("+"), name)}  # "a+b": a shared worker
    found = workers_of.get(wanted) or workers_of.get(services.get(wanted, ""))
    if found:
        return found
    files = [name for part, name in workers_of.items() if wanted in (Path(part).name, Path(part).stem)]
    files = list(dict.fromkeys(files))
    if len(files) == 1:
        return files[0]

    if any(wanted in (pod.key, pod.name) for pod in StateDir(settings.state_dir).pods()):
        hint = f"for the output of the Pod, use --pod {wanted}"
    else:
        names = ", ".join(sorted(known)) or "none; without a name, the log of built-in services is shown"
        hint = f"packages: {names}"
    raise LabError(f"no package {wanted} with services in lab {settings.name!r} ({hint})")
