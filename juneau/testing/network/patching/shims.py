"""Shims for functions of the standard library: simulated in a network's threads, real in all others.

A shim belongs to no network. So a module that is imported while one network runs, and keeps references to
the shims, also works in the next network and outside any network.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from types import BuiltinFunctionType, FunctionType
from typing import Any, Final

from juneau.base.attribute_patch import bound


class _ThreadState(threading.local):
    simulation: Any = None
    """The `Simulation` whose program this thread runs, or None if the thread is outside any simulation."""
    boot: Any = None
    """The `Boot` (one start of a simulated host) whose code this thread was last given to run, or None."""
    runs_kit = False
    """Whether this thread has left its simulation for the kit's own work, which needs the real functions."""


THIS_THREAD: Final = _ThreadState()
SHIMS: Final[dict[Any, Any]] = {}
"""The shim of each replaced module-level function, and of `datetime`'s clock methods, keyed by the real
function. `stdlib.install_shims` fills this dict.
"""


@contextlib.contextmanager
def in_simulation(simulation: Any) -> Iterator[None]:
    before = THIS_THREAD.simulation
    THIS_THREAD.simulation = simulation
    try:
        yield
    finally:
        THIS_THREAD.simulation = before


@contextlib.contextmanager
def outside_simulation() -> Iterator[None]:
    before = THIS_THREAD.simulation, THIS_THREAD.runs_kit
    THIS_THREAD.simulation = None
    THIS_THREAD.runs_kit = True
    try:
        yield
    finally:
        THIS_THREAD.simulation, THIS_THREAD.runs_kit = before


class Shim:
    """A callable that calls `simulated(simulation, …)` in a simulation, and `real(…)` outside.

    Like a built-in function, it does not become a method when it is put in a class.
    """

    def __init__(self, real: Any, simulated: Callable[..., Any]) -> None:
        functools.update_wrapper(self, real, updated=())
        self.real = real
        self._simulated = simulated

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        simulation = THIS_THREAD.simulation
        if simulation is None:
            return self.real(*args, **kwargs)
        return self._simulated(simulation, *args, **kwargs)

    def __repr__(self) -> str:
        return f"<shim for {self.real!r}>"

    def __reduce__(self) -> str:
        return str(self.real.__qualname__)

    # `real` may be a class, such as `select.epoll`.

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self.real, name)

    def __instancecheck__(self, instance: object) -> bool:
        return isinstance(instance, self.real) or getattr(instance, "real_type", None) is self.real

    def __or__(self, other: Any) -> Any:
        return self.real | other

    def __ror__(self, other: Any) -> Any:
        return other | self.real

    def __getitem__(self, item: Any) -> Any:
        return self.real[item]

    def __mro_entries__(self, bases: object) -> tuple[type, ...]:
        return (self.real,)


class _ShimOverPatch(Shim):
    def __init__(self, shim: Shim, patch: Any) -> None:
        super().__init__(shim.real, shim._simulated)
        self._patch = patch

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        call = self._patch if _is_other_thread() else super().__call__
        return call(*args, **kwargs)


def over_patch(shim: Any, patch: Any) -> Any:
    """Return a variant of `shim` with which the threads outside the network still call `patch`."""
    if isinstance(shim, Shim):
        return _ShimOverPatch(shim, patch)
    if not isinstance(shim, FunctionType):
        return shim

    @functools.wraps(shim)
    def method(self: object, /, *args: Any, **kwargs: Any) -> Any:
        return bound(patch if _is_other_thread() else shim, self)(*args, **kwargs)

    return method


def _is_other_thread() -> bool:
    return THIS_THREAD.simulation is None and not THIS_THREAD.runs_kit


class AttributeShim:
    """A descriptor for an attribute that instances store. Reading it gives `read(instance, stored)`."""

    def __init__(self, name: str, read: Callable[[Any, Any], Any]) -> None:
        self._name = name
        self._read = read

    def __get__(self, instance: Any, cls: type | None = None) -> Any:
        if instance is None or self._name not in vars(instance):
            raise AttributeError(self._name)
        return self._read(instance, vars(instance)[self._name])

    def __set__(self, instance: Any, value: Any) -> None:
        vars(instance)[self._name] = value

    def __delete__(self, instance: Any) -> None:
        del vars(instance)[self._name]


def is_patched(function: object) -> bool:
    """Return whether code in a simulation has replaced a shim, such as by a mock.

    `function` is the current value of an attribute that should hold a shim, such as `socket.getaddrinfo`.
    """
    return THIS_THREAD.simulation is not None and not issubclass(type(_shim_of(function)), Shim)


def with_shims(value: Any) -> Any:
    """Return the shim for a real function, also inside a `partial`; any other value is returned as it is.

    In `net.run(asyncio.to_thread(time.sleep, 1))`, the function is looked up before the shims are installed.
    """
    if type(value) is functools.partial:
        return functools.partial(_shim_of(value.func), *map(_shim_of, value.args), **value.keywords)
    return _shim_of(value)


def _shim_of(value: Any) -> Any:
    return SHIMS.get(value, value) if type(value) in (BuiltinFunctionType, FunctionType) else value


def method_shim(real: Callable[..., Any], simulated: Callable[..., Any]) -> Callable[..., Any]:
    """Return a shim for a method. Unlike a `Shim`, it is a function, and so is bound to instances."""
    shim = Shim(real, simulated)
    return functools.wraps(real)(lambda *args, **kwargs: shim(*args, **kwargs))
