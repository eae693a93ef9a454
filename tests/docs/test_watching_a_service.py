"""The examples of docs/services/deploy.md do what the page says."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.docs.doc_blocks import block
from tests.docs.install_line import install

PAGE = "docs/services/deploy.md"


@pytest.mark.slow
def test_the_application_says_that_it_is_not_ready_in_its_test_and_locally(tmp_path: Path):
    env = install(tmp_path / ".venv", "docs/start/write-a-service.md", PAGE)

    def run(*arguments: str) -> str:
        command = ["python3", "-m", *arguments]
        done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=250)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    for name in ("shop.py", "test_shop.py"):
        (tmp_path / name).write_text(block(PAGE, name, "python"))
    assert "1 passed" in run("pytest", "-q")
    local = "serve", "shop.py:Shop", "--local", "--local-port=0", f"--service-state={tmp_path}/state"
    output = run("juneau.cli.main", *local, "--exec=curl -s 127.0.0.1:$JUNEAU_PORT/prices")
    assert "shop in VPC serve is not ready: the price list is missing" in output
