"""`ssl.SSLSocket` on simulated sockets, with a certificate from openssl."""

import select
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor

import pytest

from juneau.testing.network import Network
from tests.stand_ins.self_signed import certificate


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return certificate(tmp_path_factory.mktemp("tls"), "server")


@pytest.fixture
def pair(files):
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(*files)
    asking = ssl.create_default_context(cafile=files[0])
    with Network() as net:
        server, client = net.host("server"), net.host("client")
        net.link(server, client, delay_ms=5)
        with net.entered(server):
            listener = serving.wrap_socket(socket.create_server(("", 443)), server_side=True)
            accepted = ThreadPoolExecutor().submit(listener.accept)
        with net.entered(client), listener:
            ours = asking.wrap_socket(socket.create_connection(("server", 443)), server_hostname="server")
            with ours, accepted.result()[0] as theirs:
                yield ours, theirs


def test_select_sees_each_record(pair):
    ours, theirs = pair
    assert isinstance(ours, ssl.SSLSocket)
    assert ours.getpeercert()["subjectAltName"] == (("DNS", "server"),)
    for message in (b"one", b"two"):
        ours.sendall(message)
    for message in (b"one", b"two"):
        assert select.select([theirs], [], [], 1)[0]
        assert theirs.recv(100) == message
    theirs.settimeout(1)
    with pytest.raises(TimeoutError, match="read operation timed out"):
        theirs.recv(100)


def test_a_write_that_would_block_is_repeated_and_sends_its_data_once(pair):
    ours, theirs = pair
    data = bytes(range(256)) * 4000
    reading = ThreadPoolExecutor().submit(lambda: b"".join(iter(lambda: theirs.recv(100_000), b"")))
    ours.setblocking(False)
    attempts = 0
    while select.select([], [ours], []):
        attempts += 1
        try:
            assert ours.send(data) == len(data)
            break
        except ssl.SSLWantWriteError:
            pass
    ours.shutdown(socket.SHUT_WR)
    assert attempts > 1
    assert reading.result() == data


def test_unwrap_leaves_a_plain_connection(pair):
    ours, theirs = pair
    unwrapped = ThreadPoolExecutor().submit(theirs.unwrap)
    ours.unwrap().sendall(b"plain")
    assert unwrapped.result().recv(100) == b"plain"
