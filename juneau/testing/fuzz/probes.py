"""Observes the server during one run: its write buffers, and what it leaves behind.

The `watch_` functions replace functions of the standard library for good, so they belong into a forked
process.
"""

from __future__ import annotations

import asyncio
import os
import ssl
import sys
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from juneau.netstack.aio import AsyncStack, TcpTransport
from juneau.netstack.tcp import TcpConnection
from juneau.sockets.kernel.tcp_socket import TcpSocketFile
from juneau.testing.fuzz.exceptions import own_frames, place_of, stack_of
from juneau.testing.fuzz.ids import as_origin
from juneau.testing.fuzz.reproducers.verdicts import Loss, watch_losses, watch_writes
from juneau.testing.fuzz.sources import RUNTIME
from juneau.testing.fuzz.target import Testbed
from juneau.testing.network.hosts.host import Boot
from juneau.testing.network.patching.shims import outside_simulation
from juneau.testing.network.scheduler.deterministic_task_hashes import describe
from juneau.testing.network.scheduler.loop import running_boot
from juneau.testing.network.stdlib.tls import TlsOnSocket

CONNECTION: Final = "the client's connection"
_OWN_CONNECTION: Final = "a connection of the server's own"
_ORIGINS: Final = {CONNECTION: "connection", _OWN_CONNECTION: "own-connection"}


@dataclass
class Overflow:
    buffered: int = 0
    """The largest size in bytes of a write buffer to which the server kept writing far above its high-water
    mark, or 0 if there was none.
    """
    stack: str = ""
    place: tuple[str, int] | None = None


def watch_buffers(bed: Testbed, overflow: Overflow) -> None:
    """Fill in `overflow` if the server keeps writing to a transport above its high-water mark."""

    def on_overflow(size: int) -> None:
        overflow.buffered = max(size, overflow.buffered)
        if not overflow.stack:
            frame = sys._getframe()
            overflow.stack = stack_of(frame)
            overflow.place = place_of(own_frames(frame))

    watch_writes(lambda: running_boot() is bed.host.boot, on_overflow, TcpTransport)


def watch_sends(bed: Testbed, on_send: Callable[[], object]) -> None:
    """Call `on_send` whenever the server passes data to a TCP transport or socket."""

    def watched(send: Callable[..., Any]) -> Callable[..., Any]:
        def note_and_send(*args: Any, **kwargs: Any) -> Any:
            if running_boot() is bed.host.boot:
                on_send()
            return send(*args, **kwargs)

        return note_and_send

    for kind, name in (TcpTransport, "write"), (TcpTransport, "writelines"), (TcpSocketFile, "send"):
        setattr(kind, name, watched(getattr(kind, name)))


class Discarded(NamedTuple):
    """An abort by the server of a transport that had unsent data, with the place in its code."""

    loss: Loss
    stack: str
    place: tuple[str, int] | None


def watch_aborts(bed: Testbed, discarded: list[Discarded]) -> None:
    def is_servers_code() -> bool:
        return running_boot() is bed.host.boot and bool(own_frames(sys._getframe()))

    def on_loss(loss: Loss) -> None:
        frame = sys._getframe()
        if running_boot() is bed.host.boot:
            discarded.append(Discarded(loss, stack_of(frame), place_of(own_frames(frame))))

    watch_losses(is_servers_code, lambda: bed.net.now, on_loss, TcpTransport)


class Resource(NamedTuple):
    """A task, thread or connection that the program holds."""

    kind: str
    """What the resource is, in words that are the same for all tasks or threads of one function, such as
    "task Server.handle" or "the client's connection".
    """
    description: str

    @property
    def origin(self) -> str:
        return _ORIGINS.get(self.kind) or as_origin(*self.kind.split(" ", 1))

    @property
    def is_sleeping(self) -> bool:
        return self.description.endswith(("within sleep", "time.sleep"))


def tasks_of(bed: Testbed, boot: Boot) -> list[asyncio.Task[Any]]:
    """Return the unfinished tasks of a host, including those on the event loops of its threads."""
    net = bed.net
    tasks = net.loop.tasks(boot)
    with outside_simulation():
        tasks += [
            t for loop, of in net.loop.uncaught.loops.items() if of is boot for t in asyncio.all_tasks(loop)
        ]
    return tasks


def connections_of(bed: Testbed, boot: Boot, *stacks: AsyncStack) -> list[TcpConnection]:
    """Return the connections that the code of a host has not closed. `stacks` are those of that host."""
    connections = [conn for aio in stacks for conn in aio.stack.tcp.connections()]
    for file in bed.net.descriptors._files.values():  # after a reset, only the descriptor is left
        if isinstance(file, TcpSocketFile) and file.machine is boot and file._conn is not None:
            connections.append(file._conn)
    return [conn for conn in dict.fromkeys(connections) if not conn.detached]


def running(bed: Testbed, boot: Boot) -> Iterator[Resource]:
    """Yield the tasks and busy threads of a host."""
    for task in tasks_of(bed, boot):
        yield Resource(f"task {getattr(task.get_coro(), '__qualname__', '')}", describe(task, "task"))
    for ident, thread in bed.net.threads._threads.items():
        if thread.boot is boot:
            stack = traceback.walk_stack(sys._current_frames()[ident])
            own = [(f.f_code, line) for f, line in stack if not f.f_code.co_filename.startswith(RUNTIME)]
            if own:
                code, line = own[0]
                where = f"{os.path.basename(code.co_filename)}:{line} in {code.co_name}"
                kind = f"thread {own[-1][0].co_qualname}"
                yield Resource(kind, f"{kind}() waits at {where} for {thread.waits_for or 'a lock'}")


def resources(bed: Testbed) -> Iterator[Resource]:
    """Yield the server's tasks, busy threads and open connections."""
    boot = bed.host.boot
    yield from running(bed, boot)
    for conn in connections_of(bed, boot, boot.aio, *bed.stacks_of_vpcs().values()):
        kind = CONNECTION if conn.local.port == bed.port else _OWN_CONNECTION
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
