"""Writes the test of a finding, and values as code.

The test calls `juneau.testing.fuzz.replay`, which repeats the steps or faults with which the fuzzer has found
the bug.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from juneau.testing.fuzz.session import repetitions
from juneau.testing.fuzz.sources import import_root, module_of, users_directory


class Function(NamedTuple):
    """A function that was passed to the fuzzer, and that a generated test or script can import."""

    where: Path | str
    """The path of the function's file, or the name of its module."""
    name: str
    is_handler: bool = False
    """Whether the function is a server's handler, which takes a reader and a writer."""

    def reference(self, start: Path) -> str:
        where = os.path.relpath(self.where, start) if isinstance(self.where, Path) else self.where
        return f"{where}:{self.name}"

    def loaded(self) -> str:
        """Return the code with which a script that runs in the current directory imports the function."""
        if isinstance(self.where, str):
            path = os.path.relpath(users_directory(self.where) or ".")
            module = self.where
        else:
            path = os.path.relpath(import_root(self.where))
            module = module_of(str(self.where))
        return f"load({path!r}, {module!r}, {self.name.removesuffix('()')!r})"


Arguments = Mapping[str, str | Function | Path]
"""The arguments of `replay` by name, each as code, as a function to import, or as a file."""


def code_of_test(
    name: str, arguments: Arguments, lists: Mapping[str, Sequence[Any] | None], saved_in: Path | None = None
) -> str:
    """Return the source of a test function `name` that calls `replay`.

    `lists` holds the further arguments that are steps or faults. Paths are relative to `saved_in`, or else to
    the current directory.
    """
    kinds = sorted({type(each).__name__ for items in lists.values() for each in items or ()})
    module = "fuzz" if "faults" in lists else "strategies"
    imports = {"fuzz": ["replay"]}
    if "other" in arguments:
        imports["fuzz"].insert(0, str(arguments["other"]).partition("(")[0])
    imports[module] = kinds + imports.get(module, [])
    lines = [
        f"from juneau.testing.{each} import {', '.join(names)}" for each, names in imports.items() if names
    ]
    if any(isinstance(value, str) and value.startswith("just(") for value in arguments.values()):
        lines[:0] = ["from hypothesis.strategies import just", ""]
    lines += ["", "", f"def {name}():"]
    given = {key: _argument(value, saved_in) for key, value in arguments.items()}
    undefined = undefined_names(arguments)
    if undefined:
        lines.append(f"    # Define or import first: {', '.join(undefined)}")
    if lists.get("steps") == ():
        lines.append("    # Without steps, the client only connects and closes.")
    for key, items in lists.items():
        if items is not None:
            lines += [f"    {line}" for line in code_of_list(key, items).split("\n")]
            given.setdefault(key, key)
    call = ", ".join([given.pop("server"), *(f"{key}={code}" for key, code in given.items())])
    return "\n".join([*lines, f"    replay({call})", ""])


def undefined_names(arguments: Arguments) -> list[str]:
    """Return the variables that stand for arguments which cannot be imported."""
    names = [code for code in arguments.values() if isinstance(code, str) and code.isidentifier()]
    return [name for name in names if name not in ("True", "False")]


def code_of_list(name: str, items: Sequence[Any]) -> str:
    return "\n".join([f"{name} = [", *(f"    {code_of(each)}," for each in items), "]"])


def _argument(value: str | Function | Path, saved_in: Path | None) -> str:
    if isinstance(value, str):
        return value
    if isinstance(value, Path):
        code = repr(os.path.relpath(value, saved_in or Path.cwd()))
        return f"os.path.join(HERE, {code})" if saved_in else code
    code = repr(value.reference(saved_in or Path.cwd()))
    return f"os.path.join(HERE, {code})" if saved_in and isinstance(value.where, Path) else code


def code_of_import_path(paths: Iterable[str], saved_in: Path, versions: str) -> str:
    """Return code with which a saved test imports what was fuzzed, from any directory."""
    relative = [os.path.relpath(path, saved_in) for path in paths]
    return (
        f"# Found with {versions}.\nimport os\nimport sys\n\n"
        'HERE = os.path.dirname(os.path.realpath(globals().get("__file__", "test")))\n'
        f"sys.path[:0] = [os.path.normpath(os.path.join(HERE, path)) for path in {relative!r}]\n\n"
    )


def code_of(value: Any) -> str:
    if isinstance(value, bytes):
        parts = [f"{unit!r} * {n:_}" if n > 1 else repr(unit) for unit, n in repetitions(value)]
        return " + ".join(parts) or "b''"
    if not dataclasses.is_dataclass(value):
        return f"{value:_}" if type(value) is int else repr(value)
    arguments = []
    is_by_name = False
    for index, field in enumerate(dataclasses.fields(value)):
        if index and getattr(value, field.name) == field.default:
            is_by_name = True
        else:
            code = code_of(getattr(value, field.name))
            arguments.append(f"{field.name}={code}" if is_by_name else code)
    return f"{type(value).__name__}({', '.join(arguments)})"


def comment(*paragraphs: str) -> str:
    return "".join(f"# {line}".rstrip() + "\n" for line in "\n\n".join(paragraphs).split("\n"))
