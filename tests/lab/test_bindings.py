"""A lab inside the test process: remove a binding of a worker."""

from __future__ import annotations

import asyncio
import secrets
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from juneau.control import manifest_reader
from juneau.control.apply import apply
from juneau.lab.lab import Lab
from juneau.lab.settings import lab_settings
from juneau.lab.state import find_pod
from juneau.node.networking import exec_in_pod
from juneau.services.packages import packages
from juneau.services.references import ServiceReference
from tests.lab.labcli import TWO_VPCS, pod

pytestmark = pytest.mark.root

HANDLERS = Path(__file__).with_name("handlers.py")
PODS = pod("blue", "blue", "10.80.0.10") + pod("green", "green", "10.80.0.10")
SUBNET_WITHOUT_BLUE = """
apiVersion: juneau.loutres.me/v1alpha1
kind: Subnet
metadata: {name: blue}
spec: {vpc: blue, cidr: 10.80.0.0/24, virtualServices: {blue: {enabled: false}}}
"""


@pytest.fixture
async def lab(tmp_path: Path) -> AsyncIterator[Lab]:
    found = manifest_reader.parse(TWO_VPCS + PODS)
    settings = lab_settings(f"t{secrets.token_hex(4)}", {"JUNEAU_STATE_DIR": str(tmp_path)})
    references = [ServiceReference(f"{HANDLERS}:{name}") for name in ("Handlers", "Blue", "Green")]
    lab = Lab(settings, found, packages=packages(references, installed=False))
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
    [without_blue] = manifest_reader.parse(SUBNET_WITHOUT_BLUE)
    await apply(lab.cluster.store, without_blue.resource)
    await lab.settled()
    refused = 7
    assert (await ask(lab, "blue", 9000))[0] == refused
    assert await ask(lab, "green", 9000) == (0, "I am green\n")
    assert (await ask(lab, "blue", 8001))[0] == 0, "the VIP stays, because another service uses it"
