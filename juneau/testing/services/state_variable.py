"""Gives the code of each node its own JUNEAU_SERVICE_STATE, although all nodes share one process."""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator
from functools import wraps
from typing import Any, Final

from juneau.base.attribute_patch import AttributePatch
from juneau.services.framework import STATE_VARIABLE
from juneau.testing.network.scheduler.loop import running_boot
from juneau.testing.services.node import Node

_ENV_POSITION: Final = 10
"""The position of `env` among the arguments of `Popen`."""
_users: Final[set[object]] = set()
_patches: Final = contextlib.ExitStack()


@contextlib.contextmanager
def per_node() -> Iterator[None]:
    """Give each node its own value of the variable in this context, in `os.environ` and in subprocesses.

    Several networks may enter the context, and leave it in any order.
    """
    if not _users:
        _patch()
    user = object()
    _users.add(user)
    try:
        yield
    finally:
        _users.remove(user)
        if not _users:
            _patches.close()


def _directory() -> str | None:
    """Return the state directory of the node whose code runs, or None outside a node."""
    boot = running_boot()
    if boot is None or not isinstance(boot.host, Node):
        return None
    return str(boot.host.state_dir.absolute())


def _patch() -> None:
    mapping = type(os.environ)
    init = subprocess.Popen.__init__
    read = mapping.__getitem__

    def read_on_node(environ: Any, key: Any) -> Any:
        if environ is os.environ and key == STATE_VARIABLE:
            directory = _directory()
            if directory is not None:
                return directory
        return read(environ, key)

    @wraps(init)
    def init_on_node(process: Any, *args: Any, **kwargs: Any) -> None:
        if len(args) <= _ENV_POSITION and kwargs.get("env") is None and _directory():
            kwargs["env"] = dict(os.environ)
        init(process, *args, **kwargs)

    for patch in (
        AttributePatch(mapping, "__getitem__", lambda _: read_on_node),
        AttributePatch(subprocess.Popen, "__init__", lambda _: init_on_node),
    ):
        patch.apply()
        _patches.callback(patch.undo)
