"""Functions of `os`, `fcntl` and `signal` that take or create a descriptor."""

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
from juneau.netstack.aio.socket_options import INT
from juneau.sockets.kernel.base_socket import SocketFile
from juneau.sockets.kernel.file import READABLE, WRITABLE
from juneau.sockets.receiving import readable, writable
from juneau.testing.network.errors import refuse, warn
from juneau.testing.network.hosts.descriptors import FIRST_DESCRIPTOR
from juneau.testing.network.hosts.shared_simulation_state import Simulation
from juneau.testing.network.stdlib import sockets

SENDFILE_CHUNK: Final = 256 * 1024

_real: Final[dict[str, Any]] = dict(vars(os))


def by_descriptor(real: Callable[..., Any], simulated: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function `call(simulation, *args, **kwargs)`. If `args[0]` is a simulated descriptor or
    socket, it calls `simulated(simulation, descriptor, …)`, and otherwise `real(*args, **kwargs)`.
    """

    def call(simulation: Simulation, *args: Any, **kwargs: Any) -> Any:
        first = args[0] if args else None
        number = first.fileno() if isinstance(first, sockets.SimSocket) else first
        if isinstance(number, int) and number in simulation.descriptors:
            return simulated(simulation, number, *args[1:], **kwargs)
        return real(*args, **kwargs)

    return call


def dup(simulation: Simulation, number: int) -> int:
    if number in simulation.descriptors:
        return simulation.descriptors.add(simulation.descriptors.get(number))
    duplicate: int = _real["dup"](number)
    simulation.descriptors.copy_own_pipe(number, duplicate)
    return duplicate


def _dup2(simulation: Simulation, number: int, target: int, inheritable: bool = True) -> int:
    if target < FIRST_DESCRIPTOR:
        refuse("a socket as a descriptor of the kernel", "use os.dup")
    simulation.descriptors.add(simulation.descriptors.get(number), target)
    _set_inheritable(simulation, target, inheritable)
    return target


def _socket_file(simulation: Simulation, number: int) -> SocketFile:
    file = simulation.descriptors.get(number)
    if not isinstance(file, SocketFile):
        raise os_error(errno.EINVAL)
    return file


def _pipe(simulation: Simulation, *flags: int) -> tuple[int, int]:
    ends: tuple[int, int] = _real["pipe2"](*flags) if flags else _real["pipe"]()
    simulation.descriptors.add_own_pipe(*ends)
    return ends


def _eventfd(simulation: Simulation, *args: int, **kwargs: int) -> int:
    number: int = _real["eventfd"](*args, **kwargs)
    simulation.descriptors.add_own_pipe(number, number)
    return number


def _wait_for_pipe(simulation: Simulation, number: int, events: int) -> bool:
    """If the descriptor `number` is a blocking pipe or eventfd that the program has created, wait in virtual
    time for one of the poll `events`, and return True. Otherwise return False at once.
    """
    if not simulation.descriptors.is_own_pipe(number) or not _real["get_blocking"](number):
        return False
    pipe = simulation.descriptors.any(number)
    simulation.threads.block(lambda: bool(pipe.events() & (events | select.POLLNVAL)), None, "a pipe")
    return True


def _read(simulation: Simulation, number: int, size: int, /) -> bytes:
    if number in simulation.descriptors:
        file = _socket_file(simulation, number)
        return file.call(lambda: file.receive(size, 0)).data if size else b""
    if size:
        _wait_for_pipe(simulation, number, READABLE)
    return bytes(_real["read"](number, size))


def _eventfd_read(simulation: Simulation, fd: int) -> int:
    _wait_for_pipe(simulation, fd, READABLE)
    return int(_real["eventfd_read"](fd))


def _write(simulation: Simulation, number: int, data: Any, /) -> int:
    with readable(data) as view:
        if number in simulation.descriptors:
            file = _socket_file(simulation, number)
            return file.call(lambda: file.send(view, 0))
        sent = 0
        while len(view) > sent and _wait_for_pipe(simulation, number, WRITABLE):
            with view[sent : sent + select.PIPE_BUF] as piece:  # PIPE_BUF bytes never block
                sent += _real["write"](number, piece)
        return sent or int(_real["write"](number, view))


def _sendfile(simulation: Simulation, out_fd: int, in_fd: int, offset: int | None, count: int) -> int:
    start = os.lseek(in_fd, 0, os.SEEK_CUR) if offset is None else offset
    data = os.pread(in_fd, min(count, SENDFILE_CHUNK), start)
    sent = _write(simulation, out_fd, data) if data else 0
    if offset is None:
        os.lseek(in_fd, start + sent, os.SEEK_SET)
    return sent


def _set_blocking(simulation: Simulation, number: int, blocking: bool) -> None:
    simulation.descriptors.get(number).blocking = bool(blocking)


def _get_inheritable(simulation: Simulation, number: int) -> bool:
    simulation.descriptors.get(number)
    return number in simulation.descriptors.inheritable


def _set_inheritable(simulation: Simulation, number: int, inheritable: bool) -> None:
    simulation.descriptors.get(number)
    numbers = simulation.descriptors.inheritable
    if inheritable:
        numbers.add(number)
    else:
        numbers.discard(number)


def _fork(simulation: Simulation) -> int:
    warn("sockets in a forked process", "use a thread, or a host of its own")
    return int(_real["fork"]())


def _fcntl(simulation: Simulation, number: int, command: int, argument: int = 0) -> int:
    if command == fcntl.F_GETFL:
        return os.O_RDWR if simulation.descriptors.get(number).blocking else os.O_RDWR | os.O_NONBLOCK
    if command == fcntl.F_GETFD:
        return 0 if _get_inheritable(simulation, number) else fcntl.FD_CLOEXEC
    if command == fcntl.F_SETFL:
        _set_blocking(simulation, number, not argument & os.O_NONBLOCK)
    elif command == fcntl.F_SETFD:
        _set_inheritable(simulation, number, not argument & fcntl.FD_CLOEXEC)
    else:
        refuse(f"fcntl {command} on a socket", "use the socket's methods")
    return 0


def _ioctl(simulation: Simulation, number: int, request: int, argument: Any = 0, mutate: bool = True) -> Any:
    if request != termios.FIONREAD:
        refuse(f"ioctl {request:#x} on a socket", "use the socket's methods")
    file = _socket_file(simulation, number)
    result = INT.pack(file.call(file.unread))
    if not mutate or memoryview(argument).readonly:
        return result + bytes(argument)[INT.size :]
    writable(argument)[: INT.size] = result
    return 0


def _unsupported(name: str) -> Callable[..., Any]:
    return lambda *args, **kwargs: refuse(
        f"os.{name} on a socket", "use the socket's methods, such as makefile"
    )


_OF_SOCKETS: Final[dict[str, Callable[..., Any]]] = {
    "close": sockets.close,
    "dup2": _dup2,
    "sendfile": _sendfile,
    "get_blocking": lambda simulation, number: simulation.descriptors.get(number).blocking,
    "set_blocking": _set_blocking,
    "get_inheritable": _get_inheritable,
    "set_inheritable": _set_inheritable,
    **{name: _unsupported(name) for name in ("fdopen", "fstat", "readv", "writev")},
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
    "urandom": lambda simulation, size: simulation.entropy.randbytes(size),
}
FCNTL: Final = {"fcntl": by_descriptor(fcntl.fcntl, _fcntl), "ioctl": by_descriptor(fcntl.ioctl, _ioctl)}
SIGNAL: Final = {"set_wakeup_fd": by_descriptor(signal.set_wakeup_fd, lambda *args, **kwargs: -1)}
"""The simulated functions of `signal`. Signals are not simulated, so a wakeup socket never gets any data."""
