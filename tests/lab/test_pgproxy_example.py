"""The first example of the guide to handlers, between psql and a real PostgreSQL."""

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from bench.peers.postgres import find_programs
from tests.docs.doc_blocks import ROOT, block
from tests.lab.isolated_host import isolated_host
from tests.lab.workers_lab import worker
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

FURTHER_COMMANDS = """
blue() { juneau lab exec blue/client -- "$@" 2>&1 || true; }
blue psql -U green green -Atc 'select current_user, current_database()'
blue psql -Atc "select repeat('x', 5000000)" | wc -c
blue timeout -s INT 5 psql -c 'select pg_sleep(100)' | grep -o 'due to user request'
echo wrong > "$secret/blue"
blue psql -c 'select 1' | grep -o 'FATAL.*'
juneau lab logs | grep -c Traceback || true
juneau lab down >&2
rm -r "$secret"
"""


def test_psql_of_two_vpcs_logs_in_without_a_password(tmp_path, require):
    require("" if find_programs() and shutil.which("psql") else "no PostgreSQL")
    script = block("docs/services/handlers.md", "pgproxy", "sh")
    script = script.replace(" --detach", " --detach >&2").replace("juneau lab down\n", FURTHER_COMMANDS)

    with isolated_host(tmp_path) as lab:
        environment = lab.env | {"PATH": f"{Path(sys.executable).parent}:{lab.env['PATH']}"}
        options = {"cwd": ROOT / "examples/pgproxy", "env": environment, "capture_output": True, "text": True}
        done = lab.inside(lambda: subprocess.run(["sh", "-ec", script], timeout=240, **options))

    assert done.stdout.splitlines() == [
        "blue",
        "green",
        "blue|blue",
        "5000001",
        "due to user request",
        "FATAL:  the proxy cannot log in",
        "0",
    ], done.stderr


OTHER = """
from juneau.services import VpcService

class Other(VpcService):
    offset = 9
    tcp_ports = (7000,)

    async def handle_tcp(self, reader, writer):
        writer.write(b"%d")
"""


@pytest.mark.timeout(900)  # the lab waits up to 30 s before it starts a killed daemon again
def test_pgbench_notices_neither_ten_crashes_of_the_daemon_nor_ten_reloads_of_another_package(
    tmp_path, require
):
    require("" if find_programs() else "no PostgreSQL")
    example = ROOT / "examples/pgproxy"
    with isolated_host(tmp_path) as lab:
        for name in "secret", "code":
            (lab.folder / name).mkdir()
        lab.write("blue-password", "secret/blue")
        services = (
            f"--service={example}/pgproxy.py:PgProxy",
            f"--service={lab.write(OTHER % 0, 'code/other.py')}:Other",
        )
        lab.up(
            (example / "lab.yaml").read_text(),
            *services,
            f"--service-secret=pgproxy={lab.folder}/secret",
            "--reload",
        )
        pgbench = str(find_programs() / "pgbench"), "--host=pgproxy.juneau"
        lab.ok_in_pod("blue/client", *pgbench, "--initialize")

        command = *pgbench, "--client=4", "--rate=50", "--time=800", "--progress=1"
        with lab.start_in_pod("blue/client", *command) as load:
            try:
                assert any("progress" in line for line in load.stderr)
                proxy = worker(lab, "pgproxy.py")["pid"]
                for number in range(1, 11):
                    os.kill(lab.status()["nodePid"], signal.SIGKILL)
                    wait_until(
                        lambda n=number: lab.log().count("pgproxy.py: attached to the node daemon") == n
                    )
                    wait_until(lambda: not any(row["error"] for row in lab.status()["services"]))
                for number in range(1, 11):
                    lab.write(OTHER % number, "code/other.py")
                    ask = "bash", "-c", "cat </dev/tcp/10.80.0.9/7000"
                    wait_until(lambda n=number, ask=ask: lab.ok_in_pod("blue/client", *ask) == str(n))
                assert worker(lab, "pgproxy.py")["pid"] == proxy
            finally:
                load.send_signal(signal.SIGALRM)  # with which --time ends
                report, progress = load.stdout.read(), load.stderr.read()

    assert (load.returncode, "abort" in progress) == (0, False), progress
    assert "number of failed transactions: 0 " in report
    assert int(re.search(r"actually processed: (\d+)", report)[1]) > 1000
    print(report, "seconds without a transaction:", progress.count(" 0.0 tps"))
