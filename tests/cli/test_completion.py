"""Shell completion, invoked as bash does."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from juneau.lab.state import PodRecord, StateDir

PROGRAM = "import sys; sys.argv[0] = 'juneau'; from juneau.cli.main import main; main()"
ASK = """
eval "$(juneau --show-completion bash)"
COMP_WORDS=("$@") COMP_CWORD=$(($# - 1))
_juneau_completion juneau
echo "${COMPREPLY[@]}"
"""


@pytest.mark.parametrize(
    ("words", "found"),
    [
        (["juneau", "expl"], "explain"),
        (["juneau", "lab", "st"], "status"),
        (["juneau", "lab", "up", "--det"], "--detach"),
        (["juneau", "get", "vpc"], "vpcs vpcpeerings vpcendpoints"),
        (["juneau", "explain", "sub"], "subnets"),
        (["juneau", "describe", "pods", ""], "web shop/db"),
        (["juneau", "lab", "exec", "--name", "two", "w"], "web"),
        (["juneau", "lab", "up", "-f", ""], ""),  # bash then completes names of files
    ],
)
def test_bash(tmp_path: Path, words: list[str], found: str):
    program = tmp_path / "juneau"
    program.write_text(f'#!/bin/sh\nexec \'{sys.executable}\' -c "{PROGRAM}" "$@"\n')
    program.chmod(0o755)
    state = StateDir(tmp_path / "state/two")
    for namespace, name in (("default", "web"), ("shop", "db")):
        state.write_pod(PodRecord(namespace, name, *[""] * 8), "", ())
    own = {
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
        "JUNEAU_STATE_DIR": f"{tmp_path}/state",
        "JUNEAU_LAB": "two",
    }
    done = subprocess.run(
        ["bash", "-c", ASK, "bash", *words], env=os.environ | own, capture_output=True, text=True, check=False
    )
    assert (done.stdout, done.stderr) == (f"{found}\n", "")
