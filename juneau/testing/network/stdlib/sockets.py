"""`socket.socket` on a simulated host."""

from __future__ import annotations

import _socket
import contextlib
import errno
import socket
import warnings
from collections.abc import Callable, Iterator
from typing import Any

from juneau.base.attribute_patch import AttributePatch
from juneau.base.stdlib_originals import library_of
from juneau.netstack.aio.errors import os_error
from juneau.netstack.types import Endpoint
from juneau.sockets.file_socket import FileSocket, file_class, member
from juneau.sockets.kernel.base_socket import LOOPBACK_IP, SocketFile
from juneau.sockets.kernel.tcp_socket import TcpSocketFile
from juneau.sockets.patches import Socket, derived, new_socket
from juneau.testing.network.errors import unsupported
from juneau.testing.network.hosts.descriptors import FIRST_DESCRIPTOR, STALE
from juneau.testing.network.hosts.host import current_boot
from juneau.testing.network.hosts.shared_simulation_state import Simulation
from juneau.testing.network.patching.shims import THIS_THREAD


class SimSocket(FileSocket):
    """A socket of the host whose code created it. Its descriptor is valid only in that host's network."""

    def _find_file(self, family: int, type: int, proto: int, fileno: int | None) -> SocketFile:
        self.__simulation: Simulation = THIS_THREAD.simulation or current_boot().host.network
        return _new_file(family, type, proto) if fileno is None else _file_of(self.__simulation, fileno)

    def __repr__(self) -> str:
        return f"<SimSocket on {self._machine.aio.name} {super().__repr__().partition(' ')[2]}"

    def fileno(self) -> int:
        number = super().fileno()
        is_stale = number != -1 and self.__simulation.loop.is_closed()
        return number + STALE if is_stale else number

    def get_inheritable(self) -> bool:
        self.open_file()
        return self.fileno() in self.__simulation.descriptors.inheritable

    def set_inheritable(self, inheritable: bool) -> None:
        self.open_file()
        numbers = self.__simulation.descriptors.inheritable
        if inheritable:
            numbers.add(self.fileno())
        else:
            numbers.discard(self.fileno())

    def _close_descriptor(self, number: int) -> None:
        close(self.__simulation, number)


def simulated(cls: type) -> type:
    """Return the simulated variant of the socket class `cls`. A subclass, such as SSLSocket, keeps its
    methods.
    """
    return cls if issubclass(cls, FileSocket) else derived(cls, SimSocket)


def patches_of_guards() -> Iterator[AttributePatch]:
    """Yield a patch for each `__new__` that another library has given to `socket.socket`, or to a subclass
    that has this name now. pytest-socket forbids real sockets in that way, but a host's are not real.
    """
    named: object = socket.socket
    classes = named.__mro__ if issubclass(type(named), type) else ()  # type: ignore[attr-defined]
    for cls in dict.fromkeys((*classes, Socket)):
        if issubclass(cls, Socket) and "__new__" in vars(cls) and library_of(cls.__new__) != "juneau":
            yield AttributePatch(cls, "__new__", _allowing_simulated)


def _allowing_simulated(guard: Callable[..., Any]) -> Callable[..., Any]:
    def new(cls: type, /, *args: Any, **kwargs: Any) -> Any:
        if THIS_THREAD.simulation is None:
            return guard(cls, *args, **kwargs)

        try:
            with warnings.catch_warnings(action="ignore"):  # pytest-socket also warns when it refuses
                return guard(cls, *args, **kwargs)
        except OSError:  # a mock imitates a failure of the kernel
            raise
        except Exception:  # noqa: BLE001 (each guard has its own error)
            return new_socket(cls, *args, **kwargs)

    return new


def socketpair(family: int | None = None, type: int = socket.SOCK_STREAM, proto: int = 0) -> tuple[Any, Any]:
    """Return two sockets that look like unix sockets. They are connected over the host's loopback."""
    if family not in (None, socket.AF_UNIX):
        raise os_error(errno.EOPNOTSUPP)
    one = _new_file(-1, type, 0)
    other = _new_file(-1, type, 0)
    other.bind(Endpoint(other.machine.source(LOOPBACK_IP), 0))
    one.blocking = False
    if isinstance(other, TcpSocketFile):
        listener = other
        listener.listen(1)
        with contextlib.suppress(BlockingIOError):
            one.connect(listener.local)
        one.refresh()
        other = listener.accept()
        listener.release()
    else:
        one.connect(other.local)
        other.connect(one.local)
    one.pair_peer = other
    other.pair_peer = one
    one.blocking = True
    add = one.machine.descriptors.add
    return SimSocket(type=type, fileno=add(one)), SimSocket(type=type, fileno=add(other))


def close(simulation: Simulation, number: int) -> None:
    """Close a simulated descriptor. For a socket's last descriptor, first wait as SO_LINGER specifies."""
    file = simulation.descriptors.get(number)
    try:
        if isinstance(file, SocketFile) and file.users == 1 and file.machine.alive:
            file.linger()
    finally:
        simulation.descriptors.close(number)


def _new_file(family: int, type: int, proto: int) -> SocketFile:
    if family == socket.AF_UNIX:
        raise OSError(errno.EAFNOSUPPORT, unsupported("unix sockets", "use socketpair, or TCP on 127.0.0.1"))
    if family not in (-1, socket.AF_INET, socket.AF_INET6):
        name = getattr(member(socket.AddressFamily, family), "name", family)
        raise OSError(
            errno.EAFNOSUPPORT, unsupported(f"the address family {name}", "use AF_INET or AF_INET6")
        )
    kind = file_class(type, proto)
    if kind is None:
        what = f"sockets of type {type} and protocol {proto}"
        raise OSError(errno.EPROTONOSUPPORT, unsupported(what, "use TCP or UDP"))
    return kind(current_boot(), ipv6=family == socket.AF_INET6)


def _file_of(simulation: Simulation, number: int) -> SocketFile:
    if number < FIRST_DESCRIPTOR:
        _socket.socket(fileno=number).detach()  # raises unless it is a socket
        raise OSError(errno.EOPNOTSUPP, unsupported("kernel sockets", "create it while the network runs"))
    file = simulation.descriptors.get(number)
    if not isinstance(file, SocketFile):
        raise os_error(errno.ENOTSOCK)
    return file
