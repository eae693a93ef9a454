"""When a connection is finished, so that a drain need not wait for it."""

import asyncio

import pytest

from juneau.netstack.aio.transport import is_finished
from tests.netstack.aio.aio_backends import CLIENT, SERVER


@pytest.fixture(params=["tcp", "tls"])
async def served(request, pair, tls):
    """The server's writer and connection. The client's stack acknowledges, but the client reads nothing."""
    for_server, for_client = {}, {}
    if request.param == "tls":
        for_server, for_client = {"ssl": tls.server}, {"ssl": tls.client, "server_hostname": "service.test"}
    accepted = asyncio.Queue()
    await pair.server.start_server(lambda _, writer: accepted.put_nowait(writer), SERVER, 80, **for_server)
    client, _ = await pair.client.create_connection(asyncio.Protocol, SERVER, 80, **for_client)
    writer = await accepted.get()
    await asyncio.sleep(0.05)
    client.pause_reading()

    [conn] = pair.server.stack.tcp.connections()
    assert writer.get_extra_info("peername")[0] == CLIENT
    yield writer, conn
    writer.transport.abort()


async def until_acknowledged(conn):
    while conn.send_queue_bytes:  # noqa: ASYNC110
        await asyncio.sleep(0.01)


async def test_it_is_finished_after_its_close_and_the_last_acknowledgement(pair, served):
    writer, conn = served
    assert not is_finished(conn)

    pair.cut = True
    writer.write(b"last reply")
    writer.close()
    await asyncio.sleep(0.05)
    assert not is_finished(conn)

    pair.cut = False
    await until_acknowledged(conn)
    assert is_finished(conn)
    assert conn in pair.server.stack.tcp.connections()


@pytest.mark.parametrize("served", ["tcp"], indirect=True)
async def test_a_half_closed_connection_is_not_finished(served):
    writer, conn = served
    writer.write(b"send your file")
    writer.write_eof()
    await until_acknowledged(conn)
    assert not is_finished(conn)
