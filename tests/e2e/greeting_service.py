"""The package of services that the fixture `juneau` deploys: a greeting and a website."""

from __future__ import annotations

from typing import Final

from tests.docs.doc_blocks import ROOT
from tests.stand_ins.installed_package import distribution

PORT: Final = 7000
SAMPLE_PORT: Final = 7001
"""Of two servers from tests/servers, one for TCP and one for UDP."""
COUNT_PORT: Final = 7002
_MODULE: Final = f"""
import asyncio, os

os.environ["SERVER_PORT"] = "{SAMPLE_PORT}"

from juneau.services import VirtualService, load_service

class Greeting(VirtualService, connects_to_pods=True):  # for TFTP
    tcp_ports = ({PORT},)

    async def handle_tcp(self, reader, writer):
        client, vpc = map(writer.get_extra_info, ("peername", "vpc"))
        writer.write(f"hello {{client[0]}} of {{vpc}}".encode())
        await writer.drain()

    async def serve(self, vpc):
        sample = [load_service(f"plain_servers:{{name}}") for name in ("run_app", "tftp")]
        await asyncio.start_server(self.count, port={COUNT_PORT})
        await asyncio.gather(*(each.serve(vpc) for each in sample))

    async def count(self, reader, writer):
        import sqlite3

        db = sqlite3.connect(self.state_dir / "visits.db", isolation_level=None)
        db.execute("create table if not exists visits (n)")
        writer.write(b"%d" % db.execute("insert into visits values (1)").lastrowid)
        writer.close()
        db.close()
"""
_WEB_MODULE: Final = """
import juneau
from juneau.services import ServiceSettings, VpcService

startups = []

async def app(scope, receive, send):
    if scope["type"] == "lifespan":
        startups.append(await receive())
        await send({"type": "lifespan.startup.complete"})
        await receive()
        await send({"type": "lifespan.shutdown.complete"})
        return
    state = scope["state"]
    text = f"{state['pod'].name} {state['service'].vpc.name} {state['storage_key']} {len(startups)}"
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": text.encode()})

class Settings(ServiceSettings):
    enabled: bool = False

class Website(VpcService, app=app):
    settings_class = Settings

    async def start(self):
        pass
"""
FILES: Final = {
    "website.py": _WEB_MODULE,
    "greeting.py": _MODULE,
    "plain_servers.py": (ROOT / "tests/servers/plain_servers.py").read_text(),
    **distribution("greeting", "1.0", greeting="greeting:Greeting", website="website:Website"),
}
