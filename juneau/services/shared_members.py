"""`@shared`: what the objects of a `VpcService` in one worker have in common."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, Generic, Self, TypeVar, overload

_T = TypeVar("_T")


class SharedMember(Generic[_T]):
    """Stands in the class for a value that juneau assigns to each object."""

    def __init__(self, generator: Callable[[Any], AsyncIterator[_T]]) -> None:
        self.open = asynccontextmanager(generator)
        self._name = generator.__qualname__
        self.__doc__ = generator.__doc__

    @overload
    def __get__(self, service: None, owner: object = None) -> Self: ...
    @overload
    def __get__(self, service: object, owner: object = None) -> _T: ...
    def __get__(self, service: object, owner: object = None) -> Self | _T:
        if service is None:
            return self
        raise AttributeError(
            f"{self._name} is not open yet (use it from `start` on, or in a later `@shared`)"
        )


def shared(generator: Callable[[Any], AsyncIterator[_T]]) -> SharedMember[_T]:
    """Declare what all objects of a `VpcService` in one worker share, such as a connection pool.

    Decorate a method that yields once. Each object then has the yielded value under the method's name:

        @shared
        async def pool(self):
            async with asyncpg.create_pool(URL) as pool:
                yield pool

    The method runs up to its `yield` before the worker's first object starts, and to its end after the last
    one has stopped. If it raises, it is tried again, and no object runs meanwhile. Its `self` has no `vpc`.
    Several such methods are opened in the order of their definition, and closed in reverse.
    """
    method = inspect.unwrap(generator, stop=inspect.isasyncgenfunction)  # as below `@asynccontextmanager`
    if not inspect.isasyncgenfunction(method):
        name = getattr(generator, "__qualname__", repr(generator))
        raise TypeError(f"@shared {name}: allowed an `async def` method that yields its value")
    return SharedMember(method)


def shared_members_of(cls: type) -> dict[str, SharedMember[object]]:
    """Return the shared members of a class by name, those of its bases first."""
    attributes: dict[str, object] = {}
    for base in reversed(cls.__mro__):
        attributes |= vars(base)
    return {name: member for name, member in attributes.items() if isinstance(member, SharedMember)}
