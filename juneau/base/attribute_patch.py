"""Replaces an attribute that other libraries may replace too, before, during or after our patch.

Patches do not end in the reverse order of their starts. So ours wraps whatever it finds, and is removed only
while it is on top. Otherwise it stays below the other library's, and comes back when that ends. A replacement
must therefore be harmless after its `undo`, and when a call passes through it twice.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, Final

_INHERITED: Final = object()


class AttributePatch:
    """A patch of the attribute `name` of a module or class. `replace` makes the new value from the old."""

    def __init__(self, owner: Any, name: str, replace: Callable[[Any], Any]) -> None:
        self._owner = owner
        self._name = name
        self._replace = replace
        self._applied: dict[int, tuple[Any, Any]] = {}
        """Each replacement that was not removed, with the value that it has replaced, by its `id`."""

    def apply(self) -> bool:
        """Replace the attribute, unless it still holds our replacement or a `functools.wraps` of that.

        Return whether it was replaced.
        """
        current = self._read()
        if self._applied and self._is_ours(inspect.unwrap(current, stop=self._is_ours)):
            return False

        old = getattr(self._owner, self._name) if current is _INHERITED else current
        replacement = self._replace(old)
        self._applied[id(replacement)] = replacement, current
        setattr(self._owner, self._name, replacement)
        return True

    def undo(self) -> None:
        """Put the replaced value back, unless other code has changed the attribute since."""
        if not self._is_ours(self._read()):
            return

        _, replaced = self._applied.pop(id(self._read()))
        if replaced is _INHERITED:
            delattr(self._owner, self._name)
        else:
            setattr(self._owner, self._name, replaced)

    def _read(self) -> Any:
        return vars(self._owner).get(self._name, _INHERITED)

    def _is_ours(self, value: object) -> bool:
        return id(value) in self._applied


def bound(method: Any, instance: object) -> Callable[..., Any]:
    """Bind a class's attribute `method` to `instance` as Python would. A mock gets no `self`."""
    if hasattr(type(method), "__get__"):
        method = method.__get__(instance, type(instance))
    return method  # type: ignore[no-any-return]
