"""The search for aliases is cached, and detects each module that is new, replaced or has new globals."""

from __future__ import annotations

import sys
from types import ModuleType

import pytest

from juneau.testing.network.patching.imported_aliases import AliasFinder


def module(**names: object) -> ModuleType:
    made = ModuleType("late")
    vars(made).update(names)
    return made


def test_the_search_detects_changes_of_modules(monkeypatch: pytest.MonkeyPatch):
    def real() -> None: ...

    aliases = AliasFinder({real: print})
    assert aliases.places() == []
    assert aliases.places() is aliases.places()
    monkeypatch.setitem(sys.modules, "late", module(first=real))
    assert len(aliases.places()) == 1
    sys.modules["late"].second = real
    assert len(aliases.places()) == 2
    sys.modules["late"] = module(first=real, second=None)
    assert len(aliases.places()) == 1
    del sys.modules["late"]
    assert aliases.places() == []
