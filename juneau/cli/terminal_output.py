"""Shared by all sub-commands: exit statuses, error lines, progress on stderr, tables and JSON on stdout."""

from __future__ import annotations

import functools
import json
import logging
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any, Final, NoReturn, ParamSpec, TypeVar

import typer

from juneau.base import log_levels
from juneau.base.control_characters import escape_line
from juneau.base.sudo import sudo_juneau
from juneau.cli.escaped_output import unescaped

if TYPE_CHECKING:
    from rich.status import Status

FAILED: Final = 1
"""The exit status of a command that was tried and failed."""
USAGE: Final = 2
"""The exit status of a command that was not tried, because its options, manifests or services are wrong, or
because it needs root or Linux.
"""
PARTLY_TRACED: Final = "allowed as far as traced"
"""What `trace` prints instead of `passes` if it has seen only a part of the path."""

_MICROSECONDS: Final = dict.fromkeys(("us", "\u00b5s", "\u03bcs"), 1e-6)
_UNIT_SECONDS: Final = _MICROSECONDS | {"ns": 1e-9, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0}
_NUMBER: Final = r"\d+(?:\.\d*)?|\.\d+"
_DURATION_PART: Final = f"({_NUMBER})({'|'.join(_UNIT_SECONDS)})"

P = ParamSpec("P")
R = TypeVar("R")


class Format(StrEnum):
    table = "table"
    json = "json"


OutputOption = Annotated[
    Format, typer.Option("--output", "-o", help="A table for people, or JSON for programs.")
]


def _choose_level(text: str) -> str:
    """Validate --log-level, and put it into the environment for this process and its children."""
    try:
        log_levels.levels(text)
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None
    if text:
        os.environ[log_levels.VARIABLE] = text
    return text


LogLevel = Annotated[
    str,
    typer.Option(
        envvar=log_levels.VARIABLE,
        callback=_choose_level,
        autocompletion=lambda: log_levels.LEVELS,
        metavar="LEVEL",
        help="The least severe messages to log: debug, info, warning or error. To choose another level for"
        " one Python logger: info,NAME=debug. Default: info.",
    ),
]
"""The option --log-level. Commands ignore its value, because the callback puts it into the environment."""


def handled(command: Callable[P, R]) -> Callable[P, R]:
    """Decorate a command, so that juneau's own errors become "error:" lines on stderr and the exit status 1
    or 2, and Ctrl-C the status 130. Other exceptions keep their traceback.
    """

    @functools.wraps(command)
    def run(*args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return command(*args, **kwargs)
        except KeyboardInterrupt:
            raise typer.Exit(130) from None
        except (typer.Exit, typer.BadParameter):
            raise
        except Exception as error:  # noqa: BLE001 - `_status` raises unexpected errors again
            fail(str(error), _status(error), cause=error)

    return run


def fail(text: str, status: int, *, cause: BaseException | None = None) -> NoReturn:
    """Print each line of `text` as an error, and exit. What follows an empty line is code to paste."""
    errors, _, code = text.partition("\n\n")
    for line in errors.splitlines():
        print(f"error: {line}", file=sys.stderr)
    if code:
        print(f"\n{code}", file=sys.stderr)
    raise typer.Exit(status) from cause


def _status(error: Exception) -> int:
    """Return the exit status for an expected error. Raise any other error, so that its traceback is shown."""
    from juneau.control.api.discovery.kind_names import UnknownKind
    from juneau.control.api.manifest.manifest_errors import ManifestError
    from juneau.control.store.interface import StoreError
    from juneau.lab.state import LabError
    from juneau.node.observe.client import NodeError
    from juneau.serve_local import LocalError

    if isinstance(error, ManifestError | UnknownKind):
        return USAGE
    if isinstance(error, LabError | LocalError | NodeError | StoreError):
        return FAILED
    from juneau.packetplane import PlaneError
    from juneau.worker.host.service_checks import ServiceError
    from juneau.worker.load import LoadError

    if isinstance(error, LoadError | ServiceError):
        return USAGE
    if isinstance(error, PlaneError):
        return FAILED
    raise error


def warn(text: object) -> None:
    print(f"warning: {text}", file=sys.stderr)


def seconds(text: str, option: str) -> float:
    """Convert a duration in Go's syntax, such as 200ms or 1m30s, into seconds. A bare number is seconds. If
    `text` is invalid or negative, exit with an error that names the command-line option `option`.
    """
    if not re.fullmatch(rf"\+?(?:{_NUMBER}|(?:{_DURATION_PART})+)", text):
        fail(f"{option} {text}: not a duration (write it as 30s, 2m or 1m30s)", USAGE)
    parts = re.findall(_DURATION_PART, text) or [(text, "s")]
    return sum(float(number) * _UNIT_SECONDS[unit] for number, unit in parts)


def need_linux(what: str, alternative: str = "") -> None:
    if sys.platform != "linux":
        fail(f"{what}: needs Linux (interfaces, namespaces and BPF){alternative}", USAGE)


def need_root(what: str, alternative: str = "") -> None:
    """Fail the command `what` unless it runs as root on Linux. `alternative` is appended to the error."""
    need_linux(what, alternative)
    if os.geteuid() != 0:
        remedy = f"begin the command with `{sudo_juneau()}`"
        fail(f"{what}: needs root (interfaces, namespaces and BPF; {remedy}){alternative}", USAGE)


def emit_json(data: Any) -> None:
    print(json.dumps(data, indent=2))


def emit_table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a table that fits the terminal; in a pipe, plain aligned columns that are never wrapped."""
    cells = [tuple(map(str, row)) for row in rows]
    if not sys.stdout.isatty():
        for line in aligned([tuple(columns), *cells]):
            print(line)
        return
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table(*columns, box=None, pad_edge=False)
    for row in cells:
        table.add_row(*(Text(escape_line(cell)) for cell in row))
    Console(file=unescaped(sys.stdout)).print(table)


def aligned(rows: Sequence[Sequence[str]], widths: Sequence[int] = ()) -> Iterator[str]:
    """Yield a line per row, with aligned columns. Without `widths`, each column is as wide as its longest
    cell.
    """
    rows = [list(map(escape_line, row)) for row in rows]
    widths = widths or [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        yield "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()


def warnings_to_stderr() -> logging.Handler:
    """Add a root log handler that prints messages from level WARNING up to stderr, and return it."""
    handler = logging.StreamHandler()
    handler.setLevel(logging.WARNING)
    handler.setFormatter(logging.Formatter("%(levelname)s: %(message)s"))
    logging.getLogger().addHandler(handler)
    return handler


class Progress:
    """A callable that shows the current step: as a spinner on a terminal, and otherwise as a line on stderr.

    Calling it with "" ends the spinner.
    """

    def __init__(self) -> None:
        self._status: Status | None = None

    def __call__(self, text: str) -> None:
        if not sys.stderr.isatty():
            if text:
                print(f"juneau: {text}", file=sys.stderr, flush=True)
            return
        if self._status is not None:
            self._status.stop()
            self._status = None
        if text:
            from rich.console import Console

            self._status = Console(file=unescaped(sys.stderr)).status(escape_line(text))
            self._status.start()
