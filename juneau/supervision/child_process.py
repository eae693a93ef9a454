"""Starts a child process, waits for its exit, and copies its output to stderr."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from threading import Thread
from typing import Final

from juneau.base.rate_limit import RateLimit
from juneau.linux import namespaces
from juneau.linux.libc import pidfd_open, pidfd_send_signal
from juneau.linux.unix_sockets import readable

_CLONE_NEWPID: Final = 0x2000_0000
BYTES_PER_S: Final = 100_000
"""The rate limit for a process's output. The rest is dropped, so that it cannot fill the disk quickly."""
_PIECE: Final = 1 << 16


class ChildProcess:
    """A process whose descendants are killed when it exits."""

    def __init__(
        self,
        arguments: Sequence[str],
        fds: tuple[int, ...],
        *,
        has_namespace: bool = True,
        limits_output: bool = True,
        env: Mapping[str, str] | None = None,
        name: str = "",
    ) -> None:
        """Start the command `arguments`, which inherits the descriptors `fds`. `name` is the worker's name,
        which is added to the lines of output that lack it.

        With `has_namespace`, which needs root, it gets a PID namespace. Otherwise it gets a process group,
        and descendants that leave this group survive.

        If `limits_output` is False, the child inherits stdout and stderr instead of a rate-limited pipe, so
        it can keep writing after the daemon has exited.
        """
        self._name = name
        self._has_namespace = has_namespace
        self._output = (subprocess.PIPE, subprocess.STDOUT) if limits_output else (None, None)
        loop = asyncio.get_running_loop()
        self.started: asyncio.Future[int] = loop.create_future()
        """A future for the process id."""
        self.ended: asyncio.Future[int] = loop.create_future()
        """A future for the exit status, which is -n after signal n."""
        self._loop = loop
        self._arguments = arguments
        self._fds = fds
        self._env = env
        self._process: subprocess.Popen[bytes] | None = None
        self._is_killed = False
        self.pid = 0
        """The process id, or 0 while the process does not run."""
        # The kernel kills the process when this thread exits (PR_SET_PDEATHSIG), so the thread stays until
        # then.
        Thread(target=self._run, name="worker", daemon=True).start()

    def kill(self) -> None:
        """Kill the process, also if it is still being started."""
        self._is_killed = True
        if self._process is not None:
            self._process.kill()

    def _run(self) -> None:
        try:
            if self._has_namespace:
                namespaces.unshare(_CLONE_NEWPID)
            process = subprocess.Popen(
                self._arguments,
                pass_fds=self._fds,
                env=self._env,
                stdin=None if self._has_namespace else subprocess.DEVNULL,  # its group cannot read a terminal
                stdout=self._output[0],
                stderr=self._output[1],
                process_group=None if self._has_namespace else 0,
            )
        except OSError as error:
            self._report(self.started, error)
            return
        self._process = process
        if self._is_killed:
            process.kill()
        self.pid = process.pid
        self._report(self.started, process.pid)
        if process.stdout is not None:
            with process.stdout as output:
                _pass_on(output.fileno(), self._name)
        if not self._has_namespace:
            with suppress(ChildProcessError, ProcessLookupError):  # `kill` may have reaped it
                os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)  # so its id stays reserved
                os.killpg(process.pid, signal.SIGKILL)
        code = process.wait()
        self.pid = 0
        self._report(self.ended, code)

    def _report(self, future: asyncio.Future[int], outcome: int | OSError) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(_resolve, future, outcome)


class AdoptedProcess:
    """A process that an earlier daemon has started.

    The constructor raises ProcessLookupError if the process has exited.
    """

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._pidfd = pidfd_open(pid)
        self.ended = asyncio.create_task(self._wait())
        """A task that ends with the process. Its result is None, because only the parent learns the exit
        status.
        """

    def kill(self) -> None:
        if self.pid:
            with suppress(ProcessLookupError):
                pidfd_send_signal(self._pidfd, signal.SIGKILL)

    async def _wait(self) -> None:
        await readable(self._pidfd)
        self.pid = 0
        os.close(self._pidfd)


def _resolve(future: asyncio.Future[int], outcome: int | OSError) -> None:
    if future.cancelled():  # the task that awaited it was cancelled
        return
    if isinstance(outcome, OSError):
        future.set_exception(outcome)
    else:
        future.set_result(outcome)


def with_name(lines: bytes, name: str) -> bytes:
    """Format what a worker's code has written to stderr as log records with the worker's name.

    Lines that are already its records stay as they are, and so does JSON, for the collectors that parse it.
    """
    own = rb"[-\d]{10} [:,\d]{12} [A-Z]+ \[%s\] " % re.escape(name.encode())
    start = f"{datetime.now():%F %T,%f}"[:-3].encode() + b" INFO [%s] stderr: " % name.encode()
    # The first line, and each that a reader could take for the beginning of a record.
    return re.sub(rb"(?ms)(?:\A(?=.)|^(?=[-\d]{10} ))(?!%s|\{)" % own, lambda _: start, lines)


def _pass_on(output: int, name: str) -> None:
    """Copy the child's output to stderr, with a rate limit.

    The child gets no descriptor of stderr itself, with which it could read or empty a log file.
    """
    stderr = sys.__stderr__.fileno()  # type: ignore[union-attr]
    adds_name = bool(name) and not os.isatty(stderr)  # on a terminal, it may be the dialogue of a debugger
    limit = RateLimit(BYTES_PER_S)
    left_out = 0
    is_in_line = False
    while piece := os.read(output, _PIECE):
        if not limit.take(time.monotonic(), cost=len(piece)):
            left_out += len(piece)
            continue
        if left_out:
            piece = b"\n... %d bytes were left out\n" % left_out + piece
            left_out = 0
        if adds_name:
            rest = b"".join(piece.partition(b"\n")[:2]) if is_in_line else b""
            named = rest + with_name(piece[len(rest) :], name)
            limit.charge(time.monotonic(), cost=len(named) - len(piece))
            is_in_line = not piece.endswith(b"\n")
            piece = named
        with suppress(OSError):
            os.write(stderr, piece)
