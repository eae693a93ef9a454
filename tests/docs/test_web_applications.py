"""The examples of docs/services/web-applications.md do what the page says."""

import asyncio
import itertools
import subprocess
import sys
from urllib.request import urlopen

import pytest

from juneau.services import VpcService
from juneau.testing.services import ServiceNetwork
from tests.docs.doc_blocks import ROOT, block
from tests.docs.install_line import install

PAGE = "docs/services/web-applications.md"


def test_the_page_shows_the_template():
    assert (
        block(PAGE, "examples/tally-web/tally.py", "python")
        == (ROOT / "examples/tally-web/tally.py").read_text()
    )


@pytest.mark.slow
def test_the_new_package_passes_its_tests_and_answers_locally(tmp_path):
    env = install(tmp_path / ".venv", "docs/start/write-a-service.md", PAGE) | {"PYTEST_ADDOPTS": ""}
    script = block(PAGE, "new", "sh").replace("--local", "--local --local-port=0")
    done = subprocess.run(["bash", "-ec", script], cwd=tmp_path, env=env, capture_output=True, text=True)

    assert done.returncode == 0, done.stdout + done.stderr
    assert "4 passed" in done.stdout
    assert '"POST /counts/ann HTTP/1.1" 200 vpc=serve' in done.stderr
    assert "warning" not in done.stderr.lower()


def test_each_vpc_gets_its_own_instance_of_a_program():
    def create_app(storage_key):
        visits = itertools.count(1)

        def app(environ, start_response):
            start_response("200 OK", [])
            return [b"%d" % next(visits)]

        return app

    def visit():
        with urlopen("http://files:8000") as response:
            return int(response.read())

    names = {"VpcService": VpcService, "create_app": create_app}
    exec(block(PAGE, "instances.py", "python"), names)
    with ServiceNetwork(names["Files"]) as net:
        blue = net.pod("blue")
        assert [net.run(asyncio.to_thread(visit), on=pod) for pod in (blue, net.pod("green"), blue)] == [
            1,
            1,
            2,
        ]


@pytest.mark.slow
def test_the_test_of_the_mcp_server_passes():
    command = [sys.executable, "-B", "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    done = subprocess.run(command, cwd=ROOT / "examples/mcp-tools", capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
