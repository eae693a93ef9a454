"""Keeps a package's libraries from logging more than they do under uvicorn.

Our root logger has the level INFO, so that what a package logs needs no configuration. At that level, httpx
would log each URL with its keys.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from juneau.services import packages
from juneau.services.references import ServiceReference

_ALWAYS_HEARD: Final = ("juneau.", "uvicorn.", "hypercorn.", "aiohttp.access.")
"""The beginnings of the names of our own loggers, and of those with the access lines of web servers."""


class _DefaultLevel(int):
    """A level of the root logger that juneau has chosen. Any `setLevel` of the package replaces it."""


def limit_to_warnings(references: Iterable[ServiceReference]) -> None:
    """Give the level WARNING to the loggers that are named after a module outside the packages of these
    services, for the rest of the process. A level that is set for such a logger holds, and so does one that
    is set for the root logger later.

    This creates no logger, because `dictConfig` disables those that exist, and `setLoggerClass` misses them.
    """
    own_code = _OwnCode(references)
    real = logging.Logger.getEffectiveLevel

    def effective_level(logger: logging.Logger) -> int:
        level = real(logger)
        if isinstance(level, _DefaultLevel) and own_code.is_of_library(str(logger.name)):
            return max(int(level), logging.WARNING)
        return int(level)

    logging.Logger.getEffectiveLevel = effective_level  # type: ignore[method-assign,assignment]
    logging.root.setLevel(_DefaultLevel(logging.root.level))


class _OwnCode:
    """Knows which top-level modules belong to some services."""

    def __init__(self, references: Iterable[ServiceReference]) -> None:
        self._names: set[str] = set()
        self._directories: set[Path | None] = set()
        for reference in references:
            if reference.entry_point:
                self._names.update(_modules_of_distribution(reference.entry_point))
            if reference.file is None:
                self._names.add(reference.name.partition(":")[0].partition(".")[0])
            if reference.file is not None or reference.directory == Path.cwd():
                self._directories.add(reference.directory)

    def is_of_library(self, logger_name: str) -> bool:
        top = logger_name.partition(".")[0]
        module = sys.modules.get(top) or sys.modules.get(top.lower())  # as for the logger "LiteLLM"
        if module is None or top in self._names or f"{logger_name}.".startswith(_ALWAYS_HEARD):
            return False
        file = getattr(module, "__file__", None)
        if file is None:
            return True
        path = Path(file).resolve()
        return path.parents[1 if path.stem == "__init__" else 0] not in self._directories


def _modules_of_distribution(entry_point: str) -> Iterator[str]:
    """Yield the top-level modules of the distribution that declares a service."""
    for distribution in packages.distributions().values():
        if distribution.entry_points.select(group=packages.GROUP, name=entry_point):
            yield from (distribution.read_text("top_level.txt") or "").split()
            yield from (file.parts[0].removesuffix(".py") for file in distribution.files or ())
