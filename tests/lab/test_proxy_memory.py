"""How many bytes stay inside the proxy if nobody reads: those that it has acknowledged, and not delivered.

The test has both ends of each connection, so this counts every buffer between them, also in the kernel.
"""

from __future__ import annotations

import fcntl
import json
import socket
import sys
import termios
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial

import pytest

from juneau.lab.network import namespaces
from juneau.lab.state import find_pod
from juneau.netstack.limits import MIB, Limits
from juneau.node.networking.netns import run_inside
from juneau.node.observe.client import get
from tests.lab.isolated_host import IsolatedHost, isolated_host
from tests.lab.labcli import pod
from tests.manifests.manifest_text import subnet, vpc

pytestmark = pytest.mark.root

WEB, PROXY = "93.184.216.34", ("10.80.0.3", 3128)
CONNECTIONS = 250
POD_BYTES = 128 * MIB
"""As docs/operate/egress.md says."""
SETTINGS = {"virtualServices": {"proxy": {"enabled": True, "allow": ["*"], "idleSeconds": 600}}}


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[IsolatedHost, socket.socket]]:
    with isolated_host(tmp_path_factory.mktemp("proxy")) as lab, ExitStack() as stack:
        namespaces.create(web := f"{lab.netns}-web")
        stack.callback(namespaces.remove, web)
        lab.shell(f"""
            ip link add out up type veth peer name in netns {web}
            ip address add 93.184.216.1/24 dev out
            ip -n {web} address add {WEB}/24 dev in
            ip -n {web} link set in up
        """)
        listener = run_inside(namespaces.path(web), partial(socket.create_server, (WEB, 80)))
        stack.enter_context(listener).settimeout(60)
        pods = [pod(name, "blue") for name in ("downloads", "tunnels")]
        lab.up("\n---\n".join([vpc("blue", json.dumps(SETTINGS)), subnet("blue", "blue"), *pods]))
        yield lab, listener
        assert "Traceback" not in lab.log()


def queue(sock: socket.socket, which: int) -> int:
    return int.from_bytes(fcntl.ioctl(sock, which, bytes(4)), sys.byteorder)


def fill(lab: IsolatedHost, pairs: list[tuple[socket.socket, socket.socket]]) -> int:
    """Send from the first socket of each pair until nothing moves. Return the bytes between the two."""
    data, sent, before, quiet = bytes(2**16), 0, -1, 0
    while quiet < 10:
        for sender, _ in pairs:
            with suppress(BlockingIOError):
                while True:
                    sent += sender.send(data)
        taken = sent - sum(queue(sender, termios.TIOCOUTQ) for sender, _ in pairs)
        before, quiet = taken, quiet + 1 if taken == before else 0
        get(lab.state.control, "progress")  # a daemon that stalls is not one whose buffers are full
        time.sleep(0.1)
    return before - sum(queue(receiver, termios.FIONREAD) for _, receiver in pairs)


@pytest.mark.parametrize("kind", ["downloads", "tunnels"])
def test_stalled_connections_of_a_pod_hold_no_more_than_its_limit(
    world: tuple[IsolatedHost, socket.socket], figure: Callable[[str], None], kind: str
):
    lab, listener = world
    netns, pairs = namespaces.path(find_pod(lab.settings, kind).netns), []
    with ExitStack() as stack:
        for _ in range(CONNECTIONS):
            client = stack.enter_context(run_inside(netns, partial(socket.create_connection, PROXY, 60)))
            line = f"GET http://{WEB}/" if kind == "downloads" else f"CONNECT {WEB}:80"
            client.sendall(f"{line} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
            server = stack.enter_context(listener.accept()[0])
            server.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000000\r\n\r\n")
            assert client.recv(12) == b"HTTP/1.1 200"
            for end in (client, server):
                end.setblocking(False)
                end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2**16)
            pairs.append((server, client))
        down = fill(lab, pairs)
        up = fill(lab, [(client, server) for server, client in pairs]) if kind == "tunnels" else 0
    figure(f"{CONNECTIONS} stalled {kind} hold {down // MIB} MiB on the way down, {up // MIB} MiB up")
    assert CONNECTIONS * 2**15 < down <= POD_BYTES
    assert down + up <= POD_BYTES + Limits().buffered_bytes
