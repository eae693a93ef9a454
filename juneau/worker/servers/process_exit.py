"""Ends a process of services as the interpreter would, but in bounded time.

Libraries send their last data from `atexit`, as OpenTelemetry and Sentry do. The interpreter itself would
first wait for all threads, and one that never ends would delay the next process.
"""

from __future__ import annotations

import atexit
import gc
import io
import os
import threading
from contextlib import suppress
from typing import Final, NoReturn

THREADS_S: Final = 1.0
"""The most seconds that an exiting process waits for non-daemon threads and executors before it runs the
`atexit` hooks.
"""
HOOKS_S: Final = 5.0
"""The most seconds that the `atexit` hooks get together; then the process exits without waiting for them. The
parent process may kill it earlier.
"""


def end(status: int) -> NoReturn:
    try:
        with suppress(RuntimeError):  # the process has reached its limit of threads
            waiting = threading.Thread(target=_wait_for_threads, daemon=True)
            waiting.start()
            waiting.join(THREADS_S)
        deadline = threading.Timer(HOOKS_S, _give_up, [status])
        deadline.daemon = True
        with suppress(RuntimeError):
            deadline.start()
        _flush_files()  # also first, because a hook may hang
        atexit._run_exitfuncs()  # one of them is `logging.shutdown`
        _flush_files()
    finally:
        os._exit(status)


def _wait_for_threads() -> None:
    for hook in reversed(getattr(threading, "_threading_atexits", [])):  # they end the idle executors
        hook()
    for thread in threading.enumerate():
        if not thread.daemon and thread is not threading.main_thread():
            thread.join()


def _flush_files() -> None:
    gc.unfreeze()  # frozen objects are not listed
    for each in gc.get_objects():
        if type(each) in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom):
            with suppress(OSError, ValueError):
                each.flush()


def _give_up(status: int) -> None:
    with suppress(OSError):  # not through `logging`, whose lock the hook may hold
        os.write(2, f"the hooks of atexit have not ended in {HOOKS_S:.0f} s\n".encode())
    os._exit(status)


def end_forks_with_this_process() -> None:
    """Make every later fork of this process exit when this process ends.

    A fork, such as one of a ProcessPoolExecutor, would otherwise keep the listening sockets open for good.
    """
    readable, writable = os.pipe()
    to_close = [writable]

    def wait() -> None:
        with suppress(OSError):  # a child that daemonizes closes the descriptors that it has inherited
            os.read(readable, 1)
            os._exit(1)

    def in_child() -> None:
        if to_close:
            os.close(to_close.pop())
        threading.Thread(target=wait, daemon=True).start()

    os.register_at_fork(after_in_child=in_child)
