"""A lab inside the test process: remove a binding, and connect from the node to Pods."""

from __future__ import annotations

import asyncio
import secrets
import sys
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest

from juneau.control import manifest_reader
from juneau.lab.lab import Lab
from juneau.lab.settings import lab_settings
from juneau.lab.state import find_pod
from juneau.netstack.aio import AsyncStack
from juneau.node.networking import exec_in_pod
from juneau.services.framework import VirtualService
from juneau.worker.load import load_services
from tests.lab.labcli import TWO_VPCS, pod
from tests.timing.waiting import until

pytestmark = pytest.mark.root

HANDLERS = Path(__file__).with_name("handlers.py")
SEND_HOSTNAME = """
import socket
server = socket.create_server(("", 8000))
while True:
    client, _ = server.accept()
    client.recv(1)
    client.sendall(socket.gethostname().encode())
    client.close()
"""
COMMAND = [sys.executable, "-I", "-c", SEND_HOSTNAME]
PODS = pod("blue", "blue", "10.80.0.10", COMMAND) + pod("green", "green", "10.80.0.10", COMMAND)


@pytest.fixture
async def lab(tmp_path: Path) -> AsyncIterator[Lab]:
    found = manifest_reader.parse(TWO_VPCS + PODS)
    settings = lab_settings(f"t{secrets.token_hex(4)}", {"JUNEAU_STATE_DIR": str(tmp_path)})
    services: list[VirtualService] = load_services(
        [f"{HANDLERS}:{name}" for name in ("Handlers", "Blue", "Green")]
    )
    lab = Lab(settings, found, services)
    with lab.state.locked():
        try:
            await lab.up()
            yield lab
        finally:
            await lab.close()


async def ask(lab: Lab, where: str, port: int) -> tuple[int, str]:
    entry = find_pod(lab.settings, where).entry()
    url = f"http://10.80.0.3:{port}/"
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-I", "-S", exec_in_pod.__file__, *entry,
        "curl", "-sS", "--max-time", "60", url, stdout=pipe, stderr=pipe,
    )  # fmt: skip
    out, _ = await process.communicate()
    assert process.returncode is not None
    return process.returncode, out.decode()


async def test_removing_a_binding_in_one_vpc_keeps_that_in_the_other(lab: Lab):
    assert await ask(lab, "blue", 9000) == (0, "I am blue\n")
    assert await ask(lab, "green", 9000) == (0, "I am green\n")
    (blue,) = (b for b in lab.node.registry.bindings() if b.name == "blue")
    await blue.unregister()
    refused = 7
    assert (await ask(lab, "blue", 9000))[0] == refused
    assert await ask(lab, "green", 9000) == (0, "I am green\n")
    assert (await ask(lab, "blue", 8001))[0] == 0, "the VIP stays, because another service uses it"


async def test_the_node_connects_to_pods_of_both_vpcs(lab: Lab):
    """The stack connects from an address of the Pod's Subnet, as a readiness probe would."""
    for name in ("blue", "green"):
        stack = lab.node.stacks.get(lab.node.view.vpcs[name].vpc_id)
        reader, writer = await connect(stack, "10.80.0.10", 8000)
        writer.write(b"?")
        reply = await asyncio.wait_for(reader.read(), 60)
        assert reply.decode() == name
        assert writer.get_extra_info("sockname")[0] == "10.80.0.1"
        writer.close()
        with pytest.raises(ConnectionRefusedError):
            await asyncio.wait_for(stack.open_connection("10.80.0.10", 81), 60)


async def connect(
    stack: AsyncStack, host: str, port: int
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to a server in a Pod. Try again while it is refused: the server may still be starting."""

    async def attempt() -> tuple[asyncio.StreamReader, asyncio.StreamWriter] | None:
        with suppress(ConnectionRefusedError):
            return await asyncio.wait_for(stack.open_connection(host, port), 60)

    return await until(attempt)
