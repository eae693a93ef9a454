"""Functions of `os`, `fcntl` and `signal` that take or make a descriptor."""

from __future__ import annotations

import errno
import fcntl
import os
import select
import signal
import termios
from collections.abc import Callable
from typing import Any, Final

from juneau.netstack.aio.errors import os_error
from juneau.testing.network.errors import refuse, warn
from juneau.testing.network.hosts.descriptors import FIRST, READABLE, WRITABLE
from juneau.testing.network.hosts.simulation import World
from juneau.testing.network.kernel.base_socket import End
from juneau.testing.network.kernel.socket_options import INT
from juneau.testing.network.stdlib import sockets

SENDFILE_CHUNK: Final = 256 * 1024

_real: Final[dict[str, Any]] = dict(vars(os))


def by_descriptor(real: Callable[..., Any], simulated: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that calls `simulated` for a simulated descriptor, and else `real`."""

    def call(world: World, *args: Any, **kwargs: Any) -> Any:
        first = args[0] if args else None
        number = first.fileno() if isinstance(first, sockets.SimSocket) else first
        if isinstance(number, int) and number in world.descriptors:
            return simulated(world, number, *args[1:], **kwargs)
        return real(*args, **kwargs)

    return call


def dup(world: World, number: int) -> int:
    if number in world.descriptors:
        return world.descriptors.add(world.descriptors.get(number))
    duplicate: int = _real["dup"](number)
    world.descriptors.copy_inner(number, duplicate)
    return duplicate


def _dup2(world: World, number: int, target: int, inheritable: bool = True) -> int:
    if target < FIRST:
        refuse("a socket as a descriptor of the kernel", "use os.dup")
    _set_inheritable(world, world.descriptors.add(world.descriptors.get(number), target), inheritable)
    return target


def _end(world: World, number: int) -> End:
    if not isinstance(end := world.descriptors.get(number), End):
        raise os_error(errno.EINVAL)
    return end


def _pipe(world: World, *flags: int) -> tuple[int, int]:
    ends: tuple[int, int] = _real["pipe2"](*flags) if flags else _real["pipe"]()
    world.descriptors.add_inner(*ends)
    return ends


def _eventfd(world: World, *args: int, **kwargs: int) -> int:
    number: int = _real["eventfd"](*args, **kwargs)
    world.descriptors.add_inner(number, number)
    return number


def _wait_for_pipe(world: World, number: int, events: int) -> bool:
    """Wait in virtual time if `number` is a blocking pipe of the program; return whether it is one."""
    if not world.descriptors.is_inner(number) or not _real["get_blocking"](number):
        return False
    pipe = world.descriptors.any(number)
    world.threads.block(lambda: bool(pipe.events() & (events | select.POLLNVAL)), None, "a pipe")
    return True


def _read(world: World, number: int, size: int, /) -> bytes:
    if number in world.descriptors:
        end = _end(world, number)
        return end.call(lambda: end.receive(size, 0)).data if size else b""
    if size:
        _wait_for_pipe(world, number, READABLE)
    return bytes(_real["read"](number, size))


def _eventfd_read(world: World, fd: int) -> int:
    _wait_for_pipe(world, fd, READABLE)
    return int(_real["eventfd_read"](fd))


def _write(world: World, number: int, data: Any, /) -> int:
    view = sockets.readable(data)
    if number in world.descriptors:
        end = _end(world, number)
        return end.call(lambda: end.send(view, 0))
    sent = 0
    while len(view) > sent and _wait_for_pipe(world, number, WRITABLE):
        sent += _real["write"](number, view[sent : sent + select.PIPE_BUF])  # so much never blocks
    return sent or int(_real["write"](number, view))


def _sendfile(world: World, out_fd: int, in_fd: int, offset: int | None, count: int) -> int:
    start = os.lseek(in_fd, 0, os.SEEK_CUR) if offset is None else offset
    data = os.pread(in_fd, min(count, SENDFILE_CHUNK), start)
    sent = _write(world, out_fd, data) if data else 0
    if offset is None:
        os.lseek(in_fd, start + sent, os.SEEK_SET)
    return sent


def _set_blocking(world: World, number: int, blocking: bool) -> None:
    world.descriptors.get(number).blocking = bool(blocking)


def _get_inheritable(world: World, number: int) -> bool:
    world.descriptors.get(number)
    return number in world.descriptors.inheritable


def _set_inheritable(world: World, number: int, inheritable: bool) -> None:
    world.descriptors.get(number)
    numbers = world.descriptors.inheritable
    (numbers.add if inheritable else numbers.discard)(number)


def _fork(world: World) -> int:
    warn("sockets in a forked process", "use a thread, or a host of its own")
    return int(_real["fork"]())


def _fcntl(world: World, number: int, command: int, argument: int = 0) -> int:
    if command == fcntl.F_GETFL:
        return os.O_RDWR | os.O_NONBLOCK * (not world.descriptors.get(number).blocking)
    if command == fcntl.F_GETFD:
        return fcntl.FD_CLOEXEC * (not _get_inheritable(world, number))
    if command == fcntl.F_SETFL:
        _set_blocking(world, number, not argument & os.O_NONBLOCK)
    elif command == fcntl.F_SETFD:
        _set_inheritable(world, number, not argument & fcntl.FD_CLOEXEC)
    else:
        refuse(f"fcntl {command} on a socket", "use the socket's methods")
    return 0


def _ioctl(world: World, number: int, request: int, argument: Any = 0, mutate: bool = True) -> Any:
    if request != termios.FIONREAD:
        refuse(f"ioctl {request:#x} on a socket", "use the socket's methods")
    end = _end(world, number)
    answer = INT.pack(end.call(end.unread))
    if not mutate or memoryview(argument).readonly:
        return answer + bytes(argument)[INT.size :]
    sockets.writable(argument)[: INT.size] = answer
    return 0


def _no_file(name: str) -> Callable[..., Any]:
    return lambda *args, **kwargs: refuse(
        f"os.{name} on a socket", "use the socket's methods, such as makefile"
    )


_OF_SOCKETS: Final[dict[str, Callable[..., Any]]] = {
    "close": sockets.close,
    "dup2": _dup2,
    "sendfile": _sendfile,
    "get_blocking": lambda world, number: world.descriptors.get(number).blocking,
    "set_blocking": _set_blocking,
    "get_inheritable": _get_inheritable,
    "set_inheritable": _set_inheritable,
    **{name: _no_file(name) for name in ("fdopen", "fstat", "readv", "writev")},
}
OS: Final[dict[str, Callable[..., Any]]] = {
    **{name: by_descriptor(_real[name], call) for name, call in _OF_SOCKETS.items()},
    "dup": dup,
    "pipe": _pipe,
    "pipe2": _pipe,
    "eventfd": _eventfd,
    "eventfd_read": _eventfd_read,
    "read": _read,
    "write": _write,
    "fork": _fork,
    "urandom": lambda world, size: world.entropy.randbytes(size),
}
FCNTL: Final = {"fcntl": by_descriptor(fcntl.fcntl, _fcntl), "ioctl": by_descriptor(fcntl.ioctl, _ioctl)}
SIGNAL: Final = {"set_wakeup_fd": by_descriptor(signal.set_wakeup_fd, lambda *args, **kwargs: -1)}
"""Signals are not simulated, so nothing is ever written to such a socket."""
