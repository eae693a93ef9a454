"""Stand-ins for functions of the standard library: simulated in a network's threads, real in all others.

A stand-in belongs to no network. So a module that is imported while one network runs, and keeps what it
finds, works in the next network and outside of all.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any, Final


class _Here(threading.local):
    world: Any = None
    """The `World` whose program this thread runs; None: the real one."""


HERE: Final = _Here()


@contextlib.contextmanager
def inside(world: Any) -> Iterator[None]:
    before, HERE.world = HERE.world, world
    try:
        yield
    finally:
        HERE.world = before


def outside() -> contextlib.AbstractContextManager[None]:
    return inside(None)


class StandIn:
    """Calls `simulated(world, …)` or `real(…)`. Like a built-in function, it never becomes a method."""

    def __init__(self, real: Any, simulated: Callable[..., Any]) -> None:
        functools.update_wrapper(self, real, updated=())
        self.real, self._simulated = real, simulated

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        world = HERE.world
        return self.real(*args, **kwargs) if world is None else self._simulated(world, *args, **kwargs)

    def __repr__(self) -> str:
        return f"<stand-in for {self.real!r}>"

    def __reduce__(self) -> str:
        return str(self.real.__qualname__)

    # `real` may be a class, such as `threading.Lock` since Python 3.13.

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self.real, name)

    def __instancecheck__(self, instance: object) -> bool:
        return isinstance(instance, self.real) or getattr(instance, "stands_for", None) is self.real

    def __or__(self, other: Any) -> Any:
        return self.real | other

    def __ror__(self, other: Any) -> Any:
        return other | self.real

    def __getitem__(self, item: Any) -> Any:
        return self.real[item]

    def __mro_entries__(self, bases: object) -> tuple[type, ...]:
        return (self.real,)


def method(real: Callable[..., Any], simulated: Callable[..., Any]) -> Callable[..., Any]:
    """Return a stand-in for a method."""
    stand_in = StandIn(real, simulated)
    return functools.wraps(real)(lambda *args, **kwargs: stand_in(*args, **kwargs))
