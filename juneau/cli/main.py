"""The `juneau` command with all its sub-commands."""

from __future__ import annotations

import atexit
import copy
import gc
import sys
from collections.abc import Mapping, Sequence
from typing import Annotated, ClassVar

from juneau.cli.missing_extras import explain, extra_of, version

if sys.platform == "win32":
    sys.exit("error: the command juneau needs Linux or macOS (on Windows, use WSL 2)")

try:
    import typer

    from juneau.cli import (
        bench,
        capture,
        controller,
        crds,
        dns_debug_commands,
        doctor,
        fast_start,
        fuzz,
        lab,
        lab_logs,
        manifests,
        new_service,
        node,
        object_commands,
        packetdrill,
        run,
        serve,
        tasks,
        traffic_commands,
        validate,
        web_status_page,
        worker,
    )
    from juneau.cli.command_list import CommandGroup
    from juneau.cli.escaped_output import escaped_output
except ModuleNotFoundError as missing:
    if sys.argv[1:] == ["--version"]:
        print(version())
        sys.exit()
    explain(missing, "")


class _TopLevel(CommandGroup):
    sections: ClassVar[Mapping[str, Sequence[str]]] = {
        "Services": ("serve", "new-service", "lab", "manifests"),
        "Objects of a lab": ("apply", "get", "describe", "wait", "delete", "audit"),
        "Traffic of a lab or node": (
            "services",
            "tasks",
            "conns",
            "flows",
            "dns",
            "trace",
            "drops",
            "denials",
            "capture",
            "status-page",
        ),
        "Tools": ("fuzz", "run", "packetdrill", "bench"),
        "The cluster": ("doctor", "validate", "explain", "crds", "node", "worker", "controller", "webhook"),
    }


app = typer.Typer(
    cls=_TopLevel,
    name="juneau",
    help="Run network services in VPCs, with a TCP/IP stack in userspace.",
    no_args_is_help=True,
    context_settings={"help_option_names": ["--help", "-h"]},
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
)
lab_logs.register(lab.app)
app.add_typer(lab.app, name="lab")
app.add_typer(dns_debug_commands.app, name="dns")
object_commands.register(app)
validate.register(app)
new_service.register(app)
manifests.register(app)
serve.register(app)
fuzz.register(app)
run.register(app)
traffic_commands.register(app)
tasks.register(app)
web_status_page.register(app)
capture.register(app)
doctor.register(app)
crds.register(app)
node.register(app)
worker.register(app)
controller.register(app)
packetdrill.register(app)
bench.register(app)


def _version(wanted: bool) -> None:
    if wanted:
        print(version())
        raise typer.Exit


@app.callback()
def root(
    context: typer.Context,
    _version: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="Print the version and exit.")
    ] = False,
) -> None:
    if context.invoked_subcommand not in ("serve", "run", "fuzz"):  # the user's own program prints there
        context.with_resource(escaped_output())


def only(name: str) -> typer.Typer:
    """Return a copy of `app` with only the sub-command `name`, or `app` itself if there is no such command.

    This saves time, because Typer builds the parsers of all sub-commands at each start.
    """
    one = copy.copy(app)
    one.registered_groups = [group for group in app.registered_groups if group.name == name]
    one.registered_commands = [
        command
        for command in app.registered_commands
        if command.callback and (command.name or command.callback.__name__.replace("_", "-")) == name
    ]
    return one if one.registered_groups or one.registered_commands else app


def main() -> None:
    if sys.argv[1:2] != ["serve"]:  # `serve` runs a user's code, whose finalizers must still run
        atexit.register(gc.freeze)  # skips the collections at exit: a quarter of a short command's time
    command = "".join(sys.argv[1:2])
    try:
        fast_start.configure(command)
        only(command)(prog_name="juneau")
    except ModuleNotFoundError as missing:
        explain(missing, extra_of(command))


if __name__ == "__main__":
    main()
