#!/usr/bin/python3
"""The commands of Kubernetes' agnhost that our own tests use. Debian and conda-forge lack the original."""

from __future__ import annotations

import argparse
import os
import signal
import socket
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Any, Final
from urllib.parse import parse_qsl, urlsplit

_SERVING: Final = b"\x08\x01"
"""grpc.health.v1.HealthCheckResponse with the status SERVING."""


class _Server(ThreadingTCPServer):
    """`HTTPServer` would wait for a DNS lookup before it listens."""

    address_family = socket.AF_INET6
    allow_reuse_address = True
    request_queue_size = socket.SOMAXCONN


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        bodies = dict.fromkeys(("/", "/healthz", "/make-serving"), "")
        bodies |= {"/hostname": socket.gethostname(), "/echo": dict(parse_qsl(url.query)).get("msg", "")}
        bodies["/clientip"] = "{}:{}".format(*self.client_address).removeprefix("::ffff:")
        if url.path not in bodies:
            self.send_error(HTTPStatus.NOT_IMPLEMENTED, "e2e/agnhost.py lacks this path")
            return
        body = bodies[url.path].encode()
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def _start_grpc_health(port: int) -> Any:
    import grpc  # type: ignore[import-untyped, unused-ignore]

    methods = {"Check": grpc.unary_unary_rpc_method_handler(lambda request, context: _SERVING)}
    health = grpc.method_handlers_generic_handler("grpc.health.v1.Health", methods)
    server = grpc.server(ThreadPoolExecutor(), [health])
    server.add_insecure_port(f"[::]:{port}")
    server.start()
    return server


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("command", choices=["pause", "netexec", "grpc-health-checking"])
    parser.add_argument("--http-port", type=int, default=8080)
    parser.add_argument("--port", type=int, default=5000, help="of gRPC")
    given = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))  # pid 1 has no default action
    while given.command == "pause":
        signal.pause()
    if given.command == "grpc-health-checking":
        _server = _start_grpc_health(given.port)  # it stops when it is garbage collected
    _Server(("::", given.http_port), _Handler).serve_forever()


if __name__ == "__main__":
    main()
