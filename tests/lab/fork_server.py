"""Runs `juneau` commands in forks of a process that has done their imports, which are most of their cost.

Each command is a process of its own, with the caller's network namespace and working directory. Node daemons
and workers start in new interpreters all the same, and test_cli_cold_start.py starts each command in one.
"""

from __future__ import annotations

import atexit
import fcntl
import gc
import importlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryFile
from threading import Lock, active_count
from typing import Final

from juneau.linux import namespaces
from juneau.node.networking.netns import run_inside

EXTRA_FD: Final = 3
"""The fd number of `extra` in the command."""
_PRELOADED: Final = (
    "juneau.cli.main",
    "juneau.control.apply",
    "juneau.control.ipam_audit",
    "juneau.control.manifest_reader",
    "juneau.control.store.client",
    "juneau.lab.control_plane",
    "juneau.lab.run_in_process",
    "juneau.packetplane.plane",
    "uvloop",
)
_NETNS: Final = "/proc/thread-self/ns/net"
_MAX_REQUEST_BYTES: Final = 1 << 17
_MAX_FDS: Final = 6
_ENV: Final = dict(os.environ)
_starting: Final = Lock()


def can_run(env: Mapping[str, str]) -> bool:
    """Return whether `env` configures Python as the server's does. A fork would ignore another PYTHONPATH."""
    return not any(name.startswith("PYTHON") for name, _ in env.items() ^ _ENV.items())


class Command:
    """A running command. Its output goes to files, so it never waits for a reader."""

    def __init__(
        self, args: Sequence[str], env: Mapping[str, str], input: str = "", extra: int | None = None
    ) -> None:
        self._argv = ["juneau", *map(os.fspath, args)]
        with ExitStack() as kept, ExitStack() as sent:
            self._streams = [kept.enter_context(TemporaryFile("w+")) for _ in range(3)]
            self._streams[0].write(input)
            self._streams[0].seek(0)
            self._reports, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
            kept.enter_context(self._reports)
            fds = [each.fileno() for each in (sent.enter_context(theirs), sent.enter_context(open(_NETNS)))]
            fds += [stream.fileno() for stream in self._streams] + ([] if extra is None else [extra])
            request = json.dumps([self._argv, dict(env), os.getcwd()]).encode()
            with _starting:
                socket.send_fds(_server(), [request], fds)
            sent.close()
            self._pid = self._report()
            self.close = kept.pop_all().close
            """Detach the command."""

    def wait(self, timeout: float) -> subprocess.CompletedProcess[str]:
        """As `subprocess.run`: the command is killed if this fails."""
        self._reports.settimeout(timeout)
        try:
            status = self._report()
        except BaseException as error:
            with suppress(ProcessLookupError):
                os.kill(self._pid, signal.SIGKILL)
            if isinstance(error, TimeoutError):
                raise subprocess.TimeoutExpired(self._argv, timeout, *self._output()) from None
            raise
        else:
            return subprocess.CompletedProcess(self._argv, status, *self._output())
        finally:
            self.close()

    def _report(self) -> int:
        """The server sends the pid, and later the exit status."""
        report = self._reports.recv(16)
        assert report, "the fork server has ended: see the captured stderr"
        return int(report)

    def _output(self) -> list[str]:
        for stream in self._streams:
            stream.seek(0)
        return [stream.read() for stream in self._streams[1:]]


@cache
def _server() -> socket.socket:
    """Start the server. It ends with this process."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        command = [sys.executable, "-P", __file__]
        start = partial(subprocess.Popen, command, env=_ENV, stdin=theirs, stdout=subprocess.DEVNULL)
        netns = Path("/proc/self/ns/net")  # the caller's may be a Pod's, whose processes end with it
        process = run_inside(None if netns.samefile(_NETNS) else netns, start)
    atexit.register(process.wait)
    atexit.register(ours.close)
    return ours


def _continue_in_child() -> tuple[bytes, list[int]]:
    """Fork for each request. Returns in the child, with the request and its file descriptors."""
    running: dict[int, tuple[int, int]] = {}  # pidfd → pid, socket for its reports
    with socket.socket(fileno=os.dup(0)) as requests:
        while True:
            for ready in select.select([requests, *running], [], [])[0]:
                if ready is not requests:
                    pid, reports = running.pop(ready)
                    _tell(reports, os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
                    _close(ready, reports)
                    continue
                request, fds, _, _ = socket.recv_fds(requests, _MAX_REQUEST_BYTES, _MAX_FDS)
                if not request:
                    sys.exit()
                reports, *fds = fds
                if not (pid := os.fork()):
                    _close(reports, *running, *(fd for _, fd in running.values()))
                    return request, fds
                running[os.pidfd_open(pid)] = pid, reports
                _tell(reports, pid)
                _close(*fds)


def _tell(reports: int, number: int) -> None:
    with suppress(ConnectionError):  # nobody waits for this command
        os.write(reports, b"%d" % number)


def _close(*fds: int) -> None:
    for fd in fds:
        os.close(fd)


def _become(request: bytes, netns: int, *fds: int) -> None:
    """Take the caller's arguments, environment, network namespace and file descriptors."""
    sys.argv, env, cwd = json.loads(request)
    os.environ.clear()
    os.environ.update(env)
    os.chdir(cwd)
    if not os.path.samestat(os.fstat(netns), os.stat(_NETNS)):
        namespaces.set_netns(f"/proc/self/fd/{netns}")
    moved = [fcntl.fcntl(fd, fcntl.F_DUPFD, len(fds)) for fd in fds]  # above the numbers that they get
    _close(netns, *fds)
    for number, fd in enumerate(moved):
        os.dup2(fd, number, inheritable=number < EXTRA_FD)
    _close(*moved)
    if len(fds) > EXTRA_FD:
        os.setsid()  # as `juneau lab up --detach` starts its daemon


def _run_and_exit() -> None:
    """Skip the teardown of all modules, which costs more than the command, unless the command has crashed."""
    try:
        sys.modules["juneau.cli.main"].main()
    except SystemExit as end:
        if not isinstance(end.code, int) or active_count() > 1:
            raise
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(end.code)


if __name__ == "__main__":
    gc.disable()
    for name in _PRELOADED:
        importlib.import_module(name)
    gc.freeze()  # otherwise a child's collections would copy all memory
    gc.enable()
    _request, _fds = _continue_in_child()
    _become(_request, *_fds)
    _run_and_exit()
