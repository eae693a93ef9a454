"""The commands of docs/stack/tunnels.md, in a network namespace."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.doc_blocks import ROOT, block


@pytest.mark.root
@pytest.mark.slow
def test_the_kernel_reaches_the_example():
    script = "trap 'kill $!' EXIT\n" + block("docs/stack/tunnels.md", "tun", "sh")
    env = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    done = subprocess.run(
        ["unshare", "--net", "sh", "-ec", script],
        cwd=ROOT, env=env, input="", capture_output=True, text=True, timeout=200,
    )  # fmt: skip
    assert done.stdout == "you called 192.0.2.77\n", done.stderr
