"""Observes the server during one run: its write buffers, and what it leaves behind.

The probes replace functions of the standard library for good, so they belong into a forked process.
"""

from __future__ import annotations

import asyncio
import os
import ssl
import sys
import traceback
from asyncio import selector_events, sslproto
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from juneau.netstack.aio import TcpTransport
from juneau.netstack.limits import MIB
from juneau.testing.fuzz.exceptions import stack_of
from juneau.testing.fuzz.sources import RUNTIME
from juneau.testing.fuzz.target import Testbed
from juneau.testing.network.kernel.tcp_socket import TcpSocketFile
from juneau.testing.network.patching.shims import outside_simulation
from juneau.testing.network.scheduler.deterministic_task_hashes import describe
from juneau.testing.network.scheduler.loop import running_boot
from juneau.testing.network.stdlib.tls import TlsOnSocket

OVERFLOW_WRITES: Final = 8
OVERFLOW_BYTES: Final = 1 * MIB
"""A server may write this often, or this much, to a transport that has asked for a pause."""
CONNECTION: Final = "the client's connection"


@dataclass
class Overflow:
    buffered: int = 0
    """The largest size of a write buffer that has overflowed, bytes."""
    stack: str = ""


def watch_buffers(bed: Testbed, overflow: Overflow) -> None:
    """Fill in `overflow` if the server keeps writing to a transport above its high-water mark."""
    excess: dict[int, tuple[int, int]] = {}
    """For each such transport: the writes so far, and the size of its buffer before the first."""

    def watched(write: Callable[[Any, Any], None]) -> Callable[[Any, Any], None]:
        def check_and_write(transport: Any, data: Any) -> None:
            if running_boot() is bed.host.boot and not transport.is_closing():
                size = transport.get_write_buffer_size()
                writes, before = excess.pop(id(transport), (0, size))
                if size > transport.get_write_buffer_limits()[1]:
                    excess[id(transport)] = writes + 1, before
                    if writes >= OVERFLOW_WRITES and size - before > OVERFLOW_BYTES:
                        overflow.buffered = max(size, overflow.buffered)
                        overflow.stack = overflow.stack or stack_of(sys._getframe())
            write(transport, data)

        return check_and_write

    of_own_loops = selector_events._SelectorSocketTransport  # type: ignore[attr-defined]
    for kind in (TcpTransport, sslproto._SSLProtocolTransport, of_own_loops):
        for name in ("write", "writelines"):
            setattr(kind, name, watched(getattr(kind, name)))


class Resource(NamedTuple):
    kind: str
    """The same for all tasks or threads of one function."""
    description: str

    @property
    def is_sleeping(self) -> bool:
        return self.description.endswith(("within sleep", "time.sleep"))


def resources(bed: Testbed) -> Iterator[Resource]:
    """Yield the server's tasks, busy threads and open connections."""
    net, boot = bed.net, bed.host.boot
    tasks = net.loop.tasks(boot)
    with outside_simulation():
        tasks += [
            t for loop, of in net.loop.uncaught.loops.items() if of is boot for t in asyncio.all_tasks(loop)
        ]
    for task in tasks:
        yield Resource(f"task {getattr(task.get_coro(), '__qualname__', '')}", describe(task, "task"))
    for ident, thread in net.threads._threads.items():
        if thread.boot is boot:
            stack = traceback.walk_stack(sys._current_frames()[ident])
            if own := [(f.f_code, line) for f, line in stack if not f.f_code.co_filename.startswith(RUNTIME)]:
                code, line = own[0]
                where = f"{os.path.basename(code.co_filename)}:{line} in {code.co_name}"
                kind = f"thread {own[-1][0].co_qualname}"
                yield Resource(kind, f"{kind}() waits at {where} for {thread.waits_for or 'a lock'}")
    connections = {conn for aio in (bed.aio, boot.aio) for conn in aio.stack.tcp.connections()}
    for file in net.descriptors._files.values():  # after a reset, only the descriptor is left
        if isinstance(file, TcpSocketFile) and file.boot is boot and file._conn is not None:
            connections.add(file._conn)
    for conn in connections:
        if not conn.detached:
            kind = CONNECTION if conn.local.port == bed.port else "a connection of the server's own"
            yield Resource(kind, f"{kind}, in state {conn.state.name}")


def watch_handshakes(errors: list[str]) -> None:
    """Append to `errors` why a TLS server refuses a handshake. Most servers do not log that."""

    def observed(real: Callable[[Any], None]) -> Callable[[Any], None]:
        def do_handshake(tls: Any) -> None:
            try:
                real(tls)
            except ssl.SSLError as error:
                if tls.server_side and type(error) in (ssl.SSLError, ssl.SSLCertVerificationError):
                    errors.append(error.reason)
                raise

        return do_handshake

    for kind in (ssl.SSLObject, TlsOnSocket):
        kind.do_handshake = observed(kind.do_handshake)  # type: ignore[method-assign,assignment]
