"""Find the places where modules keep a function that has a stand-in, as after `from time import monotonic`.

These are: globals, attributes of classes, and the defaults and closures of functions and methods. Objects
are not searched.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from operator import is_
from types import BuiltinFunctionType, CellType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

LEFT_ALONE: Final = frozenset(
    {
        # The functions' own homes, and what the simulation is built on.
        *("_socket", "_thread", "posix", "threading", "importlib", "_frozen_importlib"),
        # These wait for real processes.
        *("subprocess", "multiprocessing"),
        # These time, stop or debug the test.
        *("_pytest", "pytest_timeout", "xdist", "execnet", "hypothesis", "coverage", "bdb", "pdb", "debugpy"),
    }
)
"""Packages that keep the real functions."""
_OURS: Final = "juneau.testing.network"
_KINDS: Final = frozenset({BuiltinFunctionType, FunctionType, type})
"""Types of the values that can have a stand-in. Others may run code when they are hashed."""


class Place(NamedTuple):
    """Where a module keeps `real`."""

    read: Callable[[], Any]
    write: Callable[[Any], None]
    real: Any
    stand_in: Any

    def restore(self) -> None:
        if self.read() is self.stand_in:
            self.write(self.real)


class _Search(NamedTuple):
    """The places of all modules, and the state of the modules when they were searched."""

    modules: dict[str, ModuleType]
    globals: list[dict[str, Any]]
    sizes: list[int]
    places: list[Place]

    def is_current(self) -> bool:
        modules = list(sys.modules.values())
        return (
            len(modules) == len(self.modules)
            and all(map(is_, modules, self.modules.values()))
            and list(map(len, self.globals)) == self.sizes
        )


class Aliases:
    def __init__(self, stand_ins: Mapping[Any, Any]) -> None:
        """`stand_ins`: by the real function."""
        self._stand_ins = stand_ins
        self._searched: dict[str, tuple[ModuleType, int, list[Place]]] = {}
        """A module is searched again only if its number of globals has changed."""
        self._last = _Search({}, [], [], [])

    def places(self) -> Sequence[Place]:
        """Called whenever a network is entered, in a process that may have thousands of modules."""
        if not self._last.is_current():
            self._last = self._search()
        return self._last.places

    def _search(self) -> _Search:
        found = _Search(sys.modules.copy(), [], [], [])
        for name, module in found.modules.items():
            if not issubclass(type(module), ModuleType):
                continue
            names = object.__getattribute__(module, "__dict__")  # `vars` would load a lazy module
            known = self._searched.get(name)
            if known is None or known[0] is not module or known[1] != len(names):
                is_ours = name.partition(".")[0] in LEFT_ALONE or name.startswith(_OURS)
                known = self._searched[name] = (
                    module,
                    len(names),
                    [] if is_ours else list(self._in_module(names)),
                )
            found.globals.append(names)
            found.sizes.append(known[1])
            found.places.extend(known[2])
        return found

    def _has_stand_in(self, value: Any) -> bool:
        return type(value) in _KINDS and value in self._stand_ins

    def _in_dict(self, values: dict[str, Any]) -> Iterator[Place]:
        for key, value in tuple(values.items()):
            if self._has_stand_in(value):
                yield Place(
                    partial(values.get, key), partial(values.__setitem__, key), value, self._stand_ins[value]
                )

    def _in_module(self, names: dict[str, Any]) -> Iterator[Place]:
        yield from self._in_dict(names)
        for value in tuple(names.values()):
            if type(value) is FunctionType and value.__globals__ is names:
                yield from self._in_function(value)
            elif issubclass(type(value), type) and _attributes(value).get("__module__") == names.get(
                "__name__"
            ):
                yield from self._in_class(value)

    def _in_class(self, cls: type) -> Iterator[Place]:
        attributes = _attributes(cls)
        for key, value in tuple(attributes.items()):
            inner = value.__func__ if type(value) in (staticmethod, classmethod) else value
            if self._has_stand_in(inner):
                write = partial(type.__setattr__, cls, key)
                yield Place(partial(attributes.get, key), write, value, self._stand_ins[inner])
            elif type(inner) is FunctionType:
                yield from self._in_function(inner)

    def _in_function(self, function: FunctionType) -> Iterator[Place]:
        if function.__kwdefaults__:
            yield from self._in_dict(function.__kwdefaults__)
        if (real := function.__defaults__) and any(map(self._has_stand_in, real)):
            defaults = tuple(self._stand_ins[v] if self._has_stand_in(v) else v for v in real)
            where = function, "__defaults__"
            yield Place(partial(getattr, *where), partial(setattr, *where), real, defaults)
        for cell in function.__closure__ or ():  # a dataclass keeps its default factories here
            if self._has_stand_in(value := _content(cell)):
                write = partial(setattr, cell, "cell_contents")
                yield Place(partial(_content, cell), write, value, self._stand_ins[value])


def _attributes(cls: type) -> Mapping[str, Any]:
    """Like `vars`, without running code of a metaclass. A C type that was never used has none yet."""
    return type.__dict__["__dict__"].__get__(cls) or {}


def _content(cell: CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:  # not assigned yet
        return None
