"""Runs a test's code on a socket that a service has accepted."""

import asyncio
import socket
from contextlib import closing

from juneau.services import VirtualService
from juneau.testing.services import ServiceNetwork


def run(use, client):
    """Return `await use(sock)` for a socket that a service has accepted, after `client(reader, writer)`."""

    class Accepting(VirtualService):
        name = "accepting"

        async def serve(self, vpc):
            with socket.create_server(("", 7)) as listener:
                listener.setblocking(False)
                sock, _ = await asyncio.get_running_loop().sock_accept(listener)
                await asyncio.sleep(1)
                with sock:
                    results.append(await use(sock))
                await asyncio.Event().wait()

    async def in_pod():
        reader, writer = await asyncio.open_connection("accepting", 7)
        with closing(writer):
            results.append(await client(reader, writer))
            await asyncio.sleep(2)

    results = []
    with ServiceNetwork(Accepting) as net:
        net.run(in_pod(), on=net.pod("blue"))
    return [result for result in results if result is not None]


async def says_hello(reader, writer):
    writer.write(b"hello")
