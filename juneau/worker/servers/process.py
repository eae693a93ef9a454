"""Prepares a process for the code of services: a worker, `serve --local`, `juneau run`, or a test."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any, Final, Generic, TypeVar

from juneau.base.import_patches import ImportPatches, Patch
from juneau.services.framework import STATE_VARIABLE
from juneau.sockets import scoped_socket
from juneau.sockets.scope import current
from juneau.worker.servers import (
    child_processes,
    complete_uvloop,
    own_log,
    own_tasks,
    vpc_in_log,
    web_servers,
)

_T = TypeVar("_T")


def prepare(
    state: str | os.PathLike[str] | None, *, hides_arguments: bool = True, patches_sockets: bool = True
) -> ExitStack:
    """Patch this process for services, before they are loaded. Closing the result undoes the patches, except
    that those of sockets stay, and that juneau's loggers still cannot be disabled.

    `state` is the services' state directory, or None if they have none. `hides_arguments` removes juneau's
    own arguments from `sys.argv`, because a program may parse them. `patches_sockets` is False in a simulated
    network, which has its own patches.
    """
    undo = ExitStack()
    undo.callback(_STATE.override(None if state is None else os.fspath(state)))
    undo.enter_context(_STANDARD_LIBRARY)
    undo.enter_context(own_tasks.ANYIO_SEES_ALL)
    undo.enter_context(web_servers.AIOHTTP_YIELDS)
    if hides_arguments:
        undo.callback(_ARGUMENTS.override(sys.argv[:1]))
    if patches_sockets:
        scoped_socket.install()
        own_log.keep_enabled("juneau")
    return undo


class _Setting(Generic[_T]):
    """A process-wide value, such as `sys.argv`, that can be overridden for a while. The newest active
    override applies. Overrides may end in any order, as the simulated networks of a test do.
    """

    def __init__(self, read: Callable[[], _T], write: Callable[[_T], None]) -> None:
        self._read = read
        self._write = write
        self._replaced: dict[object, _T] = {}
        """The value that each active override has replaced, oldest override first."""

    def override(self, value: _T) -> Callable[[], None]:
        """Set the value, and return a function that ends this override."""
        key = object()
        self._replaced[key] = self._read()
        self._write(value)
        return lambda: self._end(key)

    def _end(self, key: object) -> None:
        keys = list(self._replaced)
        before = self._replaced.pop(key)
        if key is keys[-1]:
            self._write(before)
        else:
            self._replaced[keys[keys.index(key) + 1]] = before


def _set_state(directory: str | None) -> None:
    if directory is None:
        os.environ.pop(STATE_VARIABLE, None)
    else:
        os.environ[STATE_VARIABLE] = directory


def _patch_asyncio(module: Any) -> Iterator[Patch]:
    def replace(replaced: Any) -> Any:
        if replaced is asyncio.tasks.all_tasks:
            return own_tasks.all_tasks

        # Another library's patch goes on working, but must not show a service the tasks of other VPCs.
        def all_tasks(loop: asyncio.AbstractEventLoop | None = None) -> Any:
            return replaced(loop) if current.get() is None else own_tasks.all_tasks(loop)

        return all_tasks

    yield module, "all_tasks", replace


def _patch_socketserver(module: Any) -> Iterator[Patch]:
    yield module.TCPServer, "server_bind", lambda real: lambda server: scoped_socket.server_bind(server, real)


_STANDARD_LIBRARY: Final = ImportPatches(
    {
        "subprocess": child_processes.patch_subprocess,
        "asyncio": _patch_asyncio,
        "asyncio.streams": complete_uvloop.patch_stream_writer,
        "logging": vpc_in_log.patch_logging,
        "socketserver": _patch_socketserver,
    }
)
_STATE: Final = _Setting(lambda: os.environ.get(STATE_VARIABLE), _set_state)
_ARGUMENTS: Final = _Setting(lambda: sys.argv, lambda value: setattr(sys, "argv", value))
