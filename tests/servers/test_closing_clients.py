"""`close_clients` and `abort_clients` of a service's own server end its connections, and no others."""

import asyncio
from contextlib import closing

import pytest

from juneau.services import VpcService
from juneau.testing.services import ServiceNetwork

ECHO, OTHER_ECHO, CONTROL = 7000, 7001, 7002


async def echo(reader, writer):
    with closing(writer):
        while line := await reader.readline():
            writer.write(line)


async def ask(streams):
    reader, writer = streams
    try:
        writer.write(b"here\n")
        return await reader.readline()
    except ConnectionResetError:
        return "reset"


@pytest.mark.parametrize("is_closed", [False, True], ids=["open", "closed"])
@pytest.mark.parametrize(("method", "end"), [("close_clients", b""), ("abort_clients", "reset")])
def test_only_the_clients_of_that_server_in_that_vpc_end(method, end, is_closed):
    class Shop(VpcService):
        async def serve(self, vpc):
            server = await asyncio.start_server(echo, "0.0.0.0", ECHO)

            def end_clients(reader, writer):
                if is_closed:
                    server.close()
                getattr(server, method)()
                writer.close()

            await asyncio.start_server(echo, "0.0.0.0", OTHER_ECHO)
            await asyncio.start_server(end_clients, "0.0.0.0", CONTROL)

    async def read_to_end(streams):
        try:
            return await streams[0].read()
        except ConnectionResetError:
            return "reset"

    with ServiceNetwork(Shop) as net:
        green, blue = net.pod("green"), net.pod("blue")
        client = net.run(asyncio.open_connection("shop", ECHO), on=green)
        of_other_server = net.run(asyncio.open_connection("shop", OTHER_ECHO), on=green)
        of_other_vpc = net.run(asyncio.open_connection("shop", ECHO), on=blue)
        assert net.run(ask(client), on=green) == b"here\n"

        control = net.run(asyncio.open_connection("shop", CONTROL), on=green)
        assert net.run(read_to_end(control), on=green) == b""

        assert net.run(read_to_end(client), on=green, timeout=5) == end
        assert net.run(ask(of_other_server), on=green) == b"here\n"
        assert net.run(ask(of_other_vpc), on=blue) == b"here\n"
        for _, writer in client, of_other_server, of_other_vpc, control:
            writer.close()
