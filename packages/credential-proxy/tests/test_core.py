"""The core works by itself, without Pods, rules or juneau."""

import asyncio
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest

from juneau_credential_proxy import request_checks
from juneau_credential_proxy.certificate_authority import certificate_pem
from juneau_credential_proxy.client_connection import ClientConnection
from juneau_credential_proxy.forwarding import Route
from juneau_credential_proxy.http_connection import ConnectionFailed
from juneau_credential_proxy.masking import Mask
from juneau_credential_proxy.refusal import Refusal
from juneau_credential_proxy.upstream import Upstream
from rig import CHUNKED, HOST, KEY, SERVERS_CA, Client, chunk, request

PLACEHOLDER = b"sk-placeholder".ljust(len(KEY), b"0")
ROUTE = Route(
    Upstream(HOST, HOST, 443, certificate_pem(SERVERS_CA.certificate).decode()),
    [(b"X-Api-Key", KEY)],
    (Mask(KEY, PLACEHOLDER),),
)


async def handle(reader, writer):
    connection = ClientConnection(reader, writer)
    with suppress(ConnectionFailed), closing(connection), closing(writer):
        while True:
            try:
                await connection.forward(request_checks.check(await connection.read_head(), HOST), ROUTE)
            except Refusal as refusal:
                await connection.refuse(refusal.reason, b"{}", "application/json")
            if not await connection.finish_call():
                break


def test_a_handler_of_a_few_lines_forwards_masks_refuses_and_reuses(world):
    async def three_calls():
        async with await asyncio.start_server(handle, "127.0.0.1", 8080):
            client = Client()
            client.reader, client.writer = await asyncio.open_connection("127.0.0.1", 8080)
            with closing(client.writer):
                calls = request("/a%25;b", "X-Api-Key: mine"), request(method="TRACE"), request("/c")
                return [await client.call(each) for each in calls]

    world.server.answer = CHUNKED + chunk(KEY[:9]) + chunk(KEY[9:]) + chunk(b"")
    answers = world.run(three_calls(), on=world.net.host("laptop"))
    assert [(each.status, each.body) for each in answers] == [
        (200, PLACEHOLDER),
        (403, b"{}"),
        (200, PLACEHOLDER),
    ]
    assert world.server.heads[0].startswith(b"GET /a%25;b ")
    assert b"mine" not in world.server.heads[0]
    assert (world.server.connections, world.server.headers("X-Api-Key")) == (1, [KEY])


def test_a_replacement_of_another_length_is_an_error():
    with pytest.raises(ValueError, match="needs as many"):
        Mask(KEY, b"short")


def test_the_core_imports_neither_juneau_nor_the_rules():
    code = "import sys, juneau_credential_proxy.client_connection; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], cwd=Path(__file__).parents[1], text=True)
    assert not {"juneau", "pydantic", "juneau_credential_proxy.path_rules"} & set(modules.split())
