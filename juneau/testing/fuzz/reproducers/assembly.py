"""Joins the code of a case with the functions that it uses, and tries the script on kernel sockets.

A maintainer who gets a bug report will doubt the simulated network, and will not install juneau. So each
finding has a script that needs only the standard library and the program. Its helpers are ordinary modules
here (`_MODULES`), so that they are linted and typed. This module reads their source, and copies the
definitions that a script uses, directly or not, by matching names.

The kernel may order events differently from the simulation, so several drafts of a script are run until one
shows the bug. A script that ends without showing it is not kept. All scripts of a run share a `ScriptBudget`,
and a script for which that has no time left is kept untried.

A change must keep the top-level names of `_MODULES` distinct, as they share one namespace in a script. And
only a script that says so may count as showing the bug: Python also exits with 1 after a crash.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import inspect
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from juneau.testing.fuzz import containers, except_clauses, replies, short_sends
from juneau.testing.fuzz.clients import driver
from juneau.testing.fuzz.reproducers import calls, connection, hosting, verdicts
from juneau.testing.fuzz.script import Function, comment

LONGEST_S: Final = 40
"""The most seconds of pauses that a script may have if the fuzzer is to try it."""
BUDGET_S: Final = 60.0
"""The real seconds that all scripts of one run may take together, unless the run's own budget is larger."""
_TIMEOUT_S: Final = 3.0 * LONGEST_S
"""The most real seconds that one script may take, however large the budget is."""
_MODULES: Final = (
    hosting,
    connection,
    replies,
    except_clauses,
    containers,
    short_sends,
    verdicts,
    driver,
    calls,
)
_USAGE: Final = """\
Usage: python {command}
{server}
Exit status: 1 if the bug occurs, 0 if it does not, 2 if this script cannot tell."""
_STARTS_SERVER: Final = "Without HOST, it starts the server in its own process, on a free port of 127.0.0.1."
_NEEDS_SERVER: Final = "Start the server first."
_NEEDS_JUNEAU: Final = "It runs the server on juneau's simulated network."
_LOAD: Final = """

def load(directory, module, name):
    sys.path.insert(0, directory)
    return operator.attrgetter(name)(importlib.import_module(module))
"""


class NoScript(Exception):
    """No script that shows the finding can be made. The message says why."""


class Draft(NamedTuple):
    """The part of a script that belongs to one case."""

    code: str
    """The source that defines `main()`, which returns what is wrong, or "" if the bug does not occur."""
    seconds: float
    """The approximate number of seconds that the script's pauses take."""
    settings: tuple[str, ...] = ()
    """The statements that run before `main()`."""
    is_simulated: bool = False
    """Whether `main()` starts the server itself, on the simulated network."""


class ScriptBudget:
    """The real time that is left for trying the scripts of one run."""

    def __init__(self, seconds: float = BUDGET_S) -> None:
        self.left_s = seconds

    def share_of(self, draft: Draft) -> float:
        """Return the seconds that a script may take: its pauses, and half of the remaining time. A script
        that never ends thus leaves time for later ones, most of which need only a second.
        """
        return min(draft.seconds + self.left_s / 2, self.left_s, _TIMEOUT_S)


def write_script(
    path: Path,
    header: str,
    drafts: Iterable[Draft],
    port: int,
    server: Function | None,
    obstacle: str,
    budget: ScriptBudget,
    progress: Callable[[str], object] = lambda text: None,
) -> str:
    """Write the first draft that shows the bug on kernel sockets to `path`, and return "".

    `obstacle` is a reason why no script can be tried, or "". With one, or if a draft's pauses take too long,
    write the draft untried, and return why. Do the same if a draft does not end within its share of `budget`.
    Raise NoScript if no draft shows the bug, or if one gives no verdict.
    """
    tried = []
    where = "on kernel sockets"
    for draft in drafts:
        if draft in tried:
            continue
        tried.append(draft)
        if draft.is_simulated:
            where = "in a new interpreter"
        path.write_text(header + assemble(path.name, draft, port, server), encoding="utf-8")
        if obstacle or draft.seconds > LONGEST_S:
            reason = obstacle or f"it takes {draft.seconds:.0f} s"
            return f"it was not tried, because {reason}"

        timeout_s = budget.share_of(draft)
        if timeout_s < draft.seconds + 1:  # Python and the program need a second to start
            return "it was not tried, because earlier scripts have used up the time for that"
        began = time.monotonic()
        status, said = attempt(path, timeout_s, progress)
        budget.left_s -= time.monotonic() - began

        if status == 1:
            return ""
        if status is None:
            return f"it was not tried to its end, because it still ran after {timeout_s:.0f} s"
        if status != 0:
            raise NoScript(f"{where}, it ends with: {said}")
    raise NoScript(f"{where}, the case does not show the bug")


def assemble(name: str, draft: Draft, port: int, server: Function | None) -> str:
    if server is None:
        starts = "None"
    elif server.is_handler:
        starts = f"lambda: serving({server.loaded()}, {port})"
    else:
        starts = f"lambda: {server.loaded()}()"

    if draft.is_simulated:
        last_line = "conclude(main)"
        usage = _USAGE.format(command=name, server=_NEEDS_JUNEAU)
    else:
        last_line = f"start(main, {port}, {starts})"
        hosting_note = _NEEDS_SERVER if server is None else _STARTS_SERVER
        usage = _USAGE.format(command=f"{name} [HOST [PORT]]", server=hosting_note)

    end = "".join(f"{line}\n" for line in (*draft.settings, last_line))
    own = draft.code
    if "load(" in draft.code + end:
        own += _LOAD
    imports, definitions = _needed(own + end)
    parts = [
        "\n".join(imports),
        own.strip(),
        "# What follows is the same in all such scripts.",
        *definitions,
        end,
    ]
    return f"#\n{comment(usage)}from __future__ import annotations\n\n" + "\n\n\n".join(parts)


class _Definition(NamedTuple):
    names: set[str]
    code: str
    uses: set[str]


def _names(node: ast.AST) -> set[str]:
    return {each.id for each in ast.walk(node) if isinstance(each, ast.Name)}


@functools.cache
def _library() -> tuple[list[_Definition], list[_Definition]]:
    """Return the imports, and the other statements, of the modules that scripts are made of."""
    imports = [_Definition({name}, f"import {name}", set()) for name in ("importlib", "operator")]
    definitions = []
    for module in _MODULES:
        lines = inspect.getsource(module).splitlines()
        for node in ast.parse("\n".join(lines)).body:
            if isinstance(node, ast.Import | ast.ImportFrom):
                imports += _imports(node)
            elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
                first = min(each.lineno for each in (node, *node.decorator_list))
                code = "\n".join(lines[first - 1 : node.end_lineno])
                definitions.append(_Definition({node.name}, code, _names(node)))
            elif isinstance(node, ast.Assign | ast.AnnAssign):
                names = _names(node.targets[0] if isinstance(node, ast.Assign) else node.target)
                definitions.append(_Definition(names, ast.unparse(node), _names(node)))
    return imports, definitions


def _imports(node: ast.Import | ast.ImportFrom) -> Iterator[_Definition]:
    for alias in node.names:
        if isinstance(node, ast.Import):
            yield _Definition({alias.name.partition(".")[0]}, f"import {alias.name}", set())
        elif not str(node.module).startswith("juneau"):
            yield _Definition({alias.name}, f"from {node.module} import {alias.name}", set())


def _needed(code: str) -> tuple[list[str], list[str]]:
    """Return the imports and the definitions that this code uses, directly or not."""
    imports, definitions = _library()
    used = _names(ast.parse(code))
    while more := {name for each in definitions if each.names & used for name in each.uses} - used:
        used |= more
    lines = {each.code for each in imports if each.names & used}
    return (
        sorted(lines, key=lambda line: (line.startswith("from"), line)),
        [each.code for each in definitions if each.names & used],
    )


def attempt(
    path: Path, timeout_s: float = _TIMEOUT_S, progress: Callable[[str], object] = lambda text: None
) -> tuple[int | None, str]:
    """Run a script. Return its exit status (None after a timeout), and its verdict or else its last line.

    A status of 1 without a verdict comes from a crash of Python, and is returned as 2. `progress` gets a
    text such as "3 of 30 s" twice a second.
    """
    with tempfile.TemporaryFile() as output:
        process = subprocess.Popen(
            [sys.executable, path],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        began = time.monotonic()
        status = None
        try:
            while status is None and (waited_s := time.monotonic() - began) < timeout_s:
                progress(f"{waited_s:.0f} of {timeout_s:.0f} s")
                with contextlib.suppress(subprocess.TimeoutExpired):
                    status = process.wait(0.5)
        finally:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)  # also subprocesses of the server
            process.wait()
        output.seek(max(0, output.seek(0, os.SEEK_END) - 100_000))
        lines = output.read().decode(errors="replace").splitlines()
    said = [line for line in lines if line.startswith(("The bug ", "No verdict", "Timeout ("))]
    if status == 1 and not said:  # Python's own status
        status = 2
    if said:
        return status, said[-1]
    return status, lines[-1] if lines else ""
