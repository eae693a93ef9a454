"""After a half-close with TLS, `relay` delivers the whole answer, or reports that it could not."""

import asyncio
import ssl
from datetime import UTC, datetime

import pytest

from juneau.netstack.aio.tls_protocol import allow_half_close
from juneau.services import Listener, Protocol, VpcService, relay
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


@pytest.mark.parametrize("starts_tls_later", [False, True])
def test_a_tls_client_that_half_closes_before_the_call_gets_its_answer(contexts, starts_tls_later):
    """socat does so. Its close_notify arrives while the handler still connects to the upstream server."""
    results = []

    class Proxy(VpcService):
        def listeners(self):
            context = None if starts_tls_later else contexts[0]
            return (Listener(Protocol.TCP, 7000, self.handle, ssl=context),)

        async def handle(self, reader, writer):
            if starts_tls_later:
                await writer.start_tls(contexts[0])
            await asyncio.sleep(1)
            results.append(await relay((reader, writer), await asyncio.open_connection("db", 80)))

    async def answer(reader, writer):
        writer.write((await reader.read()).upper())
        writer.close()

    async def upstream():
        await (await asyncio.start_server(answer, port=80)).serve_forever()

    async def ask():
        reader, writer = await asyncio.open_connection(
            "proxy.juneau", 7000, ssl=contexts[1], server_hostname="db"
        )
        allow_half_close(writer.transport)
        writer.write(b"ping")
        writer.write_eof()
        data = await reader.read()
        writer.close()
        await asyncio.sleep(10)
        return data

    with ServiceNetwork(Proxy, date=datetime.now(UTC)) as net:
        net.host("db", boot=upstream)
        assert net.run(ask(), on=net.pod("blue"), timeout=600) == b"PING"
    assert [(each.to_upstream, each.to_client, each.error) for each in results] == [(4, 4, None)]
