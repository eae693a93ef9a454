"""`juneau capture`: packets of a running lab or of a node, for Wireshark."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from juneau.cli import completion
from juneau.cli.lab import Name, control_socket, named
from juneau.cli.terminal_output import handled, need_root


def register(app: typer.Typer) -> None:
    app.command()(capture)


@handled
def capture(
    write: Annotated[
        Path, typer.Option("--write", "-w", metavar="FILE", help="The pcapng file to write; '-' is stdout.")
    ],
    pod: Annotated[
        str,
        typer.Option(autocompletion=completion.pods, help="Capture only this Pod: NAME or NAMESPACE/NAME."),
    ] = "",
    vpc: Annotated[str, typer.Option(help="Capture only this VPC.")] = "",
    duration: Annotated[float, typer.Option(min=0, help="Stop after this many seconds; 0: no limit.")] = 0,
    count: Annotated[int, typer.Option(min=0, help="Stop after this many packets; 0: no limit.")] = 0,
    name: Name = "lab",
) -> None:
    """Capture packets of the VPCs' stacks to a pcapng file.

    The file has an interface for each Pod, named VPC/POD; inbound packets come from the Pod. A dropped
    packet has the reason as its comment. Without a limit, the capture runs until Ctrl-C.
    """
    need_root("capture")
    from juneau.lab.state import find_pod
    from juneau.node import CONTROL
    from juneau.node.observe.capture_file_writer import STDOUT, save

    if write == STDOUT and sys.stdout.isatty():
        raise typer.BadParameter("stdout is a terminal, and pcapng is binary (redirect it)", param_hint="-w")
    control = control_socket(name)
    if pod and control != CONTROL:
        pod = find_pod(named(name), pod).key
    elif pod and "/" not in pod:
        pod = f"default/{pod}"
    query = {"pod": pod, "vpc": vpc, "duration": duration, "count": count}

    def begun() -> None:
        print(f"capturing to {write}; Ctrl-C ends it", file=sys.stderr, flush=True)

    saved = save(control, write, query, begun)
    lost = f", {saved.lost} lost because they came faster than they were written" if saved.lost else ""
    print(f"{saved.packets} packets{lost}", file=sys.stderr)
