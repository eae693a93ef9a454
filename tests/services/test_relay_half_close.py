"""After a half-close with TLS, `relay` delivers the whole answer, or reports that it could not."""

import asyncio
import ssl
from datetime import UTC, datetime

import pytest

from juneau.services import VpcService, relay
from juneau.testing.services import ServiceNetwork
from tests.stand_ins.self_signed import certificate


@pytest.fixture(scope="module")
def contexts(tmp_path_factory):
    public, private = certificate(tmp_path_factory.mktemp("tls"), "db")
    of_server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    of_server.load_cert_chain(public, private)
    return of_server, ssl.create_default_context(cafile=public)


def run(handle_tcp, answer, ask, server_context):
    async def upstream():
        await (await asyncio.start_server(answer, port=443, ssl=server_context)).serve_forever()

    async def ask_and_wait():
        result = await ask()
        await asyncio.sleep(10)
        return result

    proxy = type("Proxy", (VpcService,), {"tcp_ports": (7000,), "handle_tcp": staticmethod(handle_tcp)})
    with ServiceNetwork(proxy, date=datetime.now(UTC)) as net:
        net.host("db", boot=upstream)
        return net.run(ask_and_wait(), on=net.pod("blue"), timeout=600)


@pytest.mark.parametrize("client_pause_s", [0, 30], ids=["fast client", "client that pauses"])
def test_a_tls_server_that_would_stop_at_the_eof_first_finishes_its_answer(contexts, client_pause_s):
    """asyncio's server closes both directions at close_notify, as TLS 1.2 demands."""
    results = []

    async def handle_tcp(reader, writer):
        results.append(
            await relay((reader, writer), await asyncio.open_connection("db", 443, ssl=contexts[1]))
        )

    async def answer(reader, writer):
        await reader.readline()
        for _ in range(10):
            await asyncio.sleep(0.9)
            writer.write(bytes(500_000))
            await writer.drain()
        await reader.read()  # the EOF still comes
        writer.close()

    async def ask():
        reader, writer = await asyncio.open_connection("proxy.juneau", 7000)
        writer.write(b"export\n")
        writer.write_eof()
        await asyncio.sleep(client_pause_s)
        data = await reader.read()
        writer.close()
        return len(data)

    assert run(handle_tcp, answer, ask, contexts[0]) == 5_000_000
    assert [(each.to_client, each.error) for each in results] == [(5_000_000, None)]


@pytest.mark.parametrize("reply", [b"", b"lost"])
def test_data_for_a_tls_server_that_has_closed_before_the_call_resets_its_sender(contexts, reply):
    results = []

    async def handle_tcp(reader, writer):
        upstream = await asyncio.open_connection("db", 443, ssl=contexts[1])
        await asyncio.sleep(1)
        results.append(await relay((reader, writer), upstream))

    async def answer(reader, writer):
        writer.write(b"hello")
        writer.close()

    async def ask():
        reader, writer = await asyncio.open_connection("proxy.juneau", 7000)
        assert await reader.read() == b"hello"
        writer.write(reply)
        await asyncio.sleep(5)
        error = writer.get_extra_info("tcp_error")
        writer.close()
        return error

    error_of_client = run(handle_tcp, answer, ask, contexts[0])
    [result] = results  # it has returned, although the client has not closed at once
    if reply:
        assert isinstance(error_of_client, BrokenPipeError)
        assert isinstance(result.error, BrokenPipeError)
    else:
        assert (error_of_client, result.error) == (None, None)


def test_a_client_gets_a_reset_if_a_tls_server_neither_answers_nor_closes(contexts):
    results = []

    async def handle_tcp(reader, writer):
        upstream = await asyncio.open_connection("db", 443, ssl=contexts[1])
        results.append(await relay((reader, writer), upstream))

    async def answer(reader, writer):
        writer.transport.pause_reading()
        await asyncio.sleep(500)

    async def ask():
        reader, writer = await asyncio.open_connection("proxy.juneau", 7000)
        writer.write_eof()
        with pytest.raises(ConnectionResetError):
            await asyncio.wait_for(reader.read(), 45)
        writer.close()

    run(handle_tcp, answer, ask, contexts[0])
    assert [type(each.error) for each in results] == [TimeoutError]
