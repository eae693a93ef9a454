"""Contracts of import-linter that take the built-in services from their entry points in pyproject.toml."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any, Final

from importlinter.contracts.forbidden import ForbiddenContract
from importlinter.contracts.layers import LayersContract

_PYPROJECT: Final = Path(__file__).parents[1] / "pyproject.toml"


def _service_packages() -> list[str]:
    """Return the names below `juneau.services`, such as "dns"."""
    entry_points = tomllib.loads(_PYPROJECT.read_text())["project"]["entry-points"]["juneau.services"]
    modules = (reference.partition(":")[0] for reference in entry_points.values())
    return sorted({module.split(".")[2] for module in modules})


class ForbiddenForServices(ForbiddenContract):
    """Its source modules are the built-in services."""

    def __init__(self, name: str, session_options: dict[str, Any], contract_options: dict[str, Any]) -> None:
        sources = [f"juneau.services.{package}" for package in _service_packages()]
        super().__init__(name, session_options, contract_options | {"source_modules": sources})


class LayersWithServices(LayersContract):
    """In a layer, OTHER_SERVICES stands for the built-in services that have no layer of their own."""

    def __init__(self, name: str, session_options: dict[str, Any], contract_options: dict[str, Any]) -> None:
        layers = contract_options["layers"]
        others = " | ".join(package for package in _service_packages() if package not in layers)
        expanded = [layer.replace("OTHER_SERVICES", others) for layer in layers]
        super().__init__(name, session_options, contract_options | {"layers": expanded})
