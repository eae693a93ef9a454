"""`--serve`: services that answer under a name of the user's choice, also with TLS.

The handler prints to stderr, and gets 5 s to stop after the command's last data is delivered.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from ipaddress import IPv4Address
from typing import Any

from juneau.run import CIDR, COMMAND, CONNECTIONS, RunError, Served
from juneau.run.gateway.tls import TlsServer
from juneau.services import VirtualService
from juneau.services.framework import HANDLER_OFFSET
from juneau.worker.load import is_program, resolve, service_of
from juneau.worker.servers.apps import interface_of, required_arguments


def addresses_of(served: Sequence[Served], key_hosts: Sequence[str] = ()) -> dict[str, IPv4Address]:
    """Return an address in the command's subnet for each pattern of --serve and each host of --key. Raises
    RunError if there are too many.
    """
    patterns = dict.fromkeys([*(each.pattern for each in served), *key_hosts])
    most = int(COMMAND) - int(CIDR[HANDLER_OFFSET])
    if len(patterns) > most:
        raise RunError(f"--serve and --key: more than {most} names")
    return {pattern: CIDR[offset] for offset, pattern in enumerate(patterns, HANDLER_OFFSET)}


class Handlers:
    def __init__(self, served: Sequence[Served], addresses: Mapping[str, IPv4Address]) -> None:
        """Load the Python targets of --serve as services. `addresses` has the address for each name pattern.

        Raises LoadError if a target cannot be loaded, and RunError if it is a web application with --http2,
        or one object is to serve twice.
        """
        self.services = [
            self._load(number, each, addresses[each.pattern]) for number, each in enumerate(served)
        ]
        self._served = {service.name: each for service, each in zip(self.services, served, strict=True)}

    def _load(self, number: int, served: Served, address: IPv4Address) -> VirtualService:
        target = resolve(served.target)
        offset = int(address) - int(CIDR[0])
        if served.offers_http2 and interface_of(target) is not None:
            cause = "a web application is served with HTTP/1.1"
            raise RunError(f"--http2 {served.pattern}: {cause} (run a server of your own, at localhost:PORT)")
        ports: dict[str, Any] = {}
        if callable(target) and not isinstance(target, type) and not is_program(target):
            if _handles_udp(target):
                ports["udp_ports"] = served.ports
            else:
                ports["tcp_ports"] = served.ports[:1]
        service = service_of(target, served.target, offset=offset, **ports)
        if service is target and service.name.endswith(")"):
            raise RunError(f"--serve {served.target}: one object cannot serve twice (name its class)")
        if number:
            service.name = f"{service.name} ({number + 1})"
        service.tcp_limits = replace(  # the command is the only client
            service.tcp_limits,
            connections=CONNECTIONS,
            connections_per_client=CONNECTIONS,
            backlog=CONNECTIONS,
        )
        service._juneau_built_in_id = None  # so that the id follows from the new name
        return service

    def on(self, stack: Any, tls: Mapping[Served, TlsServer]) -> Any:
        """Return a wrapper of the TCP/IP stack `stack`, on which the services are to be started.

        On it, the first TCP server that a service creates also listens at the ports of the service's --serve
        option. At the TLS ports among them, the option's entry in `tls` terminates TLS.
        """
        return _WithAliases(stack, self._served, tls)


def _handles_udp(function: Any) -> bool:
    """Return whether the function is a UDP handler: it is no ASGI or WSGI application, and its first required
    parameter is named `request`.
    """
    if interface_of(function) is not None:
        return False
    arguments = required_arguments(function)
    if not arguments:
        return False
    return arguments[0] == "request"


class _WithAliases:
    """A wrapper of a TCP/IP stack. The first open TCP server of a service also listens at the
    ports of that service's --serve option.
    """

    def __init__(self, stack: Any, served: Mapping[str, Served], tls: Mapping[Served, TlsServer]) -> None:
        vars(self).update(_stack=stack, _served=served, _tls=tls, _first={})

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stack, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._stack, name, value)

    async def create_server(self, factory: Any, host: IPv4Address, port: int, **options: Any) -> Any:
        service = options["extra"]["service"]
        served = self._served.get(service)
        if served is None:  # DNS
            return await self._stack.create_server(factory, host, port, **options)
        servers = _Servers()
        ports = [port]
        first_port, first = self._first.get(service, (port, servers))
        if first_port == port or first.is_closed:  # a program's console on loopback closes at its next server
            self._first[service] = port, servers
            ports += served.ports

        def with_tls() -> asyncio.BaseProtocol:
            tls: TlsServer = self._tls[served]
            return tls.wrap(factory())

        try:
            for each in dict.fromkeys(ports):
                if each in served.tls_ports and not options.get("ssl"):
                    servers.append(await self._stack.create_server(with_tls, host, each, **options))
                else:
                    servers.append(await self._stack.create_server(factory, host, each, **options))
        except BaseException:
            servers.close()
            raise
        return servers


class _Servers(list[Any]):
    """A list of servers that acts as one server: each method applies to all of them."""

    is_closed = False

    def close(self) -> None:
        self.is_closed = True
        for server in self:
            server.close()

    def reset_clients(self, reason: str) -> None:
        for server in self:
            server.reset_clients(reason)

    async def wait_closed(self) -> None:
        await asyncio.gather(*(server.wait_closed() for server in self))
