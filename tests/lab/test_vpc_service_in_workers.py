"""A `VpcService` in a lab: its objects in several workers, and its link-local address."""

import pytest

from tests.lab.labcli import TWO_VPCS, pod

pytestmark = [pytest.mark.root, pytest.mark.slow]

SERVICE = """
import asyncio, secrets
from juneau.services import VpcService

WORKER = secrets.token_hex(4)

class Where(VpcService):
    offset = 5
    pod_env = {"WHERE": "{link_local}:7000"}

    async def start(self):
        print("object of", self.vpc.name)
        await asyncio.start_server(self.answer, port=7000)

    async def answer(self, reader, writer):
        writer.write(f"{self.vpc.name} {WORKER}\\n".encode())
        writer.close()
"""
CLIENT = """
import os, socket
host, port = os.environ["WHERE"].split(":")
with socket.create_connection((host, port), 60) as sock, sock.makefile() as answer:
    print(host, answer.readline())
"""


def test_each_vpc_has_one_object_in_one_of_the_workers(lab):
    (code := lab.folder / "code").mkdir()
    (code / "where.py").write_text(SERVICE)
    pods = "".join(pod(name, name, command=["sleep", "infinity"]) for name in ("blue", "green"))
    options = "--service-workers=where=2", "--service-address=where=169.254.200.2"
    lab.up(TWO_VPCS + pods, f"--service={code}/where.py:Where", *options)
    blue, green = (
        lab.ok("lab", "exec", name, "--", "python3", "-c", CLIENT).split() for name in ("blue", "green")
    )
    assert (blue[:2], green[:2]) == (["169.254.200.2", "blue"], ["169.254.200.2", "green"])
    assert blue[2] != green[2]
    log = lab.ok("lab", "logs")
    assert (log.count("object of blue"), log.count("object of green")) == (1, 1)
