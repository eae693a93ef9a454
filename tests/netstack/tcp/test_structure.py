"""Inside TCP, a module changes only its own objects, the records of the table, and the counts of memory."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

import juneau.netstack.tcp

FOLDER = Path(juneau.netstack.tcp.__file__).parent
MODULES = sorted(path.relative_to(FOLDER) for path in FOLDER.rglob("*.py"))
RECORDS = ("conn", "entry", "source", "memory", "total", "budget")


def own_attributes(tree: ast.Module) -> set[str]:
    """Return the names in `__slots__` and annotations of the module's classes."""
    names: set[str] = set()
    for node in (item for cls in ast.walk(tree) if isinstance(cls, ast.ClassDef) for item in cls.body):
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__slots__":
            names |= set(ast.literal_eval(node.value))
        elif isinstance(node, ast.AnnAssign):
            names.add(ast.unparse(node.target))
    return names


@pytest.mark.parametrize("module", MODULES, ids=str)
def test_no_module_writes_attributes_of_another(module: Path) -> None:
    tree = ast.parse((FOLDER / module).read_text())
    own = own_attributes(tree)
    written = [
        ast.unparse(node)
        for node in ast.walk(tree)
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and ast.unparse(node.value) not in RECORDS
    ]
    assert [name for name in written if name.count(".") > 1 or not name.startswith("self.")] == [
        name for name in written if not name.startswith("self.") and name.rpartition(".")[2] in own
    ]


def test_no_other_package_uses_what_is_private_to_tcp() -> None:
    trees = [ast.parse((FOLDER / module).read_text()) for module in MODULES]
    inside = {node.attr for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Attribute)}
    found = []
    for path in FOLDER.parents[1].rglob("*.py"):
        if FOLDER not in path.parents:
            uses = re.findall(r"\b(?:conn|tcp|listener|syn)\.(_[a-z]\w+)", path.read_text())
            found += [f"{path.name}: {name}" for name in uses if name in inside]
    assert found == []
