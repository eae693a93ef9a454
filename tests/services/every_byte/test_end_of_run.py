"""When the command of `juneau run` exits, every byte that it has sent arrives, or the run fails."""

import signal
import socket
import ssl
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from queue import Queue
from threading import Event, Thread

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from juneau.base.splice import reset_on_close
from juneau.lab.network import namespaces
from juneau.node.networking.netns import run_inside
from tests.harness.example_counts import scaled
from tests.run.conftest import cwd, require_programs  # noqa: F401 - fixtures
from tests.run.keyed_apis import keyed_caller, keyed_machine
from tests.run.run_machine import TIMEOUT_S
from tests.services.every_byte.peers import DATA
from tests.stand_ins.stand_in_internet import HOSTS

pytestmark = [pytest.mark.root(bpf=False), pytest.mark.slow]

WAYS = {
    "allow": ("--allow=www.example.com:9000", "www.example.com", "9000"),
    "loopback": ("--allow-loopback=9000", "127.0.0.1", "9000"),
    "publish": ("--publish=9000", "", "9000"),
    "TLS": ("--serve=a.test:443=localhost:9000", "a.test", "443"),
    "key": ("--key=API_KEY@api.example.com", "api.example.com", "443"),
}
"""The option of each way, and the host and port that the command uses."""
COMMAND = """import socket, ssl, sys
host, port, data = sys.argv[1], int(sys.argv[2]), open("data", "rb").read()
if host:
    sock = socket.create_connection((host, port))
else:
    listener = socket.create_server(("127.0.0.1", port))
    print(flush=True)
    sock = listener.accept()[0]
if port == 443:
    context = ssl._create_unverified_context()
    context.maximum_version = ssl.TLSVersion.TLSv1_2  # unread tickets would make `close` a reset
    sock = context.wrap_socket(sock, server_hostname=host)
if host.startswith("api"):
    sock.sendall(f"PUT / HTTP/1.1\\r\\nHost: {host}\\r\\nContent-Length: {len(data)}\\r\\n\\r\\n".encode())
sock.sendall(data)
"""
JUNEAU = """import runpy, signal, juneau.base.last_data, juneau.run.gateway.uploads
signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job ignores it
{patch}
juneau.base.last_data.STALL_S = {stall_s}
juneau.run.gateway.uploads._NOTICE_S = 0
runpy.run_module("juneau.cli.main", run_name="__main__")
"""
"""juneau, with a notice as soon as the command has ended."""
API_CONNECTIONS = Queue()


def hand_over(sock, *_):
    """Give a connection of the stand-in API to the test."""
    done = Event()
    API_CONNECTIONS.put((sock, done))
    done.wait(TIMEOUT_S)


def small_buffer(sock):
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32768)
    sock.settimeout(TIMEOUT_S)
    return sock


@pytest.fixture(scope="module")
def machine(tmp_path_factory, require_programs):  # noqa: F811
    require_programs("bwrap", "ip", "dnsmasq", "openssl")
    with keyed_machine(tmp_path_factory.mktemp("last"), hand_over) as made:
        made.api.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32768)
        yield made


@pytest.fixture
def user(machine, cwd):  # noqa: F811
    return keyed_caller(machine, cwd)


@contextmanager
def uploading(user, way, data, stall_s=TIMEOUT_S, patch=""):
    """Yield the process of juneau, the socket of the command's peer, and an event for the command's end."""
    (user.cwd / "data").write_bytes(data)
    user.command = [
        *user.as_user,
        sys.executable,
        "-P",
        "-c",
        JUNEAU.format(stall_s=stall_s, patch=patch),
        "run",
    ]
    option, *address = WAYS[way]
    with ExitStack() as undo:
        if way not in ("publish", "key"):
            place, host = user.machine.netns, "127.0.0.1"
            if way == "allow":
                place, host = f"{place}-out", HOSTS["www.example.com"]
            listener = run_inside(namespaces.path(place), lambda: socket.create_server((host, 9000)))
            undo.enter_context(small_buffer(listener))
        process = undo.enter_context(user.start(option, "python3", "-c", COMMAND, *address))
        undo.callback(process.kill)

        if way == "key":
            sock, done = API_CONNECTIONS.get(timeout=TIMEOUT_S)
            undo.callback(done.set)
            head = b""
            while not head.endswith(b"\r\n\r\n"):
                head += sock.recv(1) or pytest.fail("the request has ended early")
        elif way == "publish":
            process.stdout.readline()
            sock = small_buffer(user.machine.inside(socket.socket))
            sock.connect(("127.0.0.1", 9000))
        else:
            sock = listener.accept()[0]
        undo.enter_context(sock).settimeout(TIMEOUT_S)

        has_ended = Event()
        Thread(target=lambda: (process.stderr.readline(), has_ended.set()), daemon=True).start()
        yield process, sock, has_ended


def read(sock, size, pause_s=0):
    received = bytearray()
    with suppress(ConnectionError, ssl.SSLError):
        while len(received) < size and (piece := sock.recv(min(65536, size - len(received)))):
            received += piece
            time.sleep(pause_s)
    return received


def drawn(count):
    return settings(
        max_examples=scaled(count), deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
    )


@pytest.mark.parametrize("way", WAYS)
@drawn(1)
@given(st.integers(0, 45), st.sampled_from([0.5, 0, 2.5]), st.sampled_from([0.001, 0]))
def test_a_peer_that_reads_gets_every_byte(user, way, less, pause_s, slowness_s):
    data = DATA[: 4_600_000 - less * 100_000]  # the first sizes just exceed a kernel's send buffer
    with uploading(user, way, data) as (process, sock, has_ended):
        received = bytearray()
        while not has_ended.wait(0.01) and len(received) < len(data):
            received += read(sock, min(65536, len(data) - len(received))) or pytest.fail("it was cut")
        time.sleep(pause_s)
        received += read(sock, len(data) - len(received), slowness_s)
        assert len(received) == len(data)
        assert received == data
        sock.close()
        assert process.wait(TIMEOUT_S) == 0


@pytest.mark.parametrize(
    ("way", "ending"),
    [
        ("allow", "stops reading"),
        ("loopback", "resets"),
        ("key", "resets"),
        ("loopback", "Ctrl-C"),
    ],
)
@drawn(1)
@given(st.integers(300_000, 3_000_000), st.integers(200_000, 300_000))
def test_a_run_that_loses_data_fails(user, way, ending, size, unread):
    stall_s = 0.3 if ending == "stops reading" else TIMEOUT_S
    with uploading(user, way, DATA[:size], stall_s) as (process, sock, has_ended):
        read(sock, size - unread)
        assert has_ended.wait(TIMEOUT_S)
        if ending == "resets":
            reset_on_close(sock, True)
            sock.close()
        elif ending == "Ctrl-C":
            process.send_signal(signal.SIGINT)
        assert process.wait(TIMEOUT_S) == (-signal.SIGINT if ending == "Ctrl-C" else 1)
        assert ending == "Ctrl-C" or "was not delivered" in process.stderr.read()


HOLD_BODY = """import asyncio, os, time
from juneau.services.forwarding.exchange import Exchange
upload = Exchange._upload
async def held(exchange):
    await exchange._server.flush()
    while not os.path.exists("block"):
        await asyncio.sleep(0.01)
    os.write(2, b"blocked\\n")
    while not os.path.exists("closed"):
        time.sleep(0.01)
    await upload(exchange)
Exchange._upload = held
"""
"""The proxy sends only a request's head. If the file `block` appears, it writes the body after the server has
closed, and before the event loop can notice that.
"""


@pytest.mark.parametrize("size", [1_000, 300_000])
@pytest.mark.parametrize("ending", ["closes", "resets", "resets just before the write"])
def test_a_run_fails_if_the_server_leaves_while_the_proxy_has_the_whole_body(user, size, ending):
    with uploading(user, "key", DATA[:size], patch=HOLD_BODY) as (process, sock, has_ended):
        assert has_ended.wait(TIMEOUT_S)
        if ending == "resets just before the write":
            (user.cwd / "block").touch()
            assert process.stderr.readline() == "blocked\n"
        reset_on_close(sock, ending != "closes")
        sock.close()
        (user.cwd / "closed").touch()
        assert process.wait(TIMEOUT_S) == 1
        assert "was not delivered" in process.stderr.read()


LATE_CONNECT = """import asyncio, juneau.run.gateway.calls
from juneau.services.forwarding import upstream
juneau.run.gateway.calls._AFTER_CLOSE_S = 0.05
async def late(*args, connect=upstream.connect, **options):
    await asyncio.sleep(1)
    return await connect(*args, **options)
upstream.connect = late
"""


def test_a_run_fails_if_a_connection_begins_and_is_reset_between_two_polls(user):
    patch = LATE_CONNECT + "juneau.base.last_data._POLL_S = 2"
    with uploading(user, "key", DATA[:300_000], patch=patch) as (process, sock, _):
        time.sleep(0.2)  # the proxy writes the whole body to its socket
        reset_on_close(sock, True)
        sock.close()
        assert process.wait(TIMEOUT_S) == 1


def test_a_body_arrives_if_the_proxy_connects_long_after_the_command_has_closed(user):
    with uploading(user, "key", DATA[:1_000], patch=LATE_CONNECT) as (process, sock, _):
        assert read(sock, 1_000) == DATA[:1_000]
        sock.close()
        assert process.wait(TIMEOUT_S) == 0


def test_a_slow_handler_reads_every_byte(user):
    (user.cwd / "count.py").write_text("""import asyncio
async def handle(reader, writer):
    total = 0
    while data := await reader.read(8192):
        total += len(data)
        await asyncio.sleep(0.03)
    print(total)
""")
    script = "head -c 200000 /dev/zero >/dev/tcp/a.test/9"
    done = user.run("--serve=a.test:9=count.py:handle", "bash", "-c", script)
    assert (done.returncode, done.stderr) == (0, "200000\n")
