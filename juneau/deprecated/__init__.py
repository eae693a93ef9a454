"""Keeps the names and calls of earlier releases working. Each use gives a DeprecationWarning.

`table.py` lists them, `modules.py` lists whole modules, and `adapters.py` has the code for those that were
more than renamed. A module that a table names ends with `forward(globals())`. This adds to the module and its
classes, and changes nothing that handles packets. Type checkers do not see the old names, so juneau's own
code cannot use them.

The lowest layers import this package, so it names other modules of juneau only in texts.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from functools import wraps
from importlib import import_module
from operator import attrgetter
from typing import Any, TypeVar

from juneau.deprecated import table
from juneau.deprecated.alias_helpers import find, like, warn
from juneau.deprecated.modules import MOVED_MODULES, OldNames

_T = TypeVar("_T")


def forward(module: dict[str, Any]) -> None:
    """Add what the table lists for a module. `module`: its `globals()`."""
    name = module["__name__"]
    for place, adapt in _of(name, table.CALLS):
        owner, _, member = place.rpartition(".")
        if owner:
            setattr(module[owner], member, adapt(getattr(module[owner], member)))
        else:
            module[member] = adapt(module[member])
    for place, successor in _of(name, table.RENAMED_MEMBERS):
        owner, member = place.split(".")
        setattr(module[owner], member, _renamed(module[owner], place, successor))
    for place, (successor, code) in _of(name, table.REPLACED):
        if "." in place:
            owner, member = place.split(".")
            setattr(module[owner], member, _replaced(place, successor, code))
    names = {old.rpartition(".")[2] for old in MOVED_MODULES if old.rpartition(".")[0] == name}
    if names and OldNames not in sys.meta_path:
        sys.meta_path.append(OldNames)
    names |= {place for place, _ in (*_of(name, table.MOVED), *_of(name, table.REPLACED))}
    if names:
        module["__getattr__"] = _lookup(name, names, module.get("__getattr__"))


def _of(module: str, rows: Mapping[str, _T]) -> Iterator[tuple[str, _T]]:
    prefix = f"{module}:"
    return ((key.removeprefix(prefix), row) for key, row in rows.items() if key.startswith(prefix))


def _lookup(module: str, names: set[str], own: Callable[[str], Any] | None) -> Callable[[str], Any]:
    """Return a module's `__getattr__` (PEP 562). `own`: the one that it has already."""

    def lookup(name: str) -> Any:
        if name not in names:
            if own is None:
                raise AttributeError(f"module {module!r} has no attribute {name!r}")
            return own(name)
        if moved := MOVED_MODULES.get(f"{module}.{name}"):
            successor, found = moved, import_module(moved)
        elif moved := table.MOVED.get(f"{module}:{name}"):
            successor, found = moved.replace(":", "."), find(moved)
        else:
            successor, found = table.REPLACED[f"{module}:{name}"]
            found = find(found) if isinstance(found, str) else found
        warn(f"{module}.{name}", successor)
        return found

    return lookup


def _renamed(cls: type, old: str, new: str) -> Any:
    successor = f"{cls.__name__}.{new}"
    method = getattr(cls, new, None)
    if callable(method):

        @like(method)
        def call(self: Any, *args: Any, **kwargs: Any) -> Any:
            warn(old, successor)
            return getattr(self, new)(*args, **kwargs)

        return call
    return _replaced(old, successor, property(attrgetter(new), lambda self, value: setattr(self, new, value)))


def _replaced(old: str, successor: str, code: Any) -> Any:
    def warning(function: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            warn(old, successor)
            return function(*args, **kwargs)

        return call

    if isinstance(code, property):
        return property(code.fget and warning(code.fget), code.fset and warning(code.fset))
    return warning(code)
