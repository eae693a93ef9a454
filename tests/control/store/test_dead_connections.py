"""A client detects dead connections to the API server, and reports the age of its informer cache."""

from __future__ import annotations

import asyncio
import json
import logging
import socket
import subprocess
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import uvloop
from aiohttp import web

from juneau.control.api.resources import Vpc
from juneau.control.store import dead_connections
from juneau.control.store.client import ApiStore
from juneau.control.store.cluster_connection import ClusterConnection
from juneau.control.store.informer import Informer
from juneau.linux import namespaces
from juneau.node.networking.netns import in_new_thread
from tests.harness.measurements import effort, measure_seconds
from tests.timing.steady_loops import SteadyAsyncio
from tests.timing.waiting import until

WAIT_TIMEOUT_S = 80
"""Less than the 90 s after which a silent watch ends anyway."""
LOOPS = pytest.mark.parametrize(
    "new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
)


class Server:
    """Has no Vpcs. A watch gets no events, except that each but the first reports Vpc `late`."""

    def __init__(self) -> None:
        self.watches: list[int] = []
        """The client's port of each."""
        self.connections: set[int] = set()
        self.hanging: set[int] = set()
        self.beats = 0
        self.refuses = False
        self.reports = True

    async def answer(self, request: web.Request) -> web.StreamResponse:
        port = request.transport.get_extra_info("peername")[1]
        self.connections.add(port)
        if port in self.hanging:
            await asyncio.Future()
        if request.path == "/livez":
            self.beats += 1
            return web.Response(status=403)
        if self.refuses:
            return web.Response(status=503)
        if "watch" not in request.query:
            return web.json_response({"metadata": {"resourceVersion": "1"}, "items": []})
        response = web.StreamResponse()
        await response.prepare(request)
        if self.watches and self.reports:
            event = {"type": "ADDED", "object": {"metadata": {"name": "late", "resourceVersion": "2"}}}
            await response.write(json.dumps(event).encode() + b"\n")
        self.watches.append(port)
        self.last_watch = request.transport
        return await asyncio.Future()


@asynccontextmanager
async def watching(folder: Path) -> AsyncIterator[tuple[Server, Informer]]:
    server, app = Server(), web.Application()
    app.router.add_get("/{path:.*}", server.answer)
    runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=0.01)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    kubeconfig = {
        "clusters": [{"name": "c", "cluster": {"server": f"http://127.0.0.1:{runner.addresses[0][1]}"}}],
        "users": [{"name": "u", "user": {"token": "one"}}],
        "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}],
        "current-context": "x",
    }
    (folder / "config").write_text(json.dumps(kubeconfig))
    async with ApiStore(ClusterConnection(folder / "config")) as store:
        informer = Informer(store, [Vpc], lambda old, new: None)
        running = asyncio.create_task(informer.run())
        try:
            async with asyncio.timeout(WAIT_TIMEOUT_S):
                await until(lambda: bool(server.watches and server.beats))
                yield server, informer
        finally:
            running.cancel()
            await asyncio.wait([running])
    await runner.cleanup()


def run(new_loop: Callable, main: Callable) -> None:
    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(main())


@pytest.mark.root
@pytest.mark.measures
@LOOPS
def test_a_watch_whose_packets_are_lost_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, new_loop: Callable
):
    """Only this connection is dead: the heartbeat goes on."""
    options = dead_connections._TCP_OPTIONS | effort(
        test={"TCP_KEEPIDLE": 1, "TCP_USER_TIMEOUT": 2_000}, bench={}
    )
    monkeypatch.setattr(dead_connections, "_TCP_OPTIONS", options)

    def lose(port: int) -> None:
        chain = (
            f"chain c {{ type filter hook input priority 0; tcp sport {port} drop; tcp dport {port} drop; }}"
        )
        subprocess.run(["nft", f"table ip lossy {{ {chain}; }}"], check=True)

    async def main() -> None:
        async with watching(tmp_path) as (server, informer):
            lose(server.watches[0])
            with measure_seconds("api.dead_connection"):
                await until(lambda: informer.objects.get(Vpc, "late") is not None)

    def in_a_network_of_its_own() -> None:
        namespaces.unshare(namespaces.CLONE_NEWNET)
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        run(new_loop, main)

    in_new_thread(in_a_network_of_its_own)


@pytest.mark.measures
@LOOPS
def test_connections_to_a_hung_server_are_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, new_loop: Callable
):
    """As behind a load balancer that has lost its server. New connections work."""
    monkeypatch.setattr(
        dead_connections,
        "_HEARTBEAT_INTERVAL_S",
        effort(test=0.05, bench=dead_connections._HEARTBEAT_INTERVAL_S),
    )

    async def main() -> None:
        async with watching(tmp_path) as (server, informer):
            await until(lambda: server.beats > 1)
            assert len(server.watches) == 1, "a refused heartbeat is a sign of life"
            monkeypatch.setattr(
                dead_connections,
                "_HEARTBEAT_TIMEOUT_S",
                effort(test=0.5, bench=dead_connections._HEARTBEAT_TIMEOUT_S),
            )
            beats = server.beats
            await until(lambda: server.beats > beats + 1)
            server.hanging = set(server.connections)
            with measure_seconds("api.dead_connection"):
                await until(lambda: informer.objects.get(Vpc, "late") is not None)

    run(new_loop, main)
    assert f"has not answered for {dead_connections._HEARTBEAT_TIMEOUT_S:g} s: connect again" in caplog.text


def test_the_limits_add_up_to_less_than_20_seconds():
    with dead_connections.MonitoredSockets().make((socket.AF_INET, socket.SOCK_STREAM, 0)) as made:
        idle, interval, count, limit_ms = (
            made.getsockopt(socket.IPPROTO_TCP, getattr(socket, f"TCP_{name}"))
            for name in ("KEEPIDLE", "KEEPINTVL", "KEEPCNT", "USER_TIMEOUT")
        )
    assert idle + interval * count + limit_ms / 1000 < 20
    assert dead_connections._HEARTBEAT_INTERVAL_S + dead_connections._HEARTBEAT_TIMEOUT_S < 20


def test_the_view_ages_until_a_watch_is_open_again(tmp_path: Path, caplog: pytest.LogCaptureFixture):
    """Also if that watch has nothing to report."""
    caplog.set_level(logging.INFO, "juneau")

    async def main() -> None:
        async with watching(tmp_path) as (server, informer):
            assert informer.age_s == 0
            server.refuses, server.reports = True, False
            server.last_watch.abort()
            await until(lambda: informer.age_s > 0.6)
            server.refuses = False
            await until(lambda: informer.age_s == 0)
            assert len(server.watches) == 2

    run(SteadyAsyncio, main)
    lines = [line for line in caplog.messages if line.startswith("changes in the cluster")]
    assert lines[0] == "changes in the cluster do not arrive: the view of it is at least 0 s old"
    assert lines[-1].startswith("changes in the cluster arrive again: the view of it was at least ")
    assert int(lines[-1].split()[-3]) >= 1
