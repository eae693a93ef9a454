"""`--serve NAME=localhost:PORT`: a server on the machine's loopback answers for a name."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Mapping
from functools import partial
from ipaddress import IPv4Address

from juneau.base.splice import splice
from juneau.netstack.aio.forwarder import TcpRequest
from juneau.run import Served, say_once
from juneau.run.gateway import egress, loopback
from juneau.run.gateway.tls import TlsServer
from juneau.run.gateway.uploads import Uploads


class LocalServers:
    def __init__(
        self, served: Mapping[Served, IPv4Address], tls: Mapping[Served, TlsServer], uploads: Uploads
    ) -> None:
        self.by_destination: dict[tuple[str, int], Served] = {}
        for each, address in served.items():
            if each.local_port:
                for port in each.ports:
                    self.by_destination[str(address), port] = each
        self._tls = tls
        self._uploads = uploads

    async def tcp(self, request: TcpRequest) -> None:
        """Forward a connection of the command to the local server.

        The server is connected first, so that the command's connection is refused while the server is down.
        """
        served = self.by_destination[request.destination]
        try:
            sock = await loopback.connect(socket.socket, served.local_port)
        except OSError as error:
            cause = f"no server listens at {served.target}"
            if error.errno in egress.NO_DESCRIPTOR:
                cause = "juneau has too many open files (see ulimit -Hn)"
            say_once(f"--serve {served.pattern}: {cause}")
            request.refuse()
            return
        with sock, self._uploads.track(sock):
            if request.destination[1] in served.tls_ports:
                await splice(partial(_accept_tls, request, self._tls[served]), sock)
            else:
                await egress.forward(request, sock)


async def _accept_tls(request: TcpRequest, tls: TlsServer, factory: Callable[[], asyncio.Protocol]) -> None:
    handshake = asyncio.get_running_loop().create_future()
    await request.accept_protocol(lambda: tls.wrap(factory(), handshake))
    await handshake
