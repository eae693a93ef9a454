"""The first example of the guide to handlers, between psql and a real PostgreSQL."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from bench.peers.postgres import find_programs
from tests.docs.doc_blocks import ROOT, block
from tests.lab.isolated_host import isolated_host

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
