"""`juneau tasks`: where the requests, handlers and tasks of services wait."""

from __future__ import annotations

import os
import sys
from typing import Annotated, Any, Final

import typer

from juneau.base.control_characters import escape_line
from juneau.cli.lab import Name, control_socket, named
from juneau.cli.terminal_output import FAILED, Format, OutputOption, emit_json, fail, handled, need_root
from juneau.worker_protocol import task_rows
from juneau.worker_protocol.task_rows import Row

_DEFAULT_LAB: Final = "lab"
_SHOWN_CLIENTS: Final = 3


def register(app: typer.Typer) -> None:
    app.command()(tasks)


@handled
def tasks(
    package: Annotated[str, typer.Argument(help="Show only the workers of this package.")] = "",
    vpc: Annotated[str, typer.Option(help="Show only the tasks of this Vpc.")] = "",
    name: Name = _DEFAULT_LAB,
    output: OutputOption = Format.table,
) -> None:
    """Show where the requests, handlers and tasks of services wait, the oldest first.

    Those that wait at the same place are shown once, with their count, the age of the oldest, and the calling
    Pods. The stack begins in the service's own code, and ends with the innermost call. No variable and no
    payload is shown. Without --name, this also asks each `juneau serve --local` of the same user.
    """
    found = _of_local_commands(package, vpc) if name == _DEFAULT_LAB else None
    if found is None:
        found = _of_node(name, package, vpc)
    elif not package and _is_lab_up(name):
        found += _of_node(name, package, vpc)

    rows = task_rows.checked(found)
    if output is Format.json:
        emit_json(rows)
    else:
        nothing = f"no request, handler or task of a service is running{vpc and f' in VPC {vpc}'}"
        print("\n\n".join(map(_describe, rows)) or nothing)

    silent = [row for row in found if isinstance(row, dict) and "error" in row]
    if silent:
        fail("\n".join(escape_line(f"ask {row.get('package')}: {row['error']}") for row in silent), FAILED)


def _of_local_commands(package: str, vpc: str) -> list[Any] | None:
    """Return the rows of each `juneau serve --local` that runs `package`, or None if there is none."""
    from juneau.base.package_env import normalized
    from juneau.serve_local import task_socket

    found = None
    for answer in task_socket.ask_all():
        match answer:
            case {"package": str(served), "tasks": rows} if normalized(package) in ("", normalized(served)):
                of_vpc = [row for row in task_rows.checked(rows) if vpc in ("", row["vpc"])]
                found = [*(found or ()), *(row | {"package": served} for row in of_vpc)]
    return found


def _is_lab_up(name: str) -> bool:
    """Return whether this user can ask the lab, which on Linux only root can."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return False
    from juneau.lab.state import StateDir

    return StateDir(named(name).state_dir).read() is not None


def _of_node(name: str, package: str, vpc: str) -> list[Any]:
    from juneau.node.observe.client import get

    need_root("tasks", "; this user runs no `juneau serve --local` of that package")
    rows = get(control_socket(name), "tasks", {"package": package, "vpc": vpc})
    return rows if isinstance(rows, list) else []


def _describe(row: Row) -> str:
    kind = row["kind"] if row["count"] == 1 else f"{row['kind']}s"
    heading = f"{row['count']} {kind} of {row['service'] or row['package']}"
    if row["vpc"]:
        heading += f" in VPC {row['vpc']}"
    if row["ageSeconds"] is not None:
        heading += f", for {row['ageSeconds']:.0f} s"

    clients = [f"{client['pod']} ({client['count']})" for client in row["clients"][:_SHOWN_CLIENTS]]
    if clients:
        heading += f", from {', '.join(clients)}"
    if len(row["clients"]) > _SHOWN_CLIENTS:
        heading += " and others"

    frames = [f"    {frame['file']}:{frame['line']} in {frame['function']}" for frame in row["stack"]]
    return "\n".join(map(escape_line, [heading, *frames]))
