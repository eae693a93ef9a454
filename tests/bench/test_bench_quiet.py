"""The measurements of a quiet web service and of an idle node."""

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import pytest

from bench import idle_node
from bench.model import BenchError, Peer
from bench.workloads import paced_http


class CountingHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.server.requests += 1
        self.send_response_only(self.server.status)
        self.send_header("Content-Length", "0")
        self.end_headers()


@pytest.fixture
def server():
    """A web server that accepts one connection."""
    with HTTPServer(("127.0.0.1", 0), CountingHandler) as server:
        server.requests = 0
        server.status = 200
        server.timeout = 60
        server.peer = Peer(
            name="p", address="127.0.0.1", ports={"asgi": server.server_port}, pids=lambda: [7]
        )
        thread = threading.Thread(target=server.handle_request)
        thread.start()
        yield server
        thread.join()


def test_the_cost_of_a_paced_request_leaves_out_the_warm_up(server, monkeypatch):
    monkeypatch.setattr(paced_http, "cpu_s_of", lambda pid: server.requests * 100e-6)
    assert paced_http.measure("asgi", server.peer, 0.06) == pytest.approx(100)


def test_a_paced_request_that_fails_is_an_error(server):
    server.status = 503
    with pytest.raises(BenchError, match="status 503"):
        paced_http.measure("asgi", server.peer, 0.06)


def test_two_idle_nodes_are_measured_in_the_same_seconds(monkeypatch):
    # Each process uses as many millicores and MiB as its pid says.
    slept = []
    monkeypatch.setattr(idle_node, "time", SimpleNamespace(sleep=slept.append))
    monkeypatch.setattr(idle_node, "cpu_s_of", lambda pid: 5 + pid * sum(slept) / 1000)
    monkeypatch.setattr(idle_node, "pss_kib_of", lambda pid: pid * 1024)

    ours, before = idle_node.measure([[10, 20, 30], [35, 40, 45]], rounds=2, seconds=30)

    assert slept == [30, 30]
    assert "| CPU, millicores: the node | 60 | 120 | 0.50 (0.50–0.50) |" in idle_node.table("", ours, before)
    assert "| memory, MiB: worker | 30 |" in idle_node.table("", ours)
