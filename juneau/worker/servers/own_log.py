"""Keeps juneau's log apart from that of a package, which may configure `logging` as if it had the process.

Litestar does so in each application, and Django with its setting LOGGING.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any

from juneau.worker.servers import vpc_in_log


def separate(*names: str) -> None:
    """Detach the loggers with these names from the root logger: give them its current handlers, fix their
    current level, and make it impossible to disable them.

    Call this in a process that runs services. The root logger is then the package's to configure, as under
    gunicorn.
    """
    for logger in map(logging.getLogger, names):
        logger.handlers = logging.root.handlers.copy()
        logger.propagate = False
        logger.setLevel(logger.getEffectiveLevel())
    keep_enabled(*names)

    for handler in logging.root.handlers:
        vpc_in_log.add_to_default_format(handler)
    _let_basic_config_set_level()


def _let_basic_config_set_level() -> None:
    """Make the package's first `logging.basicConfig` set the level. It would do nothing, because the root
    logger has our handler. That handler stays, because its format tells whose line it is.
    """
    real = logging.basicConfig
    our_handlers = logging.root.handlers.copy()
    is_first = True

    @wraps(real)
    def basic_config(**options: Any) -> None:
        nonlocal is_first
        real(**options)
        level = options.get("level")
        if is_first and level is not None and logging.root.handlers == our_handlers:
            of_uvicorn = logging.getLogger("uvicorn")
            of_uvicorn.setLevel(of_uvicorn.getEffectiveLevel())  # its own command keeps the access lines too
            logging.root.setLevel(level)
        is_first = False

    logging.basicConfig = basic_config


def keep_enabled(*names: str) -> None:
    """Make it impossible to disable the existing loggers of these top-level packages.

    By default, `dictConfig` and `fileConfig` disable all existing loggers, which would hide lines such as
    "handler failed".
    """
    for logger in _loggers():
        if logger.name.partition(".")[0] in names and type(logger) is logging.Logger:
            logger.__class__ = _AlwaysEnabled


@contextmanager
def restored() -> Iterator[None]:
    """Restore the configuration of all existing loggers after this block.

    This is for a process that imports packages only to read what they declare.
    """
    before = [
        (each, each.handlers.copy(), each.level, each.propagate, each.disabled)
        for each in (logging.root, *_loggers())
    ]
    try:
        yield
    finally:
        for logger, handlers, level, propagate, disabled in before:
            logger.handlers = handlers
            logger.propagate = propagate
            logger.disabled = disabled
            if logger.level != level:  # `setLevel` visits all loggers
                logger.setLevel(level)


def _loggers() -> list[logging.Logger]:
    found = list(logging.root.manager.loggerDict.values())
    return [each for each in found if isinstance(each, logging.Logger)]


class _AlwaysEnabled(logging.Logger):
    @property
    def disabled(self) -> bool:
        return False

    @disabled.setter
    def disabled(self, value: bool) -> None:
        pass
