"""httpx, unmodified, on a simulated host."""

import asyncio
from contextlib import closing

import httpx

from juneau.testing.network import Network


def test_the_async_client_reuses_a_connection_until_the_server_closes_it():
    async def serve(reader, writer):
        with closing(writer):
            for _ in range(2):
                await reader.readuntil(b"\r\n\r\n")
                port = writer.get_extra_info("peername")[1]
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n%05d" % port)

    async def main():
        ports = []
        async with (
            await asyncio.start_server(serve, "127.0.0.1", 80),
            httpx.AsyncClient(verify=False) as client,
        ):
            for _ in range(4):
                ports.append((await client.get("http://127.0.0.1/")).text)
                await asyncio.sleep(1)
        return ports

    with Network(seed=1) as net:
        first, second, third, fourth = net.run(main(), on=net.host("h"), timeout=60)
    assert first == second != third == fourth
