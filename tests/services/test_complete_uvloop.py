"""What asyncio's own loop can do works on a worker's loop too. Each test runs on both."""

import asyncio
import inspect
import io
import os
import socket
import ssl
import struct
import subprocess
import traceback
from contextlib import closing, suppress
from types import SimpleNamespace

import pytest
import uvloop

from juneau.sockets.udp import PortTransport
from juneau.worker.servers import complete_uvloop
from juneau.worker.servers.complete_uvloop import CompleteUvloop
from juneau.worker.servers.loop import new_loop
from juneau.worker.servers.process import prepare
from tests.stand_ins.self_signed import certificate

DATA = os.urandom(3_000_000)


@pytest.fixture(params=[asyncio.SelectorEventLoop, new_loop], ids=["asyncio", "worker"])
def run(request):
    with asyncio.Runner(loop_factory=request.param) as runner:
        yield runner.run


def test_a_workers_loop_has_every_method_and_every_keyword_argument():
    with closing(new_loop()) as loop:
        assert isinstance(loop, uvloop.Loop)
    complete = type("Loop", (CompleteUvloop, uvloop.Loop), {})
    for name, abstract in vars(asyncio.AbstractEventLoop).items():
        if name.startswith("_"):
            continue
        assert getattr(complete, name) is not abstract, name
        ours = inspect.signature(getattr(complete, name)).parameters
        if not any(each.kind is each.VAR_KEYWORD for each in ours.values()):
            theirs = inspect.signature(getattr(asyncio.SelectorEventLoop, name)).parameters.values()
            assert {each.name for each in theirs if each.kind is each.KEYWORD_ONLY} <= ours.keys(), name


def test_the_error_of_a_refused_connection_names_the_server(run):
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        host, port = not_listening.getsockname()
        with pytest.raises(ConnectionRefusedError) as caught:
            run(asyncio.open_connection(host, port))
    text = "".join(traceback.format_exception_only(caught.value))
    assert host in text
    assert str(port) in text


@pytest.fixture(scope="module")
def tls(tmp_path_factory):
    public, private = certificate(tmp_path_factory.mktemp("tls"), "localhost")
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server.load_cert_chain(public, private)
    return server, ssl.create_default_context(cafile=public)


@pytest.mark.parametrize("is_secure", [False, True])
@pytest.mark.parametrize(("offset", "count"), [(0, None), (5, 1_000_000), (len(DATA) + 1, None)])
def test_sendfile_to_a_client_that_uses_happy_eyeballs(run, tls, is_secure, offset, count, tmp_path):
    (tmp_path / "file").write_bytes(DATA)
    expected = DATA[offset:][:count]
    for_server, for_client = tls if is_secure else (None, None)

    async def handle(reader, writer):
        with closing(writer), (tmp_path / "file").open("rb") as file:
            writer.write(DATA)  # the transport is paused already
            sent = await asyncio.get_running_loop().sendfile(writer.transport, file, offset, count)
            await writer.drain()
            writer.write(b"%d %d %s" % (sent, sent and file.tell(), await reader.readline()))

    async def main():
        async with await asyncio.start_server(handle, "127.0.0.1", 0, ssl=for_server) as server:
            port = server.sockets[0].getsockname()[1]
            reader, writer = await asyncio.open_connection(
                "localhost", port, ssl=for_client, happy_eyeballs_delay=0.25
            )
            writer.write(b"end\n")
            received = await reader.read()
            writer.close()
            await writer.wait_closed()
            return received

    end = b"%d %d end\n" % (len(expected), len(expected) and offset + len(expected))
    assert run(main()) == DATA + expected + end


def test_sendfile_reads_no_faster_than_the_peer_and_fails_when_that_leaves(run):
    class Endless(io.RawIOBase):
        given = 0

        def readinto(self, buffer):
            self.given += len(buffer)
            return len(buffer)

        def seek(self, position):
            pass

    async def main():
        ours, theirs = socket.socketpair()
        _, writer = await asyncio.open_connection(sock=ours)
        loop, file = asyncio.get_running_loop(), Endless()
        loop.call_later(0.1, theirs.close)
        with closing(writer), pytest.raises(ConnectionError):
            await loop.sendfile(writer.transport, file)
        assert file.given < 4_000_000

    run(main())


def test_after_a_failed_sendfile_the_position_counts_what_the_peer_has_received(run):
    async def main():
        ours, theirs = socket.socketpair()
        ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        theirs.setblocking(False)
        _, writer = await asyncio.open_connection(sock=ours)
        loop, file = asyncio.get_running_loop(), io.BytesIO(DATA)
        sending = loop.create_task(loop.sendfile(writer.transport, file))
        with theirs:
            received = await loop.sock_recv(theirs, 1024)
        with closing(writer), pytest.raises(ConnectionError):
            await sending
        assert 0 < len(received) <= file.tell() < len(DATA)

    run(main())


def test_sock_sendfile(run):
    async def main():
        ours, theirs = socket.socketpair()
        with ours, theirs:
            ours.setblocking(False)
            loop = asyncio.get_running_loop()
            assert await loop.sock_sendfile(ours, io.BytesIO(b"abcdef"), 1, 3) == 3
            assert theirs.recv(9) == b"bcd"
            with pytest.raises(ValueError, match="count must be a positive integer"):
                await loop.sock_sendfile(ours, io.BytesIO(), 0, 0)

    run(main())


@pytest.mark.parametrize("keep_alive", [False, True])
def test_a_server_takes_keep_alive(keep_alive):
    async def main():
        async with await asyncio.start_server(print, "127.0.0.1", 0, keep_alive=keep_alive) as server:
            return [each.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) for each in server.sockets]

    with asyncio.Runner(loop_factory=new_loop) as runner:
        assert runner.run(main()) == [keep_alive]


def test_happy_eyeballs_reports_a_refusal(run):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(ConnectionRefusedError):
            run(asyncio.open_connection(*closed.getsockname(), happy_eyeballs_delay=0.1, interleave=1))


def test_datagrams_without_a_transport(run):
    async def main():
        loop, buffer = asyncio.get_running_loop(), bytearray(3)
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            sock.bind(("127.0.0.1", 0))
            own = sock.getsockname()
            both = loop.sock_recvfrom(sock, 9), loop.sock_sendto(sock, b"one", own)
            assert await asyncio.gather(*both) == [(b"one", own), 3]
            both = loop.sock_recvfrom_into(sock, buffer), loop.sock_sendto(sock, b"two", own)
            assert (await asyncio.gather(*both), buffer) == ([(3, own), 3], b"two")

    run(main())


def test_a_datagram_transport_sends_to_a_host_name(run):
    async def main():
        loop, transport = asyncio.get_running_loop(), PortTransport(asyncio.DatagramProtocol())
        transport.kernel, _ = await loop.create_datagram_endpoint(asyncio.DatagramProtocol, ("127.0.0.1", 0))
        with closing(transport), socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            sock.bind(("127.0.0.1", 0))
            transport.sendto(b"hello", ("localhost", sock.getsockname()[1]))
            assert await loop.sock_recv(sock, 9) == b"hello"

    run(main())


@pytest.mark.parametrize("has_pidfd", [True, False])
def test_a_subprocess_takes_the_arguments_of_popen_and_has_real_pipes(run, has_pidfd, monkeypatch):
    if not has_pidfd:  # asyncio looks for it only once in a process
        monkeypatch.setattr(complete_uvloop, "os", SimpleNamespace(close=os.close))

    async def main():
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        script = "cat; umask >/dev/stdout; exit 3"
        child = await asyncio.create_subprocess_shell(
            script, process_group=0, umask=0o27, text=False, **pipes
        )
        assert os.getpgid(child.pid) == child.pid
        assert (await child.communicate(DATA), child.returncode) == ((DATA + b"0027\n", None), 3)
        child = await asyncio.create_subprocess_exec("sleep", "100")
        child.terminate()
        assert await child.wait() == -15
        with pytest.raises(FileNotFoundError):
            await asyncio.create_subprocess_exec("/no/such/program")

    run(main())


@pytest.mark.parametrize("has_exited", [False, True])
def test_writing_to_a_child_that_exits_is_a_connection_error(run, has_exited, caplog):
    async def write_on(writer):
        while True:  # asyncio may report the error only for a later write
            writer.write(DATA)
            await writer.drain()

    async def main():
        child = await asyncio.create_subprocess_exec("head", "-c0", stdin=subprocess.PIPE)
        if has_exited:
            await child.wait()
        with pytest.raises(ConnectionError):
            await write_on(child.stdin)
        with suppress(BrokenPipeError):
            await child.stdin.wait_closed()
        await child.wait()

    run(main())
    assert not caplog.text


@pytest.mark.parametrize("is_secure", [False, True])
@pytest.mark.parametrize("method", ["write", "writelines", "write_eof"])
def test_a_write_to_a_server_that_has_reset_fails_in_drain_with_an_os_error(run, tls, is_secure, method):
    for_server, for_client = tls if is_secure else (None, None)
    arguments = {"write": [b"late"], "writelines": [[b"late"]], "write_eof": []}[method]

    async def reset(reader, writer):
        await reader.readline()
        no_linger = struct.pack("ii", 1, 0)
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, no_linger)
        writer.transport.abort()

    async def main():
        async with await asyncio.start_server(reset, "127.0.0.1", 0, ssl=for_server) as server:
            address = server.sockets[0].getsockname()
            name = "localhost" if is_secure else None
            _, writer = await asyncio.open_connection(*address, ssl=for_client, server_hostname=name)
            writer.write(b"hello\n")
            with pytest.raises(ConnectionResetError):
                await writer.wait_closed()

            if writer.can_write_eof() or method != "write_eof":
                getattr(writer, method)(*arguments)
            with pytest.raises(ConnectionResetError):
                await writer.drain()

    with prepare(None, hides_arguments=False, patches_sockets=False):
        run(main())


def test_a_write_after_write_eof_is_still_a_mistake(run):
    async def main():
        one, other = socket.socketpair()
        _, writer = await asyncio.open_connection(sock=one)
        with closing(writer), other:
            writer.write_eof()
            with pytest.raises(RuntimeError, match="after write_eof"):
                writer.write(b"late")
        await writer.wait_closed()

    with prepare(None, hides_arguments=False, patches_sockets=False):
        run(main())


def test_a_reset_right_behind_data_is_no_eof(run):
    """uvloop before 0.23 reports an EOF here, so a service would take a part of the data for the whole."""

    async def main():
        with socket.create_server(("127.0.0.1", 0)) as listener:
            reader, writer = await asyncio.open_connection(*listener.getsockname())
            with listener.accept()[0] as server:
                server.sendall(b"a part")
                server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        with closing(writer), pytest.raises(ConnectionResetError):
            await reader.read()

    run(main())
