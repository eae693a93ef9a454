"""The examples of docs/service-or-daemonset.md: one file runs as a service and in a Pod."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from doc_blocks import ROOT, block
from labcli import TIMEOUT_S

PAGE = "docs/service-or-daemonset.md"
EXAMPLE = ROOT / "examples/whoami"
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}"


@pytest.mark.parametrize(("name", "language"), [("whoami.py", "python"), ("whoami.yaml", "yaml")])
def test_the_page_shows_the_example(name, language):
    assert block(PAGE, f"examples/whoami/{name}", language) == (EXAMPLE / name).read_text()


@pytest.mark.slow
def test_it_runs_as_a_local_service(tmp_path):
    command = f"{block(PAGE, 'serve', 'sh').strip()} --local-port 0"
    variables = os.environ | {"PATH": PATH, "XDG_STATE_HOME": str(tmp_path)}
    done = subprocess.run(
        command, shell=True, cwd=EXAMPLE, env=variables, capture_output=True, text=True, timeout=TIMEOUT_S
    )
    assert done.stdout == '"default/pod"', done.stderr
