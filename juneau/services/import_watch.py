"""Stops an import that runs a server, as a script with `app.run()` at its top level does.

Such an import never ends, and its server listens outside the VPC. But a correct import may be slow, and may
start a metrics server in a daemon thread. So a thread watches the import, and stops it only if the process
is idle, and has opened more ports than it has daemon threads to serve them. After an idle minute, any port
counts, because a script may also serve in a daemon thread and then sleep for ever.

The ports are read from the kernel, because uvloop and grpcio listen in C code.
"""

from __future__ import annotations

import _socket
import _thread
import logging
import os
import signal
import socket
import stat
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from traceback import walk_stack
from types import FrameType
from typing import Final

from juneau.base.stdlib_originals import is_foreign

log = logging.getLogger(__name__)

_TICK_S: Final = 1.0
_IDLE_CPU_SHARE: Final = 0.05
_STOP_AFTER_TICKS: Final = 5
_WARN_AFTER_TICKS: Final = 15
_STOP_DAEMONS_AFTER_TICKS: Final = 60
_MOST_INTERRUPTS: Final = 5
_DESCRIPTORS: Final = range(1024)
_FIXED_PORTS: Final = range(1, 32_768)
"""The ports below the ephemeral ones, which clients have."""
_SERVING_FUNCTIONS: Final = {"serve_forever", "run_forever", "accept", "select"}
_DEBUGGERS: Final = {"debugpy", "pydevd", "_pydevd_bundle", "bdb"}
ADVICE: Final = 'put it under `if __name__ == "__main__":`'


class EndlessImport(SystemExit):
    """The import runs a server. Event loops would catch any other exception, and go on."""


@contextmanager
def watched() -> Iterator[None]:
    """Raise EndlessImport in the block, which imports a module, if it runs a server."""
    if is_foreign(_thread.start_new_thread):  # as in a simulated network, which has its own time limit
        yield
        return

    watch = _Watch()
    previous = None
    with suppress(ValueError):  # only the main thread can be interrupted
        previous = signal.signal(signal.SIGIO, watch.interrupt)
    with suppress(RuntimeError):  # the process has reached its limit of threads
        _thread.start_new_thread(watch.run, (previous is not None,))  # the import may patch `threading`
    try:
        yield
    finally:
        watch.end()
        if watch.problem:  # whatever the server has made of the interrupt; one more may be on its way
            raise EndlessImport(watch.problem)
        if previous is not None and signal.getsignal(signal.SIGIO) == watch.interrupt:
            signal.signal(signal.SIGIO, previous)


class _Watch:
    def __init__(self) -> None:
        self.problem = ""
        self._importer = _thread.get_ident()
        self._earlier_ports = _listening_ports()
        self._earlier_threads = set(sys._current_frames())
        self._has_ended = False
        self._new_threads: set[int | None] = set()
        self._running = _thread.allocate_lock()
        self._running.acquire()

    def end(self) -> None:
        self._has_ended = True
        self._new_threads = _threads_that_delay_exit() - self._earlier_threads
        self._running.release()

    def interrupt(self, *_: object) -> None:
        if self.problem and not self._has_ended:
            raise EndlessImport(self.problem)

    def run(self, can_interrupt: bool) -> None:
        idle_ticks = 0
        while not self.problem:
            cpu_s = time.process_time()
            if self._running.acquire(timeout=_TICK_S):
                break
            is_idle = time.process_time() - cpu_s < _IDLE_CPU_SHARE * _TICK_S
            idle_ticks = idle_ticks + 1 if is_idle else 0
            if idle_ticks >= _STOP_AFTER_TICKS:
                self._check(idle_ticks)
        if self.problem:
            self._stop(can_interrupt)
        if self._new_threads:
            self._end_threads_at_exit()

    def _check(self, idle_ticks: int) -> None:
        frames = sys._current_frames()
        place = "the module"
        for frame, line in walk_stack(frames[self._importer]):
            if str(frame.f_globals.get("__name__")).partition(".")[0] in _DEBUGGERS:
                return  # `debugpy.listen` listens until its adapter has started
            if frame.f_code.co_name == "<module>":
                place = f"line {line} of {os.path.basename(frame.f_code.co_filename)}"
                break

        ports = _listening_ports() - self._earlier_ports
        daemons = frames.keys() - self._earlier_threads - _threads_that_delay_exit()
        served = sum(_is_serving(frames[each]) for each in daemons)
        if len(ports) > (served if idle_ticks < _STOP_DAEMONS_AFTER_TICKS else 0):
            listed = ", ".join(map(str, sorted(ports)))
            self.problem = f"{place} runs a server on port {listed}, so the import would never end ({ADVICE})"
        elif idle_ticks == _WARN_AFTER_TICKS:
            log.warning("the import still waits in %s (if that never ends, %s)", place, ADVICE)

    def _stop(self, can_interrupt: bool) -> None:
        for _ in range(_MOST_INTERRUPTS):
            if self._running.acquire(timeout=_TICK_S):
                break
            if can_interrupt:
                signal.pthread_kill(self._importer, signal.SIGIO)
        else:  # the server catches every exception, as Twisted does
            _exit(self.problem)

    def _end_threads_at_exit(self) -> None:
        """At its exit, Python would wait for ever for a server in a thread that is no daemon."""
        threading.main_thread().join()
        time.sleep(_TICK_S)
        frames = [frame for thread, frame in sys._current_frames().items() if thread in self._new_threads]
        if frames and (self.problem or any(map(_is_serving, frames))):
            _exit(f"the import has started a server in a thread that never ends ({ADVICE})")


def _exit(problem: str) -> None:
    with suppress(OSError, ValueError):
        sys.stdout.flush()
    os.write(2, f"error: {problem}\n".encode())
    os._exit(2)


def _threads_that_delay_exit() -> set[int | None]:
    return {thread.ident for thread in threading.enumerate() if not thread.daemon}


def _is_serving(innermost: FrameType) -> bool:
    return any(
        # uvloop's `run_forever` has no frame.
        frame.f_code.co_name in _SERVING_FUNCTIONS or frame.f_globals.get("__name__") == "asyncio.runners"
        for frame, _ in walk_stack(innermost)
    )


def _listening_ports() -> set[int]:
    ports = set()
    for number in _DESCRIPTORS:
        with suppress(OSError):
            if stat.S_ISSOCK(os.fstat(number).st_mode):
                ports.add(_listening_port(number))
    return ports - {0}


def _listening_port(descriptor: int) -> int:
    """Return the TCP or UDP port at which a socket waits for clients, or 0."""
    # With SOCK_NONBLOCK, Python does not apply its default timeout to the descriptor.
    sock = _socket.socket(type=socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0), fileno=descriptor)
    try:
        if sock.family not in (socket.AF_INET, socket.AF_INET6):
            return 0
        port: int = sock.getsockname()[1]
        if (
            sys.platform == "linux"
            and sock.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE) == socket.SOCK_STREAM
        ):
            return port if sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN) else 0

        # UDP has no `listen`, and macOS does not report it.
        with suppress(OSError):
            sock.getpeername()
            return 0
        return port if port in _FIXED_PORTS else 0
    finally:
        sock.detach()
