"""The only module that patches how Python makes sockets.

The name `socket.socket` is never replaced: earlier sockets and subclasses such as `ssl.SSLSocket` would no
longer be sockets, and earlier imports would miss the patch. Instead, `socket.socket.__new__` asks the users
of this module which class to create. These are the test kit, `through`, and a process of services. If none
wants another class, the socket is exactly Python's.

Other libraries do replace that name, so this package says `Socket` for Python's class. See
docs/decisions/0096-patches-of-other-libraries.md.
"""

from __future__ import annotations

import _socket
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import wraps
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from juneau.base.attribute_patch import AttributePatch, bound
from juneau.base.stdlib_originals import original
from juneau.sockets.scope import current, on_lookup

if TYPE_CHECKING:
    Socket = socket.socket
else:
    Socket = original(socket, "socket")
TlsSocket: Final[type] = original(ssl, "SSLSocket")
LOOKUPS: Final = "getaddrinfo", "getnameinfo", "gethostbyname", "gethostbyname_ex", "gethostbyaddr"
"""The functions of `socket` that may query a name server."""


class WithoutKernel:
    """A base of the socket classes that have no socket of the kernel, and so replace `Socket.__init__`."""

    __slots__ = ()
    _init_without_kernel: Callable[..., None]


class Arguments(NamedTuple):
    """The arguments of `socket.socket`."""

    family: int = -1
    type: int = -1
    proto: int = -1
    fileno: int | None = None


DEFAULTS: Final = Arguments()
Chooser: TypeAlias = Callable[[type, Arguments], type]
"""A function that picks the class of a new socket.

It gets the requested class and the constructor's arguments, and returns that class or a replacement.
"""

_choosers: Final[list[Chooser]] = []
"""The functions that pick the class of each new socket. Each gets the class that the one before has picked.

The test kit's function is last, because it replaces the kernel.
"""
_derived: Final[dict[tuple[type, type], type]] = {}


def install(chooser: Chooser) -> None:
    """Let `chooser` pick the class of new sockets for the rest of the process.

    It also patches `socket.getaddrinfo` to ask the running code's scope first. The patches are never undone,
    because tasks outlive the block in which they start. A further call renews those that another library has
    removed.
    """
    if chooser not in _choosers:
        _choosers.insert(0, chooser)
    for patch in (*_CONSTRUCTOR, _LOOKUP):
        patch.apply()


def is_installed(chooser: Chooser) -> bool:
    return chooser in _choosers


@contextmanager
def temporarily(chooser: Chooser) -> Iterator[None]:
    """During the block, let `chooser` pick the class of new sockets, after all other choosers."""
    was_installed = bool(_choosers)
    _choosers.append(chooser)
    applied = [patch for patch in _CONSTRUCTOR if patch.apply()]
    try:
        yield
    finally:
        _choosers.remove(chooser)
        for patch in _CONSTRUCTOR:
            covers_other_library = was_installed and patch in applied
            if covers_other_library or not _choosers:
                patch.undo()


def derived(cls: type, ours: type) -> type:
    """Return a class that has the methods of `cls`, and inherits from `ours` in place of `socket.socket`."""
    if issubclass(ours, cls):
        return ours
    if (cls, ours) not in _derived:
        _derived[cls, ours] = type(cls)(cls.__name__, (cls, ours), {"__module__": cls.__module__})
    return _derived[cls, ours]


def _choosing_class(create: Callable[..., Any]) -> Callable[..., Any]:
    """Return a `__new__` that calls `create` with the class that the choosers pick."""

    def new(cls: type, /, *args: Any, **kwargs: Any) -> Any:
        arguments = DEFAULTS
        with suppress(TypeError):  # a subclass may take other arguments
            arguments = Arguments(*args, **kwargs)
        for choose in tuple(_choosers):
            cls = choose(cls, arguments)
        return create(cls, *args, **kwargs)

    return new


def _sparing_kernel(real_init: Any) -> Callable[..., None]:
    """Return a `Socket.__init__` for subclasses that call it by name, not by `super()`, as in PySocks."""

    @wraps(real_init)
    def init(sock: Socket, /, *args: Any, **kwargs: Any) -> None:
        if isinstance(sock, WithoutKernel):
            sock._init_without_kernel(*args, **kwargs)
        else:
            bound(real_init, sock)(*args, **kwargs)

    return init


def _asking_scope(look_up: Callable[..., Any]) -> Callable[..., Any]:
    """Return a `_socket.getaddrinfo` that asks the running code's scope first.

    Patching the C module also covers code that has already run `from socket import getaddrinfo`.
    """

    @wraps(look_up)
    def getaddrinfo(host: Any, *args: Any, **kwargs: Any) -> Any:
        scope = current.get()
        found = None if scope is None else scope.blocking_getaddrinfo(host, *args, **kwargs)
        return found or on_lookup(host, look_up(host, *args, **kwargs))

    return getaddrinfo


new_socket: Final = _choosing_class(_socket.socket.__new__)
"""`Socket.__new__` with our patch, and without that of any other library."""
_CONSTRUCTOR: Final = (
    AttributePatch(Socket, "__new__", _choosing_class),
    AttributePatch(Socket, "__init__", _sparing_kernel),
)
_LOOKUP: Final = AttributePatch(_socket, "getaddrinfo", _asking_scope)
