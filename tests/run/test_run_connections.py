"""Forwarded connections: dead peers, servers on the machine's loopback, TLS, and seeds."""

import os
import re
import shutil
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import grpc
import pytest

from juneau.lab.network import namespaces
from juneau.node.networking.netns import run_inside
from juneau.run.gateway import authorities, trust
from tests.run.run_machine import PYTHON, TIMEOUT_S, WITH_PYTHON
from tests.stand_ins.stand_in_internet import HOSTS
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root(bpf=False), pytest.mark.slow]

CONNECT = "import socket, sys\ns = socket.create_connection(('www.example.com', 9))\n"


@contextmanager
def connected(user, script):
    """Yield the command's process, and the socket of its server."""
    place = namespaces.path(f"{user.machine.netns}-out")
    with (
        run_inside(place, lambda: socket.create_server((HOSTS["www.example.com"], 9))) as listener,
        user.start("--allow=www.example.com:9", "python3", "-uc", CONNECT + script) as process,
    ):
        listener.settimeout(TIMEOUT_S)
        try:
            with listener.accept()[0] as sock:
                yield process, sock
        finally:
            process.terminate()


def test_keepalive_notices_a_dead_server(user):
    script = """s.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
for option in socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL:
    s.setsockopt(socket.IPPROTO_TCP, option, 1)
s.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 127)  # juneau is to give up first
print(s.recv(2).decode())
s.recv(1)"""
    outside = f"ip -n {user.machine.netns}-out route"
    with connected(user, script) as (process, sock):
        sock.sendall(b"up")
        assert process.stdout.readline() == "up\n"
        user.machine.shell(f"{outside} add blackhole 11.2.0.1")
        try:
            assert "ConnectionResetError" in process.communicate(timeout=TIMEOUT_S)[1]
        finally:
            user.machine.shell(f"{outside} del blackhole 11.2.0.1")


@pytest.mark.parametrize("option", ["--allow=www.example.com:9", "--serve=www.example.com:9=localhost:9"])
def test_a_lack_of_descriptors_is_named_as_the_cause(user, option):
    """The command has fewer other descriptors than juneau, so juneau reaches the limit first."""
    script = """import socket
address = socket.gethostbyname('www.example.com'), 9
held = [socket.create_connection(address) for _ in range(64)]"""
    place = namespaces.path(f"{user.machine.netns}-out")
    with (
        run_inside(place, lambda: socket.create_server((HOSTS["www.example.com"], 9))),
        user.machine.inside(lambda: socket.create_server(("127.0.0.1", 9))),
    ):
        done = user.run(option, "python3", "-c", script, before=["prlimit", "--nofile=64"])
    assert "juneau has too many open files" in done.stderr


def test_a_closed_connection_is_released_and_a_half_closed_one_is_kept(user):
    script = """s.shutdown(socket.SHUT_WR)
with socket.create_connection(('www.example.com', 9)) as closed:
    closed.sendall(b'all')
    print(), input()
print(s.recv(9).decode())"""

    def held():
        return user.machine.shell("ss -Htnp dport = 9").count(f"pid={process.pid},")

    with connected(user, script) as (process, sock):
        process.stdout.readline()
        assert held() == 2
        print(file=process.stdin, flush=True)
        wait_until(lambda: held() == 1)
        sock.sendall(b"reply")
        assert process.stdout.readline() == "reply\n"


def test_a_server_on_loopback_answers_for_a_name(user):
    (user.machine.folder / "www/large").write_bytes(content := os.urandom(2_000_000))
    options = "--serve=a.test=localhost:8080", "--serve=a.test:8443=localhost:8080", "--tls=a.test:8443"
    options += "--serve=down.test=localhost:9", "--delay=20ms"
    script = """curl -sS a.test/source/README https://a.test/source/README
        curl -sS https://a.test:8443/large -O
        curl -s https://down.test; echo $?; curl -s a.test:8080; echo $?
        for _ in 1 2; do curl -s --cacert "$0" --capath /none https://a.test; echo $?; done"""
    ca = user.machine.folder / "ca"
    done = user.run(*options, f"--allow-read={ca}", "sh", "-c", script, ca)
    assert done.stdout.split() == ["hello", "hello", "7", "7", "60", "60"], done.stderr
    assert (user.cwd / "large").read_bytes() == content
    assert done.stderr.splitlines() == [
        "juneau: --serve down.test: no server listens at localhost:9",
        "juneau: denied tcp to a.test:8080 (add --serve a.test:8080=TARGET)",
        "juneau: a client refused the certificate for a.test (let it trust the file $SSL_CERT_FILE)",
    ]


def test_a_client_that_only_closes_is_reported_too(user, cwd):
    if not (found := shutil.which("node")):
        pytest.skip("node is not installed")
    node = Path(found).resolve()
    (cwd / "mock.py").write_text("async def handle(reader, writer): pass")
    options = "--serve=*.test=mock.py:handle", f"--allow-read={node.parents[1]}"
    script = f"""getent hosts b.test; : </dev/tcp/b.test/443
        NODE_EXTRA_CA_CERTS= {node} -e 'fetch("https://a.test").catch(() => 0)'"""
    printed = user.run(*options, "bash", "-c", script).stderr
    assert re.findall(r"refused the certificate for (\S+)", printed) == ["a.test"]


def test_grpc_works_with_http2(user):
    handlers = {"Upper": grpc.unary_unary_rpc_method_handler(lambda request, _: request.upper())}
    client = """import grpc
channel = grpc.secure_channel("api.test:50051", grpc.ssl_channel_credentials())
print(channel.unary_unary("/Text/Upper")(b"hello", timeout=100).decode())"""
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads, [grpc.method_handlers_generic_handler("Text", handlers)])
        user.machine.inside(lambda: (server.add_insecure_port("127.0.0.1:50052"), server.start()))
        try:
            options = "--serve=api.test:50051=localhost:50052", "--http2=api.test", *WITH_PYTHON
            assert user.ok(*options, PYTHON, "-c", client) == "HELLO\n"
        finally:
            server.stop(0).wait()


@pytest.mark.parametrize("place", ["bundle", "directory"])
def test_the_machines_authorities_stay_trusted_wherever_they_are(machine, tmp_path, monkeypatch, place):
    real = (machine.folder / "www.example.com/tls.crt").read_bytes()
    fedora = tmp_path / "etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem"
    file = {"bundle": fedora, "directory": tmp_path / "etc/ssl/certs/0123abcd.0"}[place]
    file.parent.mkdir(parents=True)
    file.write_bytes(real)
    for name in ("_BUNDLES", "_DIRECTORIES"):
        monkeypatch.setattr(authorities, name, [f"{tmp_path}{each}" for each in getattr(authorities, name)])
    assert real in trust.Trust().files[trust.VARIABLES["REQUESTS_CA_BUNDLE"]]


def test_each_run_draws_a_seed_which_repeats_its_losses(user, cwd):
    """The capture shows the datagrams that have crossed the link."""
    script = """import socket
s = socket.socket(type=socket.SOCK_DGRAM)
for n in range(64):
    s.sendto(b"<%d>" % n, ("11.80.0.1", 9))"""

    def arrived(*options):
        done = user.run("--loss=50%", "--delay=200ms", "--capture=out", *options, "python3", "-c", script)
        return set(re.findall(rb"<\d+>", (cwd / "out").read_bytes())), re.findall(r"--seed \d+", done.stderr)

    (first, [seed]), (second, _) = arrived(), arrived()
    assert first != second
    assert arrived(*seed.split()) == (first, [])
