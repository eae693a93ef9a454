"""The examples for tunnels, against the kernel in network namespaces that have no route out."""

import asyncio
import os
import random
import shutil
import signal
import socket
import ssl
import struct
import subprocess
import sys
import tempfile
import threading
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

import pytest
import websockets.asyncio.server

from tests.stand_ins.name_server import NameServer
from tests.stand_ins.own_namespace import new_namespace, sh
from tests.stand_ins.self_signed import certificate
from tests.timing.waiting import until, wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

EXAMPLES = Path(__file__).parents[2] / "examples"
DATA = random.Random(1).randbytes(1_000_000)
FAR = "198.51.100.7"
PATIENCE = 30
WITHOUT_PROXIES = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}


@pytest.fixture(autouse=True)
def namespace():
    with new_namespace():
        yield


async def test_a_download(tmp_path):
    async def serve(reader, writer):
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(DATA), DATA))

    sh("ip tuntap add tun0 mode tun; ip address add 192.0.2.1/24 dev tun0; ip link set tun0 up")
    files = certificate(tmp_path, "web.test")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*files)
    names = NameServer({"web.test": ["web.test 60 A 192.0.2.1"]})
    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(lambda: names, ("192.0.2.1", 53))
    with closing(transport):
        async with await asyncio.start_server(serve, "192.0.2.1", 443, ssl=context):
            command = (
                sys.executable,
                EXAMPLES / "tunnel_download.py",
                "192.0.2.2",
                "192.0.2.1",
                "https://web.test",
            )
            environment = WITHOUT_PROXIES | {"SSL_CERT_FILE": str(files[0])}
            process = await asyncio.create_subprocess_exec(*command, stdout=-1, env=environment)
            assert (await process.communicate())[0] == DATA
    assert process.returncode == 0


@pytest.fixture
def postgres(require):
    """Yield the certificate of `db.corp`, for a server at 192.0.2.1 that demands TLS."""
    found = max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=shutil.which("initdb"))
    require("" if found else "no PostgreSQL")
    sh("ip tuntap add tun0 mode tun; ip address add 192.0.2.1/24 dev tun0; ip link set tun0 up")
    with tempfile.TemporaryDirectory() as folder:
        shutil.chown(folder, "nobody")  # PostgreSQL refuses to run as root
        options = {"user": "nobody", "cwd": folder, "stdout": subprocess.DEVNULL}
        subprocess.run([found, "--no-sync", "--no-locale", "-U", "postgres", folder], check=True, **options)
        Path(folder, "pg_hba.conf").write_text("hostssl all all 192.0.2.0/24 trust\n")
        public, private = certificate(Path(folder), "db.corp")
        shutil.chown(private, "nobody")
        command = [
            Path(found).resolve().with_name("postgres"),
            "-F",
            "-D",
            folder,
            "-k",
            "",
            "-h",
            "192.0.2.1",
            "-l",
        ]
        command += [f"--ssl-cert-file={public}", f"--ssl-key-file={private}"]
        with subprocess.Popen(command, **options) as server:
            try:
                wait_until(lambda: "ready" in read_or_empty(Path(folder, "postmaster.pid")))
                yield public
            finally:
                server.send_signal(signal.SIGINT)


def read_or_empty(path):
    return path.read_text() if path.exists() else ""


def listens(*address):
    with socket.socket() as sock:
        return sock.connect_ex(address) == 0


async def test_asyncpg_redis_and_websockets_reach_real_servers(postgres, require, tmp_path):
    async def answer(connection):
        await connection.send(f"{await connection.recv()} {connection.remote_address[0]}")

    require("" if shutil.which("redis-server") else "no redis-server")
    names = NameServer({name: [f"{name} 60 A 192.0.2.1"] for name in ("db.corp", "cache.corp", "chat.corp")})
    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(lambda: names, ("192.0.2.1", 53))
    options = "--bind", "192.0.2.1", "--protected-mode", "no", "--dir", tmp_path
    cache = await asyncio.create_subprocess_exec("redis-server", *options, stdout=subprocess.DEVNULL)
    try:
        async with websockets.asyncio.server.serve(answer, "192.0.2.1", 80):
            await until(lambda: listens("192.0.2.1", 6379))
            database = f"postgresql://postgres@db.corp/postgres?sslmode=verify-full&sslrootcert={postgres}"
            command = sys.executable, EXAMPLES / "tunnel_libraries.py", "192.0.2.2", "192.0.2.1"
            urls = database, "redis://cache.corp", "ws://chat.corp"
            process = await asyncio.create_subprocess_exec(*command, *urls, stdout=-1, env=WITHOUT_PROXIES)
            output, _ = await process.communicate()
    finally:
        transport.close()
        cache.kill()
        await cache.wait()
    assert output.decode().splitlines() == [
        "PostgreSQL sees 192.0.2.2 with TLS",
        "Redis sees 192.0.2.2",
        "The WebSocket answers hello 192.0.2.2",
    ]
    assert process.returncode == 0


@pytest.fixture(params=["linux", "example"])
def router(request):
    """Yield sockets of a server behind the router, and leave the test in the clients' namespace."""
    sh(f"ip address add {FAR} dev lo")
    with ExitStack() as undo:
        listener = undo.enter_context(socket.create_server((FAR, 7)))
        ports = {port: undo.enter_context(udp(FAR, port)) for port in (53, 69, 7_000)}
        if request.param == "linux":
            sh("ip link add w0 type veth peer name tun0; ip link set w0 up")
            sh("ip address add 192.0.2.2/24 dev w0; echo 1 >/proc/sys/net/ipv4/ip_forward")
        else:
            command = "prlimit", "--nofile=1024:", sys.executable, EXAMPLES / "transparent_proxy.py"
            undo.callback(undo.enter_context(subprocess.Popen(command)).terminate)
            wait_until(lambda: "tun0" in dict(socket.if_nameindex()).values())
        outside = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        undo.callback(os.close, outside)
        there = f"nsenter --net=/proc/{os.getpid()}/fd/{outside}"
        undo.enter_context(new_namespace())
        sh(f"{there} ip link set tun0 netns {threading.get_native_id()}")
        sh("ip address add 192.0.2.1/24 dev tun0; ip link set tun0 up; ip route add default via 192.0.2.2")
        listener.settimeout(PATIENCE)
        yield listener, ports


def udp(*address):
    sock = socket.socket(type=socket.SOCK_DGRAM)
    sock.settimeout(PATIENCE)
    sock.bind(address)
    return sock


@contextmanager
def connected(listener):
    with socket.create_connection((FAR, 7), PATIENCE) as client, listener.accept()[0] as server:
        server.settimeout(PATIENCE)
        yield client, server


def test_the_proxy_passes_tcp_as_a_router_does(router):
    for ends in (list, reversed):
        with connected(router[0]) as both:
            one, other = ends(both)
            one.sendall(DATA[:20_000])
            one.shutdown(socket.SHUT_WR)
            assert b"".join(iter(partial(other.recv, 65_536), b"")) == DATA[:20_000]
            other.sendall(b"still open")
            assert one.recv(99) == b"still open"
        with connected(router[0]) as both:
            one, other = ends(both)
            one.sendall(b"half")
            assert other.recv(99) == b"half"
            one.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            one.close()
            with pytest.raises(ConnectionResetError):
                other.recv(1)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((FAR, 8), PATIENCE)
    with pytest.raises(OSError, match=r"unreachable|No route"):
        socket.create_connection(("203.0.113.1", 8), PATIENCE)


def test_the_proxy_passes_udp_as_a_router_does(router):
    listener, ports = router
    with udp("", 0) as closed:
        closed.connect((FAR, 54))
        closed.send(b"x")
        with pytest.raises(ConnectionRefusedError):
            closed.recv(1)
    with udp("", 0) as tftp:
        tftp.sendto(b"read", (FAR, 69))
        _, mapped = ports[69].recvfrom(9)
        ports[7_000].sendto(b"data", mapped)
        assert tftp.recvfrom(9) == (b"data", (FAR, 7_000))
        tftp.sendto(b"ack", (FAR, 7_000))
        assert ports[7_000].recvfrom(9) == (b"ack", mapped)
        for number in range(1_100):
            with udp("", 10_000 + number) as client:
                client.sendto(b"q", (FAR, 53))
                ports[53].sendto(*ports[53].recvfrom(9))
                assert client.recv(9) == b"q"
        with connected(listener):
            ports[7_000].sendto(b"more", mapped)
            assert tftp.recv(9) == b"more"
