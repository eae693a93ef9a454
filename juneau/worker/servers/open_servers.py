"""The servers and sockets that the code of a service has opened in one VPC.

An `OpenServers` object, called a *scope*, holds them. While the service's code runs, the event loop and the
sockets open their ports through its scope. The service's `start` method has one scope for all VPCs.
"""

from __future__ import annotations

import asyncio
import errno
import random
import socket
import typing
from collections.abc import Awaitable, Callable, Iterable, Mapping
from concurrent.futures import Executor
from contextvars import Context, ContextVar
from dataclasses import replace
from ssl import SSLContext
from subprocess import Popen
from typing import Final, TypeAlias, cast
from weakref import WeakSet

from juneau.model.ids import Protocol
from juneau.netstack.aio import asyncio_internals
from juneau.netstack.aio.server import ProtocolFactory, Server
from juneau.netstack.aio.socket_options import OptionValues
from juneau.netstack.aio.streams import use_own_reader
from juneau.netstack.aio.transport_socket import StackSocket
from juneau.services.draining import DrainEvent
from juneau.services.framework import USE_ASYNCIO, CannotRun, Listener
from juneau.services.open_transports import TransportsOfScope
from juneau.sockets.scope import (
    ANY,
    LOOPBACK,
    Address,
    AddressInfo,
    Connection,
    Receiver,
    Route,
    Scope,
    ScopedServer,
    TlsOptions,
    UdpPort,
    binds_loopback,
    in_start,
)
from juneau.worker.servers import cut_streams, vpc_in_log
from juneau.worker.servers.node_udp_sockets import NodeSockets
from juneau.worker.servers.pod_connections import reserve_for_its_vpc
from juneau.worker.servers.routing import Router, Upstreams
from juneau.worker.servers.server_shutdown import Shutdowns
from juneau.worker.servers.udp_ports import ServerPort, UpstreamPort
from juneau.worker.servers.uvicorn_internals import connections as uvicorn_connections
from juneau.worker.servers.uvicorn_internals.check import log_missing_protections
from juneau.worker.servers.vpc_threads import MAX_FOR_EXECUTOR, Threads
from juneau.worker.servers.web_servers import reset_failed_django_setup

_EPHEMERAL: Final = range(49_152, 65_536)
MOST_PORTS: Final = 256
_ATTEMPTS: Final = 100
"""The most candidates that are tried when a TCP server asks for port 0. Then it fails with EADDRINUSE."""
_in_loopback_handler: Final = ContextVar("in_loopback_handler", default=False)

Port: TypeAlias = tuple[Protocol, int]


class Binder(typing.Protocol):
    """What `OpenServers` needs from the service's host: it binds the ports that a service's code opens at the
    service's address in each Subnet.
    """

    upstreams: Upstreams
    drain_event: DrainEvent

    def is_taken(self, proto: Protocol, port: int) -> bool:
        """Return whether the service listens at this port already."""

    def has_ports(self) -> bool:
        """Return whether the service listens at any port that Pods reach."""

    def warn_of_loopback(self, proto: Protocol, port: int) -> None:
        """Log that Pods cannot reach this port."""

    def offer_port(self) -> int:
        """Return a candidate TCP port for a server that asks for port 0, which may be taken already. Return 0
        if there is no candidate this time; the caller then calls this method again.
        """

    def bind(self, listener: Listener) -> Awaitable[str]:
        """Begin to listen at once. The awaitable returns "" on success, or an error message if binding has
        failed in every Subnet.
        """

    def servers(self, listener: Listener) -> list[Server]:
        """Return the stack's servers that accept for this TCP listener, one for each of its addresses."""

    def drain(self, listener: Listener) -> object:
        """Stop accepting connections for this listener. Open connections stay."""

    def reset_drained(self) -> object:
        """Begin to reset the remaining connections of all drained listeners."""

    async def reset(self) -> None:
        """Unbind all that the service's code has opened, and reset its connections."""

    async def wait_unbound(self, *, only_handlers: bool = False) -> None:
        """Wait for the open requests of the ports that are being unbound, or only for those of handlers."""

    def serves(self, factory: ProtocolFactory) -> None:
        """Record which web application the TCP server with this protocol factory runs, to warn if several
        VPCs share one application object.
        """


def random_port() -> int:
    return random.choice(_EPHEMERAL)


class OpenServers(Scope):
    """The open servers and sockets of one service in one VPC. If it is created with `router=None`, it has
    those that the service's `start` method has opened for all VPCs.
    """

    def __init__(self, binder: Binder, router: Router | None = None) -> None:
        super().__init__(None if router is None else router.stack)
        self.listeners: dict[Port, Listener] = {}
        self.has_idle_server = False
        """Whether a server was opened on loopback, beside other ports of the service that Pods reach."""
        self.opened: Callable[[], object] = lambda: None
        """A callback that is called whenever the port of a new server has been bound."""
        self.on_sent_to_node: Callable[[object], None] = lambda host: None
        """In a scope without a VPC, a callback that gets the destination of each connection and datagram."""
        self.handler_context: Context | None = None
        """The context variables that `start` has set. Handlers begin with them."""
        self.transports = TransportsOfScope()
        self.children: WeakSet[Popen[bytes]] = WeakSet()
        self.threads = Threads("asyncio", MAX_FOR_EXECUTOR)
        self.binder = binder
        self.router = router
        self.shutdowns = Shutdowns()
        self.node_sockets = NodeSockets(self.loop)
        # These three replace those of the event loop, if the service's code has set them.
        self.executor: Executor | None = None
        self.exception_handler: Callable[..., object] | None = None
        self.task_factory: Callable[..., object] | None = None
        self._is_ipv6: dict[Port, bool] = {}
        self.is_closed = False
        """Whether the service has left the VPC. Opening a port then raises OSError."""

    @property
    def drain_event(self) -> DrainEvent:
        return self.binder.drain_event

    def inside(self, listener: Listener) -> Listener:
        """Return a copy of the listener whose handlers run in this scope, and so open their sockets here."""
        context = self.context(listener.options.get("context", self.handler_context))
        context.run(in_start.set, False)  # also if `start` has opened the server
        if listener.proto == Protocol.UDP:
            return replace(listener, options={"context": context})
        if listener.protocol_factory is not None:
            return replace(listener, options={**listener.options, "context": context})
        return replace(listener, options={"task_context": context})

    # The methods of `Scope`, which sockets and the event loop call

    def route(self, host: object, *, only_stack: bool = False) -> Route | None:
        if self.router is None:
            self.on_sent_to_node(host)
            return None
        return self.router.to(host, only_vpc=only_stack)

    def is_own(self, host: object) -> bool:
        return self.router is not None and self.router.is_own(host)

    def check_foreign_socket(self, host: object) -> None:
        if self.route(host) is not None:
            raise OSError(
                errno.EHOSTUNREACH,
                f"sendto {host}: this socket does not belong to the client's VPC"
                " (open it in serve or a handler)",
            )

    def blocking_error(self, server: str) -> Exception:
        return CannotRun(
            f"{server} uses blocking sockets, which a service cannot listen with ({USE_ASYNCIO})"
        )

    def on_lookup(self, name: object, found: Iterable[AddressInfo]) -> None:
        self.binder.upstreams.add_lookup(name, found)

    def on_server(self, factory: ProtocolFactory) -> ProtocolFactory:
        self.binder.serves(factory)
        vpc_in_log.add_to_web_servers()
        if not uvicorn_connections.is_of_uvicorn(factory):
            return factory
        log_missing_protections()  # at its start, the worker may not have known that it needs uvicorn
        return uvicorn_connections.with_pod_state(factory)

    def extra_info(self, route: Route) -> Mapping[str, object]:
        assert self.router is not None
        return self.router.extra(route)

    async def connect(
        self, factory: ProtocolFactory, route: Route, port: int, tls: TlsOptions | None = None
    ) -> Connection:
        transport, protocol = await super().connect(factory, route, port, tls)
        reserve_for_its_vpc(transport)
        use_own_reader(protocol)
        return transport, protocol

    def tcp_server(
        self, factory: ProtocolFactory, host: object, port: int, options: Mapping[str, object]
    ) -> ScopedServer:
        """Return a TCP server that does not listen yet. `host` selects no address, because a service has one
        in each Subnet. It only tells whether the server is on loopback.
        """
        return OpenedServer(self, factory, host, port, options)

    def udp_server(self, receiver: Receiver, number: int) -> UdpPort:
        if self.router is None:
            raise OSError(
                errno.EADDRNOTAVAIL,
                f"UDP port {number}: Pods of several VPCs may have one address (open it in serve, not start)",
            )
        return ServerPort(self, self, receiver, number)

    def udp_client(self, receiver: Receiver, number: int, server: Address) -> UdpPort:
        return UpstreamPort(self, self.node_sockets, receiver, number, server)

    def free_port(self) -> int:
        """Return a free TCP port. Raise OSError if 100 attempts find none, or if this scope has 256
        (`MOST_PORTS`) ports open.

        There is a limit because clients can make a service open ports, as in FTP, and each takes entries in
        BPF maps.
        """
        if len(self.listeners) >= MOST_PORTS:
            raise OSError(
                errno.EMFILE, f"port 0: the service has {MOST_PORTS} open ports in this VPC already"
            )
        for _ in range(_ATTEMPTS):
            port = self.binder.offer_port()
            if port and not self.binder.is_taken(Protocol.TCP, port):
                return port
        raise OSError(errno.EADDRINUSE, "port 0: no free port was found")

    # Listeners

    def is_upstream(self, host: str) -> bool:
        return host in self.binder.upstreams

    def add(
        self, listener: Listener, *, is_ipv6: bool = False, is_loopback: bool = False
    ) -> asyncio.Future[None]:
        """Begin to listen at once, and return a future that is done when the port is bound.

        A listener on loopback stays idle, and its future is done at once, unless `exposes_loopback` is set.
        Many servers open a port for IPv4 and for IPv6. If the port is open here for the other IP family, the
        listener stays idle too: the first one gets all clients.

        Otherwise, raise OSError if the service has the port open already. Also raise it if the service has
        left the VPC. The future raises OSError if binding fails in every Subnet.
        """
        port = listener.proto, listener.port
        if self.is_closed:
            raise OSError(errno.EADDRNOTAVAIL, f"port {listener.port}: the service has left this VPC")
        done: asyncio.Future[None] = self.loop.create_future()
        if is_loopback and not self.exposes_loopback:
            self.binder.warn_of_loopback(*port)
            if self.binder.has_ports():  # otherwise the service has not started, as it serves no Pod
                self.has_idle_server = True
                self.opened()
            done.set_result(None)
            return done

        if self.exposes_loopback and not is_loopback:
            # The program's ports so far are all on loopback, and were not meant for Pods after all.
            self.exposes_loopback = False
            for earlier in list(self.listeners.values()):
                self.binder.warn_of_loopback(earlier.proto, earlier.port)
                self.remove(earlier)
            # Wait with the reset, because a port that is still being bound is drained only afterwards.
            done.add_done_callback(lambda _: self.binder.reset_drained())

        if port in self.listeners and self._is_ipv6[port] != is_ipv6:
            done.set_result(None)
            return done
        if self.binder.is_taken(*port):
            raise OSError(errno.EADDRINUSE, f"port {listener.port}: this service has opened it already")
        self.listeners[port] = listener
        self._is_ipv6[port] = is_ipv6

        def finish(bound: asyncio.Future[str]) -> None:
            if done.cancelled() or bound.cancelled():
                self.remove(listener)
                done.cancel()
                return
            problem = bound.result()
            if problem:
                self.remove(listener)
                done.set_exception(OSError(errno.EADDRINUSE, problem))
            else:
                done.set_result(None)
                if self.listeners.get(port) is listener:
                    self.opened()

        with asyncio_internals.as_running_loop(self.loop):  # a blocking function is told that none runs
            asyncio.ensure_future(self.binder.bind(listener)).add_done_callback(finish)
        return done

    def remove(self, listener: Listener) -> None:
        """Close the listener at once, if it is open. Its open connections stay."""
        port = listener.proto, listener.port
        if self.listeners.get(port) is listener:
            del self.listeners[port], self._is_ipv6[port]
            self.binder.drain(listener)

    def clear(self) -> None:
        """Forget all listeners, which the caller must unbind, and close all other sockets of this scope."""
        self.listeners.clear()
        self._is_ipv6.clear()
        self.has_idle_server = False
        for close in list(self.closers):
            close()

    def close(self) -> None:
        """Close the scope for good, when the service has left the VPC.

        Another VPC may get the same name, so tasks that remain can open nothing.
        """
        self.is_closed = True
        self.threads.close()
        self.clear()

    async def reset(self) -> None:
        """Close all listeners and sockets, reset their connections, and run the pending shutdown hooks of web
        applications. Also forget the executor, exception handler and task factory that the service has set.
        The scope can then be used again.
        """
        self.clear()
        reset_failed_django_setup()
        await self.binder.reset()
        await self.shutdowns.run()
        # The next run sets its own.
        self.executor = None
        self.exception_handler = None
        self.task_factory = None


class OpenedServer(ScopedServer):
    """What `asyncio.start_server` returns to the code of a service."""

    def __init__(
        self,
        servers: OpenServers,
        factory: ProtocolFactory,
        host: object,
        port: int,
        options: Mapping[str, object],
    ) -> None:
        """Create a server that does not listen yet. If `port` is 0, a free one is chosen."""
        # Passive FTP binds the local address of its client's connection. For a client of a server on
        # loopback, Linux would have reported a loopback address.
        is_own = servers.is_own(host)
        self._is_loopback = _in_loopback_handler.get() if is_own else binds_loopback(host)
        context = servers.context()
        context.run(_in_loopback_handler.set, self._is_loopback)

        options = {**options, "context": context, "transport_class": cut_streams.OfOwnServer}
        ssl = cast(SSLContext | None, options.pop("ssl", None))
        self.socket_options = cast(OptionValues, options["socket_options"])
        self.listener = Listener(Protocol.TCP, port or servers.free_port(), None, factory, ssl, options)
        self._servers = servers
        self._is_ipv6 = isinstance(host, str) and ":" in host
        self._host = LOOPBACK if self._is_loopback else ANY
        if is_own:
            self._host = str(host)
        self._closed: asyncio.Future[None] = servers.loop.create_future()
        self._is_serving = False
        self._closed_servers: list[Server] = []

    @property
    def sockets(self) -> tuple[StackSocket, ...]:
        if self._closed.done():
            return ()
        return (StackSocket(socket.SOCK_STREAM, (self._host, self.listener.port), given=self.socket_options),)

    def get_loop(self) -> asyncio.AbstractEventLoop:
        return self._closed.get_loop()

    def is_serving(self) -> bool:
        return self._is_serving

    def listen(self) -> asyncio.Future[None]:
        """Begin to listen at once, and return a future that is done when the port is bound. The server may
        stay idle: see `OpenServers.add`.

        Raises OSError if the port is taken or the service has left the VPC. The future raises OSError if
        binding fails in every Subnet.
        """
        bound = self._servers.add(self.listener, is_ipv6=self._is_ipv6, is_loopback=self._is_loopback)
        self._is_serving = True
        return bound

    async def start_serving(self) -> None:
        """Listen, unless the server does so already or is closed. Raises OSError as `listen` does."""
        if self._is_serving or self._closed.done():
            return
        try:
            await self.listen()
        except BaseException:
            self._is_serving = False
            self._servers.remove(self.listener)
            raise

    async def serve_forever(self) -> None:
        await self.start_serving()
        try:
            await asyncio.shield(self._closed)
        finally:
            self.close()

    def close(self) -> None:
        """Accept no new connections. Open ones stay."""
        self._is_serving = False
        if not self._closed.done():
            self._closed.set_result(None)
            self._closed_servers = self._stack_servers()
            self._servers.remove(self.listener)

    def close_clients(self) -> None:
        for server in self._stack_servers():
            server.close_clients()

    def abort_clients(self) -> None:
        for server in self._stack_servers():
            server.abort_clients()

    def _stack_servers(self) -> list[Server]:
        if self._servers.listeners.get((Protocol.TCP, self.listener.port)) is self.listener:
            return self._servers.binder.servers(self.listener)
        return self._closed_servers  # the port may belong to another server

    async def wait_closed(self) -> None:
        """Wait until the server is closed, but not for its connections, as in Python 3.11. A client that
        stays must not delay a restart.
        """
        await asyncio.shield(self._closed)
