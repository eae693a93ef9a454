"""Peers on kernel sockets: server and client in a network namespace each, joined by a veth."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Final

from bench.handler import PORTS, WEB_PORTS
from bench.model import ASYNCIO, ROOT, UVLOOP, BenchError, Peer, Settings
from bench.netns import network, within

SERVER_ADDRESS: Final = "10.80.0.3"
_KEEP: Final = str(32 << 20)
HEAP: Final = {f"MALLOC_{name}_": _KEEP for name in ("TRIM_THRESHOLD", "TOP_PAD", "MMAP_THRESHOLD")}
"""Variables of glibc, so that the server's heap keeps freed memory. Otherwise a new server returns memory to
the kernel at every read, and its uploads take four times as long as those of an old one."""


def uvloop(settings: Settings) -> AbstractContextManager[Peer]:
    return _kernel(UVLOOP, "uvloop", settings)


def asyncio(settings: Settings) -> AbstractContextManager[Peer]:
    return _kernel(ASYNCIO, "asyncio", settings)


@contextmanager
def _kernel(name: str, loop: str, settings: Settings) -> Iterator[Peer]:
    with network("kernel") as (netns, client), server(netns, settings, loop) as process:
        ports = PORTS | WEB_PORTS
        enter = [*settings.client(), *within(client)]
        yield Peer(name=name, address=SERVER_ADDRESS, ports=ports, enter=enter, pids=lambda: [process.pid])


def server(
    netns: str, settings: Settings, loop: str = "uvloop", *, module: str = "bench.server"
) -> AbstractContextManager[subprocess.Popen[str]]:
    """Run a server's module in a network namespace."""
    command = [*settings.server(), *within(netns), sys.executable, "-m", module, loop]
    return serving(["env", *(f"{k}={v}" for k, v in HEAP.items()), *command])


@contextmanager
def serving(command: Sequence[str]) -> Iterator[subprocess.Popen[str]]:
    """Run a server and wait until it prints a line. Raises BenchError if it exits before that."""
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdout=pipe, text=True, cwd=ROOT) as process:
        try:
            assert process.stdout is not None
            if not process.stdout.readline():
                raise BenchError(f"{' '.join(command)}: exit {process.wait(10)} before it was ready")
            yield process
        finally:
            process.terminate()
            try:
                process.wait(5)
            except subprocess.TimeoutExpired:
                process.kill()
