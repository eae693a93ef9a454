"""Imports in scripts that are text to ruff and mypy. Some of them run only on a cluster, or nightly."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
IMPORT = re.compile(r"^ *(from juneau[\w.]* import \w+(?:, \w+)*)$", re.M)


def embedded_imports():
    for directory in ("bench", "e2e", "scripts", "tests/control", "tests/e2e", "tests/foreign", "tests/soak"):
        for path in (ROOT / directory).rglob("*.py"):
            for node in ast.walk(ast.parse(path.read_text())):
                if isinstance(node, ast.Constant) and isinstance(node.value, str):
                    yield from ((path, line) for line in IMPORT.findall(node.value))


def test_embedded_scripts_import_names_that_exist():
    found = list(embedded_imports())
    assert found
    for path, line in found:
        exec(compile(line, path, "exec"), {})
