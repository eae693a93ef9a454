"""Installs signal handlers that forked children do not inherit.

A handler of --serve may fork this process, as `multiprocessing` does. With our signal handlers, such a child
would pass the SIGTERM that is meant for it on to the command, and keep running.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

_for_children: dict[int, Any] = {}
_forking = threading.local()


@contextmanager
def own_signal_handler(number: int, handler: Any) -> Iterator[None]:
    """Install `handler` for the signal `number` during this block. A child that is forked meanwhile gets the
    previous handler back. Call this in the main thread.
    """
    before = signal.getsignal(number) or signal.SIG_DFL
    if number == signal.SIGINT and callable(before):  # the handler of asyncio.Runner
        _for_children[number] = signal.default_int_handler
    else:
        _for_children[number] = before
    signal.signal(number, handler)
    try:
        yield
    finally:
        signal.signal(number, before)
        _for_children.pop(number, None)


def _block() -> None:
    """Block our signals, because Python discards one that reaches the child before `fork` has returned."""
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, list(_for_children))


def _unblock() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _reset_in_child() -> None:
    while _for_children:
        signal.signal(*_for_children.popitem())
    _unblock()


os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_reset_in_child)
