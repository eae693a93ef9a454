"""The scope of the running code, which decides whether its sockets use juneau's TCP/IP stack or the kernel.

The context variable `current` holds the scope. The code of a service has one, and so has code inside
`with through(...)`, the block in which a program's sockets use the stack of a tunnel.
"""

from __future__ import annotations

import _thread
import asyncio
import re
import socket
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from ipaddress import IPv4Address, IPv6Address
from ssl import SSLContext
from typing import Any, Final, NamedTuple, Protocol, TypeAlias, TypedDict, TypeVar

from juneau.base.stdlib_originals import original
from juneau.netstack.aio import AsyncStack
from juneau.netstack.aio.cpu_account import ACCOUNT, CpuAccount
from juneau.netstack.aio.server import ProtocolFactory
from juneau.netstack.aio.socket_options import OptionValues
from juneau.netstack.types import Path

ANY: Final = "0.0.0.0"
LOOPBACK: Final = "127.0.0.1"
_LOOPBACK_NAME: Final = re.compile(
    r"(.+\.)?(localhost[46]?(\.localdomain[46]?)?|ip6-(localhost|loopback))\.?"
)
"""The names of RFC 6761 6.3, and those in the /etc/hosts of Debian and Red Hat."""
_get_ident: Final[Callable[[], int]] = original(_thread, "get_ident")  # gevent's identifies a greenlet

Address: TypeAlias = tuple[Any, ...]
"""A socket address as in the module `socket`: the host and the port, and for IPv6 two more numbers."""
AddressInfo: TypeAlias = tuple[int, int, int, str, Address]
"""A row of the result of `getaddrinfo`."""
Connection: TypeAlias = tuple[asyncio.Transport, asyncio.BaseProtocol]
_Found = TypeVar("_Found", bound=Sequence[AddressInfo])


def binds_loopback(host: object) -> bool:
    """Return whether the host of a `bind` or a server, or each host of a list, is on loopback.

    No name is looked up: that would block, and the machine's own name may resolve to 127.0.1.1.
    """
    if isinstance(host, bytes | bytearray):
        host = host.decode("latin-1")
    if isinstance(host, Iterable) and not isinstance(host, str):
        return all(map(binds_loopback, host))

    text = str(host).lower().partition("%")[0]
    with suppress(ValueError):
        ipv6 = IPv6Address(text)
        return (ipv6.ipv4_mapped or ipv6).is_loopback
    with suppress(OSError):
        return socket.inet_aton(text)[0] == 127  # like `bind`, it also reads "127.1"
    return _LOOPBACK_NAME.fullmatch(text) is not None


class Route(NamedTuple):
    """The way to a host on the stack: its address, the source address to use, and the link-layer path of the
    packets.
    """

    host: str
    source: IPv4Address | IPv6Address
    path: Path


class TlsOptions(TypedDict, total=False):
    """The arguments for TLS that asyncio's methods have in common."""

    ssl: SSLContext | bool | None
    server_hostname: str | None
    ssl_handshake_timeout: float | None
    ssl_shutdown_timeout: float | None


class ScopedServer(asyncio.AbstractServer):
    """The abstract base of a TCP server that a service's code has opened. It listens on the stack, at the
    service's addresses, instead of in the kernel.
    """

    socket_options: OptionValues
    """The socket options that the server's connections inherit. They may be changed while it listens."""

    @abstractmethod
    def listen(self) -> asyncio.Future[None]:
        """Start to listen at once. Return a future that is done when the port is bound.

        If the port is not available, either the call or the future raises OSError.
        """


class Receiver(Protocol):
    def datagram_received(self, data: bytes, addr: Address, /) -> None: ...
    def error_received(self, error: Exception, /) -> None: ...


class UdpPort(ABC):
    """A UDP port that is open at the addresses of a scope, and passes its datagrams to a receiver."""

    def __init__(self, scope: Scope, receiver: Receiver, number: int) -> None:
        self.scope = scope
        self.receiver = receiver
        self.number = number
        self.peer: Address | None = None
        """The host and port of a connected port's peer, or None if the port is not connected. The peer is the
        default destination, and datagrams of other senders are dropped.
        """
        self.only_stack = False
        """Whether the port's socket is only on the stack, so that the program's own kernel socket neither
        sends nor receives for it.
        """
        self.is_wildcard = False
        """Whether the code has bound the wildcard address rather than an address of the stack. Only then may
        a service's port with a fixed number also send to the node's network.
        """
        self.is_loopback = False
        """Whether the code has bound a loopback address, which closes the port to Pods."""

    def listen(self, *, is_ipv6: bool) -> asyncio.Future[None] | None:
        """Start to receive. Return a future that is done once the port is bound, or None if it is already.

        If the port is not available, either the call or the future raises OSError.
        """
        return None

    def deliver(self, data: bytes, addr: Address) -> None:
        if self.peer in (None, addr):
            self.receiver.datagram_received(data, addr)

    def send(self, data: bytes, addr: Address) -> bool:
        """Send a datagram on the stack, and return True. If `addr` is in the kernel's network, only return
        False.

        Raise OSError if the code must not reach `addr`, or if the stack refuses the datagram.
        """
        route = self.scope.route(addr[0], only_stack=self.only_stack)
        if route is None:
            return False
        self.send_on(route, data, addr[1])
        return True

    @abstractmethod
    def send_on(self, route: Route, data: bytes, port: int) -> None: ...

    @abstractmethod
    def close(self) -> None: ...


class LoopThread:
    """A base class that remembers the event loop and the thread in which it was created, so that other
    threads can pass calls to that loop.
    """

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._thread = _get_ident()

    @property
    def is_loop_thread(self) -> bool:
        return _get_ident() == self._thread

    def in_loop(self, call: Callable[[], object]) -> None:
        """Run `call` in the loop's thread: at once if that is the caller's, and otherwise soon. A
        RuntimeError, as of a closed loop, is ignored.
        """
        with suppress(RuntimeError):  # the loop is closed
            if self.is_loop_thread:
                call()
            else:
                self.loop.call_soon_threadsafe(call)


class BaseScope(LoopThread):
    """The scope of code whose sockets are not the kernel's: a service's code, or that inside `through`."""

    account: CpuAccount | None = None
    """The account to which the scope's tasks and callbacks are charged, if VPCs share the loop."""

    def enter(self) -> None:
        """Make this the scope of the current context."""
        current.set(self)
        ACCOUNT.set(self.account)

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Make this the scope of the block, and of the tasks that start in it."""
        token = current.set(self)
        account_token = ACCOUNT.set(self.account)
        try:
            yield
        finally:
            ACCOUNT.reset(account_token)
            current.reset(token)

    def context(self, base: Context | None = None) -> Context:
        """Return a copy of `base`, or of the current context, that has this scope."""
        context = copy_context() if base is None else base.copy()
        context.run(self.enter)
        return context

    def blocking_getaddrinfo(self, host: object, port: object, *hints: int) -> list[AddressInfo] | None:
        """Let the scope answer a call of `socket.getaddrinfo`, or return None if the C library must look the
        name up. By default it returns None; the scope of `through` answers from its own resolver.
        """
        return None

    def on_lookup(self, name: object, found: Iterable[AddressInfo]) -> None:
        """Take note of the addresses that the C library's `getaddrinfo` has found for `name`.

        A service's scope then treats them as servers in the node's network, even if a Pod has the same
        address. By default, this does nothing.
        """


class Scope(BaseScope, ABC):
    """The scope of a service's code in one VPC. It decides whether an address is on the stack or in the
    kernel's network, and opens ports on that stack.
    """

    def __init__(self, stack: AsyncStack | None) -> None:
        """Create a scope on `stack`. With None, as for a service's `start`, the code can listen for TCP, but
        can bind no fixed UDP port, and whatever it connects or sends to is in the kernel's network.
        """
        super().__init__()
        self.stack = stack
        self.account = None if stack is None else stack.scheduler.account
        self.closers: dict[Callable[[], None], None] = {}
        """The functions that close the scope's UDP ports at its end, as an ordered set."""
        self.exposes_loopback = False
        """Whether Pods reach the ports that are bound to loopback. That holds only for a program without a
        class, until it opens another kind of port.
        """

    @abstractmethod
    def route(self, host: object, *, only_stack: bool = False) -> Route | None:
        """Return the route to `host` on the stack, or None if `host` is in the kernel's network or the scope
        has no stack.

        Raises OSError if `host` is a Pod of the VPC that is not a client of the service. Pass `only_stack`
        for a socket that has an address of the stack: a host in the kernel's network then raises OSError too.
        """

    @abstractmethod
    def is_own(self, host: object) -> bool:
        """Return whether `host` is one of the service's own IP addresses on the stack. A wildcard address is
        not.
        """

    @abstractmethod
    def free_port(self) -> int:
        """Return a free TCP port for a server that has asked for port 0. Raise OSError if none is found, or
        if the service has reached its limit of open ports.
        """

    @abstractmethod
    def tcp_server(
        self, factory: ProtocolFactory, host: object, port: int, options: Mapping[str, object]
    ) -> ScopedServer:
        """Return a TCP server for `port` that does not listen yet. With port 0, a free one is chosen.

        The server listens at all of the service's addresses, unless `host` is on loopback. `options` are
        keyword arguments of `AsyncStack.create_server`.
        """

    @abstractmethod
    def udp_server(self, receiver: Receiver, number: int) -> UdpPort:
        """Return a UDP port with this number on the stack, which passes datagrams to `receiver` once its
        `listen` has been called.

        Raise OSError if the scope has no stack. A port that is taken is reported only by `listen`.
        """

    @abstractmethod
    def udp_client(self, receiver: Receiver, number: int, server: Address) -> UdpPort:
        """Open the local UDP port `number` in the kernel's network, connect it to `server` there, and return
        it. `receiver` gets the replies, and no Pod can reach the port.

        Raise OSError if it cannot be bound or connected.
        """

    @abstractmethod
    def blocking_error(self, server: str) -> Exception:
        """Return the error for a server that makes a blocking socket call, which the stack does not support.

        `server` names the server in the message.
        """

    @abstractmethod
    def check_foreign_socket(self, host: object) -> None:
        """Raise OSError if `host` is a Pod of this scope's VPC, for a socket that is not of this scope: the
        kernel would send its data to the node's network.
        """

    @abstractmethod
    def on_server(self, factory: ProtocolFactory) -> ProtocolFactory:
        """Return the protocol factory that a new TCP server uses in place of `factory`.

        That is `factory` itself, except that uvicorn's is wrapped to tell the application the calling Pod. A
        service's scope also warns if several VPCs share one web application.
        """

    @abstractmethod
    def extra_info(self, route: Route) -> Mapping[str, object]:
        """Return further values for `get_extra_info` of a connection that the code opens on `route`:
        `tenant`, `service`, `vpc` and `subnet`. Raise OSError if the Subnet of the route's host is gone.
        """

    async def connect(
        self, factory: ProtocolFactory, route: Route, port: int, tls: TlsOptions | None = None
    ) -> Connection:
        """Open a TCP connection on the stack to `port` of the route's host, and return its transport and
        protocol, as `loop.create_connection` does.
        """
        assert self.stack is not None
        return await self.stack.create_connection(
            factory,
            route.host,
            port,
            path=route.path,
            local_addr=(str(route.source), 0),
            extra=self.extra_info(route),
            **(tls or {}),
        )


current: Final[ContextVar[BaseScope | None]] = ContextVar("scope", default=None)
in_start: Final = ContextVar("in_start", default=False)
"""Whether the running code is a service's `start`, or one of its tasks."""


@contextmanager
def as_start(is_start: bool = True) -> Iterator[None]:
    token = in_start.set(is_start)
    try:
        yield
    finally:
        in_start.reset(token)


def service_scope() -> Scope | None:
    """Return the scope of the running code if that is a service's, and otherwise None."""
    scope = current.get()
    return scope if isinstance(scope, Scope) else None


def on_lookup(host: object, found: _Found) -> _Found:
    """Tell the running code's scope, if it has one, the result of `getaddrinfo` for `host`, and return that
    result.
    """
    scope = current.get()
    if scope is not None:
        scope.on_lookup(host, found)
    return found
