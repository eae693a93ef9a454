"""What is installed without extras can be used, and the command says what it lacks."""

from __future__ import annotations

import subprocess
import sys

import pytest

IMPORT = """
import importlib, pkgutil, sys
sys.modules["bcc"] = None  # as if it were not installed
package, *known = sys.argv[1:]
for name in known:
    importlib.import_module(name)
before = set(sys.modules)
for module in pkgutil.walk_packages(importlib.import_module(package).__path__, package + "."):
    importlib.import_module(module.name)
imported = {name.partition(".")[0] for name in set(sys.modules) - before}
generated = ("_sysconfigdata", "_missing_stdlib_info")  # by the build of CPython
known = {name for name in imported if name in sys.stdlib_module_names or name.startswith(generated)}
print(*sorted(imported - known - {"__mp_main__"}))  # which multiprocessing adds
"""

DEPENDENCIES = {"greenlet", "h11", "hypothesis", "pydantic", "pydantic_core", "annotated_types"}
DEPENDENCIES |= {"typing_extensions", "typing_inspection"}  # of pydantic
"""Those that every installation has, see pyproject.toml. The stack itself needs none."""

COMMAND = """
import sys
sys.modules[sys.argv.pop()] = None  # as if it were not installed
from juneau.cli.main import main
main()
"""


def run(program: str, *args: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", program, *args], capture_output=True, text=True, timeout=60, check=False
    )


@pytest.mark.parametrize(
    ("package", "known"),
    [
        ("juneau.netstack", []),
        ("juneau.sockets", []),
        ("juneau.base", ["juneau.base.certificates"]),  # it needs cryptography
        ("juneau.model", []),
        ("juneau.services", []),
        ("juneau.testing", ["hypothesis.stateful", "pytest"]),  # Hypothesis looks for pytest
    ],
)
def test_without_extras_the_standard_library_is_enough(package: str, known: list[str]):
    done = run(IMPORT, package, *known)
    assert done.returncode == 0, done.stderr
    allowed = set() if package in ("juneau.netstack", "juneau.sockets", "juneau.base") else DEPENDENCIES
    assert set(done.stdout.split()) - allowed == {"juneau"}


def test_with_the_lab_extra_everything_imports_without_bcc():
    pytest.importorskip("pyroute2", reason="the extra `lab` is not installed")
    done = run(IMPORT, "juneau")
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("command", "extra"), [("controller", "cluster"), ("webhook", "cluster")])
def test_the_command_names_its_extra(command: str, extra: str):
    done = run(COMMAND, command, "aiohttp")
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr == (
        "error: the Python package aiohttp is not installed"
        f" (the command needs the extra `{extra}`; in a clone of juneau: pip install '.[{extra}]')\n"
    )


def test_the_command_names_a_missing_dependency():
    assert run(COMMAND, "--help", "typer").stderr == (
        "error: the Python package typer is not installed (install juneau with its dependencies)\n"
    )
