"""Lets the kit import itself against the original standard library.

The kit's modules keep real functions, and key their shims by them. If a fixture imports the kit while a mock
or freezegun is active, they would keep that patch for good, and miss every alias of the real function.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from typing import Any, Final

from juneau.base.stdlib_originals import is_foreign, original

_MODULES: Final = (
    *("socket", "ssl", "select", "selectors", "time", "datetime"),
    *("os", "fcntl", "signal", "subprocess", "_thread", "threading", "queue"),
)
PATCHES_AT_IMPORT: Final[dict[tuple[Any, str], Any]] = {}
"""The patches that were active when the kit was imported, by module and name."""


@contextlib.contextmanager
def without_other_patches() -> Iterator[None]:
    """Give the names of the modules that the kit patches their original values, during the block."""
    if "eventlet" in sys.modules and not hasattr(sys.modules.get("select"), "poll"):
        raise ImportError(
            "the simulated network needs select.poll, which eventlet has removed"
            " (run these tests without eventlet.monkey_patch)"
        )

    for module in filter(None, map(sys.modules.get, _MODULES)):
        for name, value in vars(module).copy().items():
            # The running import holds its lock under the patched `get_ident`, and would wait for itself.
            if name != "get_ident" and not name.startswith("_") and is_foreign(value):
                PATCHES_AT_IMPORT[module, name] = value

    try:
        for module, name in PATCHES_AT_IMPORT:
            setattr(module, name, original(module, name))
        yield
    finally:
        for (module, name), patch in PATCHES_AT_IMPORT.items():
            setattr(module, name, patch)
