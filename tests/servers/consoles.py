"""Services with a public port, and with admin consoles on loopback."""

import asyncio
import socket

from juneau.services import VpcService

PUBLIC = 7000
CONSOLE = 7001


async def greet(reader, writer):
    """Greet the client, and echo its lines."""
    writer.write(b"hello\n")
    while line := await reader.readline():
        writer.write(line)
    writer.close()


class Greeter(asyncio.DatagramProtocol):
    def connection_made(self, transport):
        self.transport = transport

    def datagram_received(self, data, addr):
        self.transport.sendto(b"hello\n", addr)


async def open_both(host, port):
    """Open a TCP and a UDP server."""
    await asyncio.start_server(greet, host, port)
    await asyncio.get_running_loop().create_datagram_endpoint(Greeter, (host, port))


class Shop(VpcService):
    async def start(self):
        await open_both("127.0.0.1", CONSOLE)

    async def serve(self, vpc):
        await open_both("0.0.0.0", PUBLIC)
        await asyncio.start_server(greet, sock=socket.create_server(("localhost", CONSOLE + 1)))


async def main():
    await open_both("127.0.0.1", CONSOLE)
    await open_both("0.0.0.0", PUBLIC)
    await asyncio.start_server(greet, sock=socket.create_server(("localhost", CONSOLE + 1)))
