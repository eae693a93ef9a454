"""The keyword `app` with TLS and WebSockets, on the event loops of a real worker and of `--local`."""

import sys

import pytest

from tests.lab.labcli import LabCli

pytestmark = pytest.mark.slow

SERVICE = """
import pathlib, ssl
from aiohttp import web
from juneau.services import Listener, Protocol, VpcService

def text_of(state):
    return f"{state['pod'].name} of {state['service'].vpc.name}"

async def asgi(scope, receive, send):
    if scope["type"] == "websocket":
        await receive()
        await send({"type": "websocket.accept"})
        await send({"type": "websocket.send", "text": text_of(scope["state"])})
        await receive()

def wsgi(environ, start_response):
    start_response("200 OK", [])
    return [text_of(environ["asgi.scope"]["state"]).encode()]

async def socket(request):
    response = web.WebSocketResponse()
    await response.prepare(request)
    await response.send_str(text_of(request))
    await response.receive()
    return response

aiohttp = web.Application()
aiohttp.router.add_get("/", socket)

class Shop(VpcService, app=%s):
    offset = 3

    def listeners(self):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(pathlib.Path(__file__).with_name("both.pem"))
        return (Listener(Protocol.TCP, 443, ssl=context),)
"""
CLIENT = """
import asyncio, sys, aiohttp

async def main(interface, address):
    async with aiohttp.ClientSession() as session:
        if interface == "wsgi":
            async with session.get(f"https://{address}/", ssl=False) as response:
                print(await response.text())
        else:
            async with session.ws_connect(f"wss://{address}/", ssl=False) as socket:
                print(await socket.receive_str())

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.parametrize("place", ["local", pytest.param("lab", marks=pytest.mark.root)])
@pytest.mark.parametrize("interface", ["asgi", "wsgi", "aiohttp"])
def test_a_client_gets_its_pod_and_vpc(interface, place, server_cert, tmp_path):
    lab = LabCli(tmp_path)
    lab.write(server_cert.read_text(), "both.pem")
    service = lab.write(SERVICE % interface, "shop.py")
    client = f"{sys.executable} {lab.write(CLIENT, 'client.py')} {interface}"

    if place == "local":
        options = ["--local", "--local-port=0", f"--exec={client} 127.0.0.1:$JUNEAU_PORT"]
    else:
        options = [f"--name={lab.settings.name}", f"--exec={client} 10.80.0.3"]
    done = lab.run("serve", f"{service}:Shop", f"--service-state={tmp_path}/files", *options)

    assert (done.returncode, done.stdout) == (0, "pod of serve\n"), done.stderr
    assert "Traceback" not in done.stderr
