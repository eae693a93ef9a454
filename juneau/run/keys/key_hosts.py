"""The hosts of `--key`: juneau ends their TLS, and forwards their calls with the key.

The connections come from the stack's forwarder, as those of --allow do, so the limits and idle timeouts of a
service do not apply.

`--allow HOST` does not let other credentials pass at the key's port, so that a profile which already allows
the host cannot weaken `--key` by accident.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from ipaddress import IPv4Address

from juneau.model.flow_reports import Flow
from juneau.netstack.aio.forwarder import TcpRequest
from juneau.netstack.aio.streams import StreamProtocol, StreamReader
from juneau.run import COMMAND, Network, Served, advice, say_once
from juneau.run.gateway.calls import Calls
from juneau.run.gateway.egress import why_blocked
from juneau.run.gateway.proxied import Proxied
from juneau.run.gateway.tls import TlsServer
from juneau.run.gateway.trust import Trust
from juneau.run.gateway.uploads import Uploads
from juneau.run.keys import Keys
from juneau.run.keys.placeholders import KeyedHost
from juneau.services.forwarding import upstream
from juneau.services.forwarding.refusal import Reason, Refusal
from juneau.services.forwarding.upstream import Upstream


class KeyHosts:
    def __init__(
        self,
        keys: Keys,
        network: Network,
        trust: Trust,
        look_up: Callable[[str], Awaitable[list[bytes]]],
        proxied: Proxied,
        uploads: Uploads,
    ) -> None:
        """`look_up` returns a host's real, packed addresses."""
        self._private = network.private
        self._look_up = look_up
        self._proxied = proxied
        # The first protocol that a client knows is chosen, so h2 shows that the client knows no other.
        self._tls = {host: TlsServer(trust, Served(host, (), ""), ["http/1.1", "h2"]) for host in keys.hosts}
        self._calls: dict[tuple[str, int], Calls] = {}
        for host, port in keys.servers:
            server = Upstream(host, host, port, proxy=network.proxies.choose(host, port))
            keyed = KeyedHost(
                server,
                keys.of_server(host, port),
                allows_other_keys=host in keys.other_keys_at,
                report=say_once,
                variables=keys.variables_by_placeholder(),
            )
            self._calls[host, port] = Calls(server, keyed.route, uploads, self._allowed_addresses)

    async def tcp(self, request: TcpRequest, host: str) -> None:
        """Serve one connection of the command to a port of the host that --key names."""
        loop = asyncio.get_running_loop()
        reader = StreamReader(loop=loop)
        writers: list[asyncio.StreamWriter] = []  # it gets one at the end of the handshake
        protocol = StreamProtocol(reader, lambda _, writer: writers.append(writer), loop)
        handshake: asyncio.Future[None] = loop.create_future()
        try:
            plain, _ = await request.accept_protocol(lambda: self._tls[host].wrap(protocol, handshake))
            await handshake
        except OSError:
            return
        writer = writers[0]

        tls = writer.get_extra_info("ssl_object")
        if tls is not None and tls.selected_alpn_protocol() == "h2":
            say_once(f"a client of {host} needs HTTP/2, as gRPC does, but --key works only with HTTP/1.1")
            writer.transport.abort()
            with suppress(OSError):
                await writer.wait_closed()
            return
        await self._calls[host, request.destination[1]].serve(reader, writer, plain)

    async def _allowed_addresses(self, server: Upstream) -> list[str]:
        """Return the addresses to connect to: those of the server, or of its proxy."""
        if server.proxy is not None:
            reasons = await self._proxied.blocked_addresses(server.host)
            if not reasons:
                return await upstream.resolve_by_dns(server)
        else:
            addresses = [IPv4Address(each) for each in await self._look_up(server.host)]
            if not addresses:
                cause = "its name does not resolve (if it needs a proxy, check https_proxy and no_proxy)"
                raise Refusal(Reason.UPSTREAM, f"connect to {server.host}: {cause}")
            reasons = {str(each): why_blocked(each, self._private) for each in addresses}
            allowed = [address for address, reason in reasons.items() if not reason]
            if allowed:
                return allowed

        address, reason = next(iter(reasons.items()))
        flow = Flow("gateway", "denied", str(COMMAND), address, server.host, server.port, "tcp", reason)
        raise Refusal(Reason.NO_RULE, f"denied tcp to {server.host}:{server.port} ({advice.for_flow(flow)})")
