"""examples/notes with a real Redis: in the test kit, with `serve --local`, and in a lab.

tests/e2e/test_service_database.py runs the same file on a cluster.
"""

import asyncio
import os
import shutil
import socket
import subprocess
import sys
from contextlib import closing, contextmanager
from datetime import UTC, datetime

import pytest
import redis

from juneau.services import load_service
from juneau.testing.services import ServiceNetwork
from tests.docs.doc_blocks import ROOT
from tests.lab.isolated_host import isolated_host
from tests.lab.labcli import TWO_VPCS, pod
from tests.timing.waiting import wait_until

EXAMPLE = ROOT / "examples" / "notes"
SERVICE = f"{EXAMPLE}/notes.py:Notes"
NAME = "redis.data.svc.cluster.local"

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _has_redis(require):
    require("" if shutil.which("redis-server") else "no redis-server")


@contextmanager
def redis_at(address, port, directory):
    def is_listening():
        with socket.socket() as sock:
            return sock.connect_ex((address, port)) == 0

    command = ["redis-server", "--bind", address, "--port", str(port), "--save", "", "--protected-mode", "no"]
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL) as server:
        try:
            wait_until(is_listening)
            yield
        finally:
            server.terminate()


def own_loopback_address():
    """The example uses the default port, so each process of the tests takes another address."""
    return socket.inet_ntoa((127 << 24 | 1 << 23 | os.getpid()).to_bytes(4))


async def send(*lines):
    reader, writer = await asyncio.open_connection("notes", 7000)
    with closing(writer):
        writer.write("".join(f"{line}\n" for line in (*lines, "")).encode())
        return (await reader.read()).decode().splitlines()


def test_it_has_under_60_lines():
    assert len((EXAMPLE / "notes.py").read_text().splitlines()) < 60


def test_in_the_test_kit(tmp_path):
    address = own_loopback_address()
    with (
        redis_at(address, 6379, tmp_path),
        ServiceNetwork(load_service(SERVICE), date=datetime.now(UTC)) as net,
    ):
        cache = net.real_server(NAME, (address, 6379))
        blue, green = net.pod("blue"), net.pod("green")
        assert net.run(send("set a of blue", "get a"), on=blue) == ["ok", "of blue"]
        assert net.run(send("get a", "set a of green"), on=green) == ["", "ok"]
        assert net.run(send("get a"), on=net.pod("blue", node="two")) == ["of blue"]
        net.vpc("blue", vpc_id=net.delete_vpc("blue").vpc_id)
        assert net.run(send("get a"), on=net.pod("blue")) == [""]
        net.partition(cache, net.node)
        assert net.run(send("get a"), on=green) == ["error: try again later"]
        assert "TimeoutError" in net.not_ready(green)["notes"]


def test_pods_that_write_at_once_on_two_nodes_keep_the_limit(tmp_path):
    async def write_at_once(pods):
        writes = [pod.run(send("get a", f"set key{number} 1")) for number, pod in enumerate(pods)]
        return [answers[1] for answers in await asyncio.gather(*writes)]

    address = own_loopback_address()
    with (
        redis_at(address, 6379, tmp_path),
        redis.Redis(address) as database,
        ServiceNetwork(load_service(SERVICE), date=datetime.now(UTC)) as net,
    ):
        net.real_server(NAME, (address, 6379))
        notes = f"notes:{net.vpc('blue', original_uid='restored').storage_key}"
        database.hset(notes, mapping=dict.fromkeys(range(999), "old"))  # one key is left
        pods = [net.pod("blue", node=node) for node in ("node", "two") * 3]

        assert sorted(net.run(write_at_once(pods))) == ["error: too many keys"] * 5 + ["ok"]
        assert database.hlen(notes) == 1000
        assert net.run(send("set 7 new", "get 7"), on=pods[0]) == ["ok", "new"]


def test_with_local(tmp_path):
    address = own_loopback_address()
    command = [sys.executable, "-P", "-m", "juneau.cli.main", "serve", SERVICE, "--local", "--local-port=0"]
    command += [f"--add-host={NAME}={address}", f"--service-state={tmp_path}/state"]
    command += [r"--exec=printf 'set a 1\nget a\n\n' | curl -s telnet://$NOTES"]
    with redis_at(address, 6379, tmp_path):
        done = subprocess.run(command, capture_output=True, text=True, timeout=200)
    assert done.stdout.split() == ["ok", "1"], done.stderr
    assert "cannot reach" not in done.stderr


@pytest.mark.root
def test_in_a_lab_where_redis_is_a_service(tmp_path):
    sleep = ["sleep", "infinity"]
    pods = pod("blue", "blue", command=sleep) + pod("green", "green", command=sleep)
    with isolated_host(tmp_path) as lab:
        lab.up(f"{TWO_VPCS}{pods}---\n{(EXAMPLE / 'redis.yaml').read_text()}", "--service", SERVICE)

        def in_pod(name, lines):
            script = f"printf '{lines}\\n\\n' | curl -s telnet://$NOTES"
            return lab.ok("lab", "exec", name, "--", "sh", "-c", script).splitlines()

        assert in_pod("blue", r"set a of blue\nget a") == ["ok", "of blue"]
        assert in_pod("green", r"get a\nset a of green\nget a") == ["", "ok", "of green"]
        assert in_pod("blue", "get a") == ["of blue"]
