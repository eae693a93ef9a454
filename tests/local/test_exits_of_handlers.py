"""`sys.exit` in a web application's handler ends that request, and not the process that VPCs share."""

import shlex
import subprocess
import sys

import pytest

SERVICES = """
import asyncio, sys
from aiohttp import web
from juneau.services import VpcService

async def act(path):
    if path == "/later":
        await asyncio.sleep(0.001)
    if path != "/":
        sys.exit(3)

async def handle(request):
    await act(request.path)
    return web.Response()

def create_app():
    app = web.Application()
    app.router.add_get("/{path:.*}", handle)
    return app

async def asgi(scope, receive, send):
    assert scope["type"] == "http"
    await act(scope["path"])
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body"})

class Aiohttp(VpcService, app=create_app):
    tcp_ports = (80,)

class Asgi(VpcService, app=asgi):
    tcp_ports = (80,)
"""
CLIENT = """
import http.client, os

def status(connection, path):
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        response.read()
        return response.status
    except ConnectionError:
        return "closed"

def connect():
    return http.client.HTTPConnection("127.0.0.1", int(os.environ["JUNEAU_PORT"]), timeout=60)

other = connect()
print(status(other, "/"), status(connect(), "/now"), status(connect(), "/later"), status(other, "/"))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("service", "statuses"), [("Aiohttp", "200 closed closed 200"), ("Asgi", "200 500 500 200")]
)
def test_other_connections_go_on(tmp_path, service, statuses):
    """From Python 3.12 on, aiohttp creates its tasks without the loop's factory."""
    (tmp_path / "app.py").write_text(SERVICES)
    client = shlex.join([sys.executable, "-c", CLIENT])
    command = [sys.executable, "-m", "juneau", "serve", f"app.py:{service}", "--local", "--exec", client]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False)
    assert done.stdout.strip() == statuses, done.stderr
    assert "SystemExit" in done.stderr
