"""`juneau doctor`: checks whether this machine can run a lab or be a node."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from juneau.cli.terminal_output import FAILED, Format, OutputOption, emit_json, handled, need_linux


def register(app: typer.Typer) -> None:
    app.command()(doctor)


@handled
def doctor(
    output: OutputOption = Format.table,
    cni_conf_dir: Annotated[
        Path | None, typer.Option(help="Check this as the chart's node.cniConfDir.")
    ] = None,
    cni_bin_dir: Annotated[
        Path | None, typer.Option(help="Check this as the chart's node.cniBinDir.")
    ] = None,
) -> None:
    """Check whether this machine can run a lab or be a node.

    It loads the BPF programs, without disturbing a daemon that runs.

    Each failed check says what to do. Checks marked "warn" are optional.
    """
    need_linux("a lab", "; `juneau serve --local` and the test kit do not")
    from juneau.node.process.doctor import checks

    found = list(checks(cni_conf_dir, cni_bin_dir))
    if output is Format.json:
        emit_json([check._asdict() for check in found])
    else:
        for check in found:
            if check.ok:
                mark = "ok  "
            elif check.needed:
                mark = "FAIL"
            else:
                mark = "warn"
            remedy = f"  → {check.remedy}" if check.remedy and not check.ok else ""
            print(f"{mark}  {check.what}: {check.found}{remedy}")
    if any(check.needed and not check.ok for check in found):
        raise typer.Exit(FAILED)
