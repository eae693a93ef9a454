"""Third-party servers run in two VPCs as their own documentation starts them."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.labcli import TWO_VPCS, LabCli, pod

pytestmark = pytest.mark.root

SERVERS = ("Modbus", "Mqtt", "Hypercorn", "Grpc", "Ssh", "Uvicorn", "Aiohttp", "Smtp")
both = pytest.mark.parametrize("where", ["blue", "green"])


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LabCli]:
    lab = LabCli(tmp_path_factory.mktemp("unchanged"))
    file = Path(__file__).with_name("third_party_servers.py")
    pods = pod("blue", "blue", "10.80.0.20") + pod("green", "green", "10.80.0.20")
    status = lab.up(TWO_VPCS + pods, *(part for name in SERVERS for part in ("--service", f"{file}:{name}")))
    rows = [row for row in status["services"] if row["service"] != "dns"]
    assert len(rows) == 2 * len(SERVERS), rows
    assert not [row for row in rows if row["error"]]
    yield lab
    lab.run("lab", "down")
    assert lab.leftovers() == []


def python(shared: LabCli, where: str, body: str) -> str:
    lines = "".join(f"    {line}\n" for line in body.strip().splitlines())
    script = f"import asyncio\nasync def main():\n{lines}\nasyncio.run(asyncio.wait_for(main(), 150))"
    done = shared.in_pod(where, sys.executable, "-c", script)
    assert done.returncode == 0, f"{done.stdout}{done.stderr}{shared.log()}"
    return str(done.stdout)


def test_pymodbus_has_registers_of_its_own_in_each_vpc(shared: LabCli):
    client = """
from pymodbus.client import AsyncModbusTcpClient
async with AsyncModbusTcpClient("10.80.0.10", port=5020, timeout=60) as client:
    before = (await client.read_holding_registers(3)).registers
    await client.write_register(3, 99)
    print(before, (await client.read_holding_registers(3)).registers)
"""
    assert [python(shared, where, client) for where in ("blue", "green")] == ["[17] [99]\n"] * 2


def test_amqtt_keeps_the_messages_of_a_vpc_inside_it(shared: LabCli):
    publish = """
from amqtt.client import MQTTClient
client = MQTTClient()
await client.connect("mqtt://10.80.0.11/")
await client.publish("news", b"for blue", qos=1, retain=True)
await client.disconnect()
"""
    receive = """
from amqtt.client import MQTTClient
client = MQTTClient()
await client.connect("mqtt://10.80.0.11/")
await client.subscribe([("news", 1)])
try:
    print((await client.deliver_message(timeout_duration=%d)).data)
except asyncio.TimeoutError:
    print("nothing")
await client.disconnect()
"""
    python(shared, "blue", publish)
    assert "for blue" in python(shared, "blue", receive % 60)
    assert python(shared, "green", receive % 1) == "nothing\n"


@both
def test_hypercorn(shared: LabCli, where: str):
    done = shared.in_pod(where, "curl", "-sS", "--max-time", "60", "http://10.80.0.12:8000/")
    assert done.stdout == "hello 10.80.0.20\n", done.stderr


@pytest.mark.slow
def test_clients_that_half_close_reset_or_read_slowly_are_treated_as_on_the_kernel(shared: LabCli):
    servers, clients = (
        str(Path(__file__).with_name(f"third_party_{each}.py")) for each in ("servers", "clients")
    )
    done = shared.in_pod("blue", sys.executable, servers, sys.executable, clients)
    assert done.returncode == 0, f"{done.stderr}{shared.log()}"
    kernel, ours = map(json.loads, done.stdout.splitlines())
    assert ours == kernel
    for name in ("uvicorn", "aiosmtpd"):  # pymodbus, also on the kernel, answers only if the FIN comes later
        assert ours[name]["replies to a first request with FIN"] == 50


@both
def test_grpclib(shared: LabCli, where: str):
    client = """
from google.protobuf.wrappers_pb2 import StringValue
from grpclib.client import Channel, UnaryUnaryMethod
channel = Channel("10.80.0.13", 50051)
call = UnaryUnaryMethod(channel, "/Greeter/Hello", StringValue, StringValue)
print((await call(StringValue(value="pod"))).value)
channel.close()
"""
    assert python(shared, where, client) == "hello pod\n"


@both
def test_asyncssh(shared: LabCli, where: str):
    client = """
import asyncssh
async with asyncssh.connect("10.80.0.14", 8022, known_hosts=None, username="x") as connection:
    print((await connection.run()).stdout, end="")
"""
    assert python(shared, where, client) == f"welcome to {where}\n"
