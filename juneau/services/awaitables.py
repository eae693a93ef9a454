"""The error for a handler or a method of a service whose author has forgotten `async`."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable
from types import CoroutineType


def awaitable_of(result: object, called: str) -> Awaitable[object]:
    """Return the result of a call, or raise a TypeError with the remedy if it cannot be awaited. Python's own
    error would name neither the function that was `called` nor a line of it.
    """
    if type(result) is CoroutineType or inspect.isawaitable(result):  # the first test saves two calls
        return result
    raise TypeError(f"{called} must be defined with `async def`, and must not `yield`")
