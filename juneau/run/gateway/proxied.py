"""The allowed names that the command reaches through the machine's `https_proxy` and `http_proxy`.

The machine may be unable to resolve such a name. So the command gets a made-up address for it, from which
juneau learns the name again, and asks the proxy for exactly that name. The command never talks to the proxy.

At port 80, only the requests whose `Host` is the name that the command has looked up pass.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from typing import Final, cast

from juneau.base.outbound_proxy import Proxy, ProxyRefusal
from juneau.netstack.aio.forwarder import TcpRequest
from juneau.run import Network, say_once
from juneau.run.gateway import egress
from juneau.run.gateway.uploads import Uploads

_MADE_UP: Final = IPv4Network("11.81.0.0/16")
"""Like the subnet of the command's link, it is neither routed on the internet nor private."""
_HTTP_PORT: Final = 80
"""Proxies usually refuse a tunnel to this port, and want to see each request."""
_CONNECT_S: Final = 10.0
_TUNNEL_S: Final = 30.0
_LOOKUP_S: Final = 1.0
"""How long a name's first connection waits for the machine's resolver, which may never answer."""
_LOOKUP_THREADS: Final = 64


class Proxied:
    def __init__(self, network: Network, uploads: Uploads) -> None:
        self._network = network
        self._uploads = uploads
        self._addresses: dict[str, IPv4Address] = {}
        self._unused = _MADE_UP.hosts()
        self.name_at: dict[str, str] = {}
        """The names by their made-up addresses."""
        self._lookups: dict[str, asyncio.Task[asyncio.Future[list[IPv4Address]]]] = {}
        self._threads = asyncio.Semaphore(_LOOKUP_THREADS)

    def proxy_for(self, name: str, port: int) -> Proxy | None:
        return self._network.proxies.choose(name, port, is_plain=port == _HTTP_PORT)

    def address_of(self, name: str, ports: Iterable[int]) -> IPv4Address | None:
        """Return the made-up address of a name that is allowed at these ports, or None if it needs no proxy.

        An address is never reused, because programs keep it. Raises LookupError if none is left.
        """
        if name not in self._addresses and any(self.proxy_for(name, port) for port in ports):
            address = next(iter(self._unused), None)
            if address is None:
                say_once(f"the command has looked up more than {len(self._addresses):,} names")
                raise LookupError
            self._addresses[name] = address
            self.name_at[str(address)] = name
        return self._addresses.get(name)

    async def blocked_addresses(self, name: str) -> dict[str, str]:
        """Return the name's addresses that the command may not reach, each with the reason of `why_blocked`.

        The proxy resolves the name itself, so this only keeps out the internal hosts that the machine knows.
        """
        if name not in self._lookups:
            self._lookups[name] = asyncio.create_task(self._look_up(name))
        lookup = await asyncio.shield(self._lookups[name])
        known = lookup.result() if lookup.done() else []
        reasons = {str(each): egress.why_blocked(each, self._network.private) for each in known}
        return {address: reason for address, reason in reasons.items() if reason}

    async def _look_up(self, name: str) -> asyncio.Future[list[IPv4Address]]:
        """Return the lookup when it has ended, or after `_LOOKUP_S`.

        It does not use the loop's threads, for which the connections to the proxy and juneau's exit wait.
        """
        loop = asyncio.get_running_loop()
        lookup: asyncio.Future[list[IPv4Address]] = loop.create_future()

        def ask() -> None:
            addresses = []
            with suppress(OSError):
                found = socket.getaddrinfo(name, None, socket.AF_INET, socket.SOCK_STREAM)
                addresses = [IPv4Address(each[4][0]) for each in found]
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(lookup.set_result, addresses)

        await self._threads.acquire()
        lookup.add_done_callback(lambda _: self._threads.release())
        threading.Thread(target=ask, daemon=True).start()
        await asyncio.wait([lookup], timeout=_LOOKUP_S)
        return lookup

    async def tcp(self, request: TcpRequest, name: str, proxy: Proxy) -> None:
        """Forward an allowed connection through the proxy. If that fails, say why, and refuse it."""
        port = request.destination[1]
        if port == _HTTP_PORT:
            await self._forward_calls(request, name, proxy)
            return

        loop = asyncio.get_running_loop()
        try:
            address = proxy.host, proxy.port
            with await asyncio.to_thread(socket.create_connection, address, _CONNECT_S) as sock:
                sock.setblocking(False)
                async with asyncio.timeout(_TUNNEL_S):
                    send, receive = partial(loop.sock_sendall, sock), partial(loop.sock_recv, sock, 1)
                    await proxy.open_tunnel(name, port, send, receive)
                with self._uploads.track(sock):
                    await egress.forward(request, sock)
        except ProxyRefusal as refusal:
            say_once(f"connect to {name}:{port}: {refusal}")
            request.refuse()
        except socket.gaierror:
            say_once(f"connect to {name}:{port}: {proxy.unresolved}")
            request.refuse()
        except OSError as error:
            cause = error.strerror or "timed out"
            say_once(f"connect to {name}:{port} through the proxy of {proxy.variable}: {cause}")
            request.refuse()

    async def _forward_calls(self, request: TcpRequest, name: str, proxy: Proxy) -> None:
        # These imports would delay the start of every run.
        from juneau.run.gateway.calls import Calls, plain_route
        from juneau.services.forwarding.upstream import Upstream

        try:
            reader, writer = await request.accept()
        except OSError:
            return
        server = Upstream(name, name, _HTTP_PORT, proxy=proxy, is_plain=True)
        calls = Calls(server, lambda _: plain_route(server), self._uploads)
        await calls.serve(reader, writer, cast(asyncio.Transport, writer.transport))
