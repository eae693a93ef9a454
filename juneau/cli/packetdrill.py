"""`juneau packetdrill`: runs packetdrill scripts against the stack."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

if TYPE_CHECKING:
    from juneau.testing.packetdrill import Result


def register(app: typer.Typer) -> None:
    app.command("packetdrill")(packetdrill)


def packetdrill(
    paths: Annotated[
        list[Path], typer.Argument(metavar="PATH…", help="Scripts, or directories with *.pkt files.")
    ],
    profile: Annotated[
        Literal["linux", "freebsd", "juneau"], typer.Option(help="The system whose TCP the scripts expect.")
    ] = "linux",
    define: Annotated[
        list[str] | None, typer.Option("--define", "-D", help="Define this name for #ifdef. May be repeated.")
    ] = None,
    tolerance: Annotated[
        int, typer.Option(metavar="USEC", help="Allowed error of packet times, in µs. Scripts can change it.")
    ] = 4_000,
    ip_version: Annotated[
        Literal["ipv4", "ipv6"], typer.Option(help="Address family of scripts that have no --ip_version.")
    ] = "ipv4",
    iss: Annotated[
        int | None, typer.Option(help="Initial sequence number of the stack; 4294967295 wraps at once.")
    ] = None,
    shift: Annotated[int, typer.Option(help="Add this to the sequence numbers of the remote side.")] = 0,
    exclude: Annotated[
        list[str] | None, typer.Option(help="Skip scripts whose path contains this. May be repeated.")
    ] = None,
    junit: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Write the results to this file too, as JUnit XML.")
    ] = None,
    output: Annotated[
        Literal["text", "json"], typer.Option(help="Format of the results on stdout.")
    ] = "text",
    verbose: Annotated[bool, typer.Option("--verbose", "-v", help="Print every packet and call.")] = False,
) -> None:
    """Run packetdrill scripts in virtual time.

    Prints a line for each script, with a diff if it failed. Exit status: 0 if all scripts passed, 1 if one
    failed, 2 if there are none.
    """
    from juneau.testing.packetdrill import run_script, to_json, to_junit

    scripts = _scripts(paths, exclude or [])
    if not scripts:
        typer.echo("packetdrill: no script found (name *.pkt files, or directories with some)", err=True)
        raise typer.Exit(2)
    results = [
        run_script(
            path,
            profile=profile,
            defines=define or (),
            tolerance_us=tolerance,
            iss=iss,
            shift=shift,
            ip_version=ip_version,
        )
        for path in scripts
    ]
    if junit is not None:
        junit.write_text(to_junit(results), encoding="utf-8")
    if output == "json":
        typer.echo(to_json(results))
    else:
        _print(results, verbose)
    if not all(result.passed for result in results):
        raise typer.Exit(1)


def _scripts(paths: Sequence[Path], exclude: Sequence[str]) -> list[Path]:
    found = [
        script for path in paths for script in (sorted(path.rglob("*.pkt")) if path.is_dir() else [path])
    ]
    return [script for script in found if not any(part in str(script) for part in exclude)]


def _print(results: Sequence[Result], verbose: bool) -> None:
    from juneau.testing.packetdrill import summary

    for result in results:
        typer.echo(result.one_line())
        if verbose:
            typer.echo("".join(f"    {line}\n" for line in [*result.trace, *result.notes]), nl=False)
        if not result.passed:
            typer.echo(result.diff())
    typer.echo(summary(results))


if __name__ == "__main__":
    typer.run(packetdrill)
