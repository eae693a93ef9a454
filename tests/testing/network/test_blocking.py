"""Blocking code on a host: what the comparison with Linux, call by call, cannot show."""

from __future__ import annotations

import asyncio
import errno
import http.server
import os
import select
import selectors
import socket
import struct
import subprocess
import sys
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from socket import socket as imported_socket

import pytest

from juneau.netstack.types import Misuse
from juneau.testing.network import Deadlock, Network, OutOfTime

DELAY = 0.01


@pytest.fixture
def net():
    """The test runs on the host "client"."""
    with Network(seed=1) as network:
        client = network.host("client")
        network.link(client, network.host("server"), delay_ms=DELAY * 1000)
        with network.entered(client):
            yield network


@pytest.fixture
def pair(net):
    """The two ends of a connection from "client" to "server"."""
    with net.entered(net.hosts["server"]), socket.create_server(("", 7)) as listener:
        with net.entered(net.hosts["client"]):
            ours = socket.create_connection(("server", 7))
        theirs, _ = listener.accept()
    with ours, theirs:
        yield ours, theirs


def later(seconds, call, *args):
    threading.Timer(seconds, call, args).start()


def test_urlopen_reads_the_body_after_the_connection_is_closed(net):
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(bytes(50_000))

        def log_message(self, *args):
            pass

    with net.entered(net.hosts["server"]):
        server = http.server.ThreadingHTTPServer(("", 80), Handler)
        threading.Thread(target=server.serve_forever).start()
    with (
        server,
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open("http://server/") as answer,
    ):
        assert answer.read() == bytes(50_000)
        server.shutdown()


def test_waitall_waits_for_all_of_it(pair):
    ours, theirs = pair
    theirs.sendall(b"ab")
    later(5, theirs.sendall, b"cdef")
    later(9, theirs.close)
    assert ours.recv(4, socket.MSG_WAITALL | socket.MSG_PEEK) == b"abcd"
    assert ours.recv(3, socket.MSG_WAITALL) == b"abc"
    assert ours.recv(10, socket.MSG_WAITALL) == b"def"


def test_a_blocking_send_sends_all_data(pair):
    ours, theirs = pair
    size = 3_000_000
    with ThreadPoolExecutor() as pool:
        reading = pool.submit(theirs.recv, size, socket.MSG_WAITALL)
        assert ours.send(bytes(size)) == size
        assert len(reading.result()) == size


def test_the_timeout_of_sendall_is_for_all_of_it(net, pair):
    ours, theirs = pair
    for n in range(1, 20):
        later(n / 2, theirs.recv, 1_000_000)
    ours.settimeout(2)
    began = net.now
    with pytest.raises(TimeoutError):
        ours.sendall(bytes(50_000_000))
    assert net.now - began == pytest.approx(2)


def test_connect_is_in_progress_until_the_reply_arrives(net):
    with socket.socket() as sock:
        sock.setblocking(False)
        assert [sock.connect_ex(("server", 9)) for _ in range(2)] == [errno.EINPROGRESS, errno.EALREADY]
        assert select.select([], [sock], []) == ([], [sock], [])
        assert net.now == 2 * DELAY
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ECONNREFUSED


def test_close_does_not_wake_a_waiting_thread_but_shutdown_does(net):
    closed, shut = socket.create_server(("", 1)), socket.create_server(("", 2))
    pool = ThreadPoolExecutor()
    waits = [pool.submit(listener.accept) for listener in (closed, shut)]
    time.sleep(1)
    closed.close()
    shut.shutdown(socket.SHUT_RDWR)
    time.sleep(1)
    assert not waits[0].done()
    assert waits[1].exception().errno == errno.EINVAL
    shut.close()


def test_the_user_timeout_ends_a_connection(net, pair):
    ours, _ = pair
    ours.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 5_000)
    net.partition(net.hosts["client"], net.hosts["server"])
    began = net.now
    ours.send(b"x")
    with pytest.raises(TimeoutError) as caught:
        ours.recv(1)
    assert (caught.value.errno, net.now - began) == (errno.ETIMEDOUT, pytest.approx(5))


def test_close_lingers_until_the_data_is_acknowledged(net, pair):
    ours, _ = pair
    ours.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 3))
    net.partition(net.hosts["client"], net.hosts["server"])
    began = net.now
    ours.send(b"x")
    ours.close()
    assert net.now - began == pytest.approx(3)


@pytest.mark.parametrize("kind", ["SelectSelector", "PollSelector", "EpollSelector"])
def test_selectors_wait_for_sockets_and_pipes_in_virtual_time(net, pair, kind):
    ours, theirs = pair
    out, into = os.pipe()
    began = net.now
    later(3, os.write, into, b"p")
    later(5, theirs.send, b"s")
    seen = []
    with getattr(selectors, kind)() as selector:
        for source in (ours, out):
            selector.register(source, selectors.EVENT_READ)
        for _ in range(3):
            data = [os.read(key.fd, 9) for key, _ in selector.select(60)]
            seen.append((round(net.now - began, 3), data))
    os.close(out)
    os.close(into)
    assert seen == [(3, [b"p"]), (5 + DELAY, [b"s"]), (65 + DELAY, [])]


def test_epoll_reports_edges_and_single_shots(pair):
    ours, theirs = pair
    ready = [(ours.fileno(), select.EPOLLIN)]
    with select.epoll() as epoll:
        epoll.register(ours, select.EPOLLIN | select.EPOLLET)
        for _ in range(2):
            theirs.send(b"x")
            assert [epoll.poll(1), epoll.poll(1)] == [ready, []]
        epoll.modify(ours, select.EPOLLIN | select.EPOLLONESHOT)
        assert epoll.poll(1) == ready
        theirs.send(b"x")
        assert epoll.poll(1) == []


def test_a_pipe_blocks_in_virtual_time(net):
    out, into = os.pipe()
    size = 200_000
    later(4, os.write, into, bytes(size))
    while size:
        size -= len(os.read(out, size))
    assert net.now == 4
    with pytest.raises(Deadlock):
        os.read(out, 1)
    os.close(out)
    os.close(into)


def test_busy_waiting_lets_time_pass(net, pair):
    ours, theirs = pair
    theirs.send(b"x")
    while not select.select([ours], [], [], 0)[0]:
        pass
    deadline = time.monotonic() + 0.05
    while time.monotonic() < deadline:
        pass
    assert net.now == pytest.approx(deadline, abs=0.002)


@pytest.mark.parametrize("kind", ["Lock", "RLock"])
def test_only_one_thread_has_a_lock(net, kind):
    lock, seen = getattr(threading, kind)(), []

    def work():
        with lock:
            seen.append(net.now)
            time.sleep(1)

    with ThreadPoolExecutor() as pool:
        for done in [pool.submit(work) for _ in range(4)]:
            done.result()
    assert seen == pytest.approx([0, 1, 2, 3], abs=0.001)


def test_no_socket_constructor_creates_a_kernel_socket(net):
    class Subclass(imported_socket):
        def __init__(self):
            imported_socket.__init__(self)

    for make in (imported_socket, Subclass):
        with make() as sock:
            sock.bind((net.hosts["client"].ip, 80))
            assert isinstance(sock, make)
            assert "SimSocket on client" in repr(sock)
    assert socket.gethostbyaddr(net.hosts["server"].ip)[0] == "server"


def test_asyncio_run_works_in_blocking_code(net, pair):
    async def read():
        reader, writer = await asyncio.open_connection(sock=pair[0])
        data = await reader.read(9)
        await asyncio.sleep(3600)
        writer.close()
        return data

    pair[1].send(b"x")
    assert asyncio.run(read()) == b"x"
    assert 3600 < net.now < 3601


def test_a_subprocess_runs_in_real_time(net):
    done = subprocess.run([sys.executable, "-Sc", "print(1)"], capture_output=True, timeout=120, check=True)
    assert done.stdout == b"1\n"


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda: socket.socket(socket.AF_UNIX), "unix sockets"),
        (lambda: socket.socket(socket.AF_PACKET), "AF_PACKET"),
        (lambda: socket.socket(type=socket.SOCK_RAW), "sockets of type 3"),
        (lambda: socket.sethostname("x"), "sethostname"),
    ],
)
def test_what_is_not_simulated_names_an_alternative(net, call, words):
    with pytest.raises((OSError, NotImplementedError), match=rf"does not support .*{words}.* \(.+\)"):
        call()


def test_calls_of_a_socket_that_are_not_simulated_are_reported(pair):
    ours, _ = pair
    with pytest.raises(OSError, match="does not support urgent data"):
        ours.send(b"x", socket.MSG_OOB)
    with pytest.raises(OSError, match="does not support ancillary data"):
        ours.sendmsg([b"x"], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, bytes(4))])
    with pytest.raises(NotImplementedError, match="makefile"):
        os.fdopen(ours.fileno())
    with pytest.warns(RuntimeWarning, match="does not support the socket option") as caught:
        ours.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 500)
    assert caught[0].filename == __file__
    with socket.socket(type=socket.SOCK_DGRAM) as udp, pytest.raises(OSError, match="multicast"):
        udp.sendto(b"x", ("224.0.0.1", 9))


def test_waiting_for_an_older_pipe_is_refused():
    out, into = os.pipe()
    with Network() as net, net.entered(net.host("here")):
        assert select.select([out], [], [], 0) == ([], [], [])
        with pytest.raises(Misuse, match="create sockets and pipes while the network runs"):
            select.select([out], [], [], 1)
    os.close(out)
    os.close(into)


def test_sockets_have_the_same_descriptors_in_each_run():
    """Programs keep descriptors in sets, whose order depends on them."""

    def number():
        with Network() as net, net.entered(net.host("here")), socket.socket() as sock:
            return sock.fileno()

    assert number() == number()


def test_the_timeout_of_a_run_ends_a_blocked_loop_beside_a_thread_that_polls():
    def poll():
        while True:
            time.sleep(0.5)

    async def main():
        threading.Thread(target=poll, daemon=True).start()
        threading.Event().wait()

    with Network(seed=1) as net:
        with pytest.raises(OutOfTime):
            net.run(main(), on=net.host("h"), timeout=20)
        assert net.now == pytest.approx(20, abs=1)
