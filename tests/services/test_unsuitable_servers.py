"""Servers that cannot run as they are get an error with a remedy."""

import asyncio
import socketserver

import pytest

from juneau.worker.load import LoadError, service_of
from juneau.worker.servers.open_servers import OpenServers
from juneau.worker.servers.process import prepare


@pytest.mark.parametrize("kind", [socketserver.ThreadingTCPServer, socketserver.UDPServer])
async def test_a_blocking_server_gets_a_warning_and_does_not_spin(kind):
    problem = f"{kind.__name__} uses blocking sockets"
    with prepare(None), OpenServers(None).entered(), pytest.warns(RuntimeWarning, match=problem):
        server = kind(("127.0.0.1", 7000), None)
    with server, pytest.raises(RuntimeError, match=problem):
        server.socket.accept()


@pytest.mark.parametrize("ports", [(), (80,)])
def test_a_protocol_class_needs_a_function(ports):
    with pytest.raises(LoadError, match=r"create_server\(Protocol"):
        service_of(asyncio.Protocol, "srv.py:P", tcp_ports=ports)
