"""examples/cache between redis-py and a real Redis, while a reload and a new Secret replace its worker."""

import shutil
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.docs.doc_blocks import ROOT
from tests.lab.isolated_host import isolated_host
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

EXAMPLE = ROOT / "examples" / "cache"
TENANTS = "blue", "green"
CLIENT = """
import os, select, sys
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

# One retry is for a command that meets the end of its session. A repeated INCR would skip a number.
retry = {"retry": Retry(NoBackoff(), 1), "retry_on_error": [redis.ConnectionError]}
client = redis.from_url(os.environ["REDIS_URL"], socket_timeout=60, **retry)
key = sys.argv[1]
assert client.set(key, 0)
print("started", flush=True)

commands = 0
while not select.select([sys.stdin], [], [], 0.002)[0]:
    commands += 1
    assert client.incr(key) == commands
print(commands, int(client.get(key)))
"""


def test_each_command_counts_once_and_the_drains_cut_nothing(tmp_path, require):
    require("" if shutil.which("redis-server") else "no redis-server")
    with isolated_host(tmp_path) as lab, ExitStack() as running:
        for name in ("code", "secret"):
            (lab.folder / name).mkdir()
        code = (EXAMPLE / "cache.py").read_text()
        source = lab.write(code, "code/cache.py")
        for tenant in TENANTS:
            lab.write(f"{tenant}-password", f"secret/{tenant}")
        secret = f"--service-secret=cache={lab.folder}/secret", "--service-reload-on-secret=cache"
        lab.up((EXAMPLE / "lab.yaml").read_text(), f"--service={source}:Cache", "--reload", *secret)

        clients = []
        for tenant in TENANTS:
            command = "lab", "exec", f"{tenant}/client", "--", sys.executable, "-c", CLIENT, f"{tenant}:n"
            clients.append(running.enter_context(lab.start(*command, stdin=subprocess.PIPE)))
        for client in clients:
            assert client.stdout.readline() == "started\n", client.stderr.read()

        lab.write(f"{code}# a new version\n", "code/cache.py")
        wait_until(lambda: "the drain has cut 0 connections" in lab.log())
        lab.write("red-password", "secret/red")
        wait_until(lambda: lab.log().count("the drain has cut 0 connections") == 2)

        for client in clients:
            output, errors = client.communicate(timeout=120)
            assert client.returncode == 0, errors
            commands, counter = map(int, output.split())
            print(f"{commands} commands, and the counter is {counter}")
            assert counter == commands > 0
        assert "still run" not in lab.log()

        script = r"printf 'GET green:n\nRESET\nGET green:n\n' | redis-cli -u $REDIS_URL"
        replies = lab.ok("lab", "exec", "blue/client", "--", "sh", "-c", script)
        assert [line.split()[0] for line in replies.splitlines() if line] == ["NOPERM", "RESET", "NOAUTH"]
