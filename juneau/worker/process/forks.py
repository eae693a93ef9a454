"""Keeps a child that a service forks from acting as a second copy of its worker.

A child that does not call `os._exit`, because it raises or calls `sys.exit`, returns into its copy of the
event loop. That loop shares its epoll instance with the worker. If the child unregistered a descriptor there,
the worker would still send heartbeats, but would never again read a packet or a message of the daemon.
"""

from __future__ import annotations

import asyncio
import logging
import os
import select
from collections.abc import Callable, Sequence
from typing import Final, NoReturn

from juneau.netstack.aio.asyncio_internals import epoll_descriptor

log = logging.getLogger(__name__)

RETURNED: Final = "a child of os.fork has returned into the event loop, so it exits (end it with os._exit)"


def separate_from_loop(descriptors: Callable[[], Sequence[int]]) -> None:
    """Make each later fork lose its access to the running loop's epoll instance, and to what `descriptors`
    returns then. The fork exits if it runs that loop.
    """
    loop = asyncio.get_running_loop()
    epoll_fd = epoll_descriptor(loop)
    unused = select.epoll()  # made now, because the child may be at its limit of descriptors

    def in_child() -> None:
        if loop.is_closed():  # other files may have these numbers by now
            return
        for fd in {epoll_fd, *descriptors()} - {-1}:
            os.dup2(unused.fileno(), fd, inheritable=False)  # closing would free a number that the loop uses
        loop.call_soon(_exit)

    os.register_at_fork(after_in_child=in_child)


def _exit() -> NoReturn:
    try:
        log.warning(RETURNED)
    finally:
        os._exit(1)
