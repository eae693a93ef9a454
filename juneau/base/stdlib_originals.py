"""Finds a class or function of the standard library, although another library may have replaced its name.

juneau may be imported while a mock, truststore or gevent is active. What has the name `socket.socket` then is
not the class that the rest of the process has imported, and may be no class at all.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from functools import partial
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any


def library_of(value: object) -> str:
    """Return the top-level package that defines a function, a class, or the class of another object."""
    if type(value) is FunctionType:
        module = value.__globals__.get("__name__")  # `functools.wraps` copies `__module__`
    elif issubclass(type(value), type):
        module = value.__module__
    else:
        module = type(value).__module__
    return str(module).partition(".")[0]


def is_foreign(value: object) -> bool:
    """Return whether an attribute of a standard module holds a mock or another library's callable."""
    if type(value) is MethodType:
        value = value.__func__
    library = library_of(value)
    is_stand_in = library == "unittest" or type(value) is partial
    return callable(value) and (is_stand_in or library not in sys.stdlib_module_names)


def original(module: ModuleType, name: str) -> Any:
    """Return what the standard `module` has defined as `name`, or the current value if that is gone."""
    current = getattr(module, name)
    if not is_foreign(current):
        return current

    # A definition in Python hides that of the C module, as `socket.socket` hides `_socket.socket`.
    c_module = "posix" if module.__name__ == "os" else f"_{module.__name__}"
    for home in (module.__name__, c_module):
        for candidate in _definitions(home):
            if candidate.__qualname__ == name and not is_foreign(candidate):
                return candidate
    return current


def _definitions(module_name: str) -> Iterator[Any]:
    """Yield the living classes and functions that a module has defined, whether or not it still has them."""
    module = sys.modules.get(module_name)
    if module is None:
        return

    classes: list[type] = [object]
    for cls in classes:  # the oldest come first, and so before those of a copy of the module
        classes += type.__subclasses__(cls)
        if getattr(cls, "__module__", None) == module_name:
            yield cls

    gc.unfreeze()  # frozen objects are not searched
    for referrer in gc.get_referrers(module, vars(module)):
        if type(referrer) in (FunctionType, BuiltinFunctionType):
            yield referrer
