"""Defects that patch releases of CPython have fixed. Our copies of asyncio have none of them on any Python.

Each test also runs on kernel sockets, if the running Python has the fix.
"""

import asyncio
import gc
import inspect
import ssl
import weakref
from asyncio import base_events, selector_events, sslproto

import pytest

from juneau.netstack.aio import start_tls
from tests.netstack.aio.aio_backends import SERVER, Recorder, addr_of, is_uvloop_kernel
from tests.timing.waiting import until


def skip_unless_fixed(backend, original, sign_of_fix):
    """Patch releases and distributions backport fixes, so the version does not tell."""
    if is_uvloop_kernel(backend) or (
        backend.name == "kernel" and sign_of_fix not in inspect.getsource(original)
    ):
        pytest.skip("this loop has the defect")


def upgrade_of(backend):
    return asyncio.get_running_loop().start_tls if backend.name == "kernel" else start_tls


@pytest.mark.parametrize("end", ["cancel", "close"])
@pytest.mark.parametrize("client", ["plain", "TLS", "before its handshake"])
async def test_serve_forever_does_not_wait_for_a_silent_client(backend, tls, client, end):
    skip_unless_fixed(backend, base_events.Server.serve_forever, "close_clients")
    accepted = []

    def accept():
        accepted.append(Recorder())
        return accepted[-1]

    server = await backend.create_server(accept, ssl=None if client == "plain" else tls.server)
    forever = asyncio.create_task(server.serve_forever())
    options = {"ssl": tls.client, "server_hostname": "service.test"} if client == "TLS" else {}
    transport, peer = await backend.create_connection(Recorder, addr_of(server), **options)
    await until(lambda: accepted)
    if client != "before its handshake":
        await accepted[0].made
        accepted[0].transport.write(b"last")
    # With its socket paused, the client does not answer close_notify.
    below_tls = transport._ssl_protocol._transport if client == "TLS" else transport
    below_tls.pause_reading()

    if end == "cancel":
        forever.cancel()
    else:
        server.close()
    await asyncio.wait([forever], timeout=10)  # TLS would wait for 30 s
    assert forever.cancelled()

    below_tls.resume_reading()
    error = await asyncio.wait_for(peer.lost, 10)
    assert error is None or client == "before its handshake"
    assert peer.data == (b"" if client == "before its handshake" else b"last")


@pytest.mark.slow
async def test_a_cancelled_serve_forever_resets_a_client_that_takes_no_data(pair):
    """CPython would wait for ever."""
    has_written = asyncio.Event()

    def send_much(reader, writer):
        writer.write(bytes(20_000_000))
        has_written.set()

    server = await pair.server.start_server(send_much, SERVER, 80)
    forever = asyncio.create_task(server.serve_forever())
    reader, writer = await pair.client.open_connection(SERVER, 80)
    await has_written.wait()

    forever.cancel()
    await asyncio.wait([forever], timeout=30)
    assert forever.cancelled()
    await asyncio.wait_for(server.wait_closed(), 10)
    with pytest.raises(ConnectionResetError):
        await reader.read()
    writer.close()


@pytest.mark.parametrize("is_tls", [False, True])
async def test_a_plain_function_that_raises_loses_its_client(backend, tls, errors, is_tls):
    skip_unless_fixed(backend, asyncio.StreamReaderProtocol.connection_made, "except Exception")
    server = await backend.start_server(lambda reader, writer: 1 / 0, ssl=tls.server if is_tls else None)
    options = {"ssl": tls.client, "server_hostname": "service.test"} if is_tls else {}
    _, peer = await backend.create_connection(Recorder, addr_of(server), **options)

    assert await asyncio.wait_for(peer.lost, 10) is None
    assert [type(each["exception"]) for each in errors] == [ZeroDivisionError]
    errors.clear()
    server.close()


async def test_start_tls_gets_the_hello_that_asyncios_reader_holds(backend, tls):
    skip_unless_fixed(backend, base_events.BaseEventLoop.start_tls, "_stream_reader")
    upgrade = upgrade_of(backend)

    async def handle(reader, writer):
        await until(lambda: reader._buffer)
        upgraded = await upgrade(
            writer.transport, writer.transport.get_protocol(), tls.server, server_side=True
        )
        upgraded.write(b"secret")
        upgraded.close()
        await writer.wait_closed()

    server = await backend.create_server(lambda: asyncio.StreamReaderProtocol(asyncio.StreamReader(), handle))
    async with asyncio.timeout(10):
        options = {"ssl": tls.client, "server_hostname": "service.test"}
        _, peer = await backend.create_connection(Recorder, addr_of(server), **options)
        await peer.lost
        server.close()
        await server.wait_closed()
    assert peer.data == b"secret"


async def test_start_tls_leaves_a_client_its_unread_data(pair, tls):
    async def handle(reader, writer):
        writer.write(b"banner")
        await writer.start_tls(tls.server)
        writer.close()

    server = await pair.server.start_server(handle, port=25)
    reader, writer = await pair.client.open_connection(SERVER, 25)
    await until(lambda: reader._buffer)
    await writer.start_tls(tls.client, server_hostname="service.test")
    assert await reader.read() == b"banner"
    server.close()


@pytest.mark.parametrize("upgrades", [False, True])
async def test_the_error_of_a_handshake_is_in_no_cycle(backend, tls, upgrades):
    skip_unless_fixed(backend, base_events.BaseEventLoop.start_tls, "waiter = None")
    if "handshake_exc = None" not in inspect.getsource(sslproto):
        pytest.skip("this Python's SSLProtocol has a cycle of its own")
    server = await backend.create_server(Recorder, ssl=tls.server)

    async def fail():
        try:
            if upgrades:
                ends = await backend.create_connection(asyncio.Protocol, addr_of(server))
                await upgrade_of(backend)(*ends, tls.client, server_hostname="other.test")
            else:
                await backend.create_connection(
                    Recorder, addr_of(server), ssl=tls.client, server_hostname="other.test"
                )
        except ssl.SSLCertVerificationError as error:
            return weakref.ref(error)

    gc.disable()
    try:
        error = await fail()
        await asyncio.sleep(0.1)
        assert error() is None
    finally:
        gc.enable()
        server.close()


async def test_writelines_with_an_empty_last_piece_can_be_closed(backend):
    skip_unless_fixed(backend, selector_events._SelectorSocketTransport, "gh-155888")
    accepted = Recorder()
    server = await backend.create_server(lambda: accepted)
    transport, peer = await backend.create_connection(Recorder, addr_of(server))

    transport.writelines([b"", bytes(100_000), b""])
    transport.close()
    await asyncio.wait_for(asyncio.gather(accepted.lost, peer.lost), 10)
    assert len(accepted.data) == 100_000
    server.close()


async def test_a_close_in_resume_writing_loses_the_connection_once(backend):
    skip_unless_fixed(backend, selector_events._SelectorSocketTransport, "gh-156512")

    class Closes(Recorder):
        def resume_writing(self):
            self.transport.close()

    accepted = Recorder()
    server = await backend.create_server(lambda: accepted)
    transport, peer = await backend.create_connection(Closes, addr_of(server))

    transport.set_write_buffer_limits(0)
    transport.write(bytes(16 << 20))  # more than a send buffer takes
    await asyncio.wait_for(accepted.lost, 60)
    assert peer.calls == ["made", "pause", "lost"]
    server.close()


async def test_a_server_with_backlog_0_accepts(backend):
    skip_unless_fixed(backend, selector_events.BaseSelectorEventLoop._accept_connection, "backlog + 1")
    accepted = Recorder()
    server = await backend.create_server(lambda: accepted, backlog=0)
    transport, _ = await backend.create_connection(Recorder, addr_of(server))

    transport.write(b"hello")
    assert await accepted.has(5) == b"hello"
    transport.close()
    await accepted.lost
    server.close()
