"""Each command that loads a file ends with advice if the file starts its server at import."""

import subprocess
import sys

import pytest

from tests.lab.isolated_host import isolated_host
from tests.lab.real_worker import real_worker

pytestmark = pytest.mark.slow

JUNEAU = [sys.executable, "-P", "-m", "juneau.cli.main"]
FLASK = "import flask\napp = flask.Flask('script')\napp.run(port=0)\n"
ADVICE = '(put it under `if __name__ == "__main__":`)'
LOCAL = ["serve", "script.py:app", "--local", "--local-port", "0"]
SERVES_IN_WORKER = """
import os, socketserver
from juneau.services import VpcService
class Script(VpcService):
    tcp_ports = (80,)
    async def handle_tcp(self, reader, writer): pass
if os.getuid():  # the lab itself imports the file as root
    socketserver.UDPServer(("127.0.0.1", 5300), None).serve_forever()  # the sandbox refuses TCP's listen
"""


def check_refusal(done):
    assert "line 3 of script.py runs a server on port " in done.stderr
    assert ADVICE in done.stderr
    assert done.returncode


@pytest.mark.parametrize(
    "command",
    [
        [*JUNEAU, *LOCAL, "--exec", "true"],
        [*JUNEAU, "fuzz", "script.py:app", "--send", "hello"],
        [sys.executable, "-c", "from juneau.testing.services import *; ServiceNetwork('script.py:app')"],
    ],
    ids=["serve --local", "fuzz", "test kit"],
)
def test_a_command_without_root(tmp_path, command):
    (tmp_path / "script.py").write_text(FLASK)
    check_refusal(subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100))


@pytest.mark.root
def test_serve_in_a_lab(tmp_path):
    (tmp_path / "script.py").write_text(FLASK)
    with isolated_host(tmp_path) as lab:
        check_refusal(lab.run_cold("serve", f"{tmp_path}/script.py:app", "--exec", "true"))


@pytest.mark.root
def test_a_worker(tmp_path):
    (tmp_path / "script.py").write_text(SERVES_IN_WORKER)
    with real_worker(tmp_path, f"--service={tmp_path}/script.py:Script") as worker:
        assert "line 8 of script.py runs a server on port 5300" in worker.lab.log()


def test_a_worker_that_is_stuck_in_its_import_ends_with_a_killed_command(tmp_path):
    (tmp_path / "script.py").write_text("import time; print('importing'); time.sleep(90)")
    with subprocess.Popen([*JUNEAU, *LOCAL], cwd=tmp_path, stdout=subprocess.PIPE, text=True) as command:
        assert command.stdout.readline() == "importing\n"
        command.kill()
        assert command.communicate(timeout=60)[0] == ""  # the worker has the pipe too
