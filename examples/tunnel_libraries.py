"""Uses PostgreSQL, Redis and a WebSocket through the TUN device `tun0`, with their usual libraries.

    tunnel_libraries.py ADDRESS NAME_SERVER POSTGRES_URL REDIS_URL WEBSOCKET_URL

For a VPN, pass `read=` and `write=`, not `fd=`.
"""

import asyncio
import sys

import asyncpg
import redis.asyncio
import websockets.asyncio.client

from juneau.netstack.aio import open_stack, open_tun
from juneau.tunnel import Resolver, through


async def ask(postgres_url, redis_url, websocket_url):
    """Query each of the three servers and print its answer. This is ordinary code, unaware of the tunnel."""
    database = await asyncpg.connect(postgres_url)
    query = "SELECT host(inet_client_addr()), ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()"
    address, has_tls = await database.fetchrow(query)
    print("PostgreSQL sees", address, "with TLS" if has_tls else "without TLS")
    await database.close()

    async with redis.asyncio.from_url(redis_url) as cache:
        client = await cache.client_info()
        print("Redis sees", client["addr"].rpartition(":")[0])

    async with websockets.asyncio.client.connect(websocket_url) as connection:
        await connection.send("hello")
        print("The WebSocket answers", await connection.recv())


async def main(address, name_server, *urls):
    async with open_stack(address, fd=open_tun("tun0")) as stack:
        with through(Resolver(stack, name_server)):
            await ask(*urls)


asyncio.run(main(*sys.argv[1:]))
