"""The guide to handlers quotes its two example packages, and their tests pass."""

import re
import subprocess
import sys

import pytest

from tests.doc_blocks import ROOT


@pytest.mark.slow
def test_their_tests_pass():
    command = [sys.executable, "-B", "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    command += [
        "-p",
        "juneau.testing.network.plugin",
        "--juneau-check-determinism",
        "cache",
        "collector",
    ]
    done = subprocess.run(command, cwd=ROOT / "examples", capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_guide_to_handlers_quotes_its_examples():
    files = [*ROOT.glob("examples/cache/*.py"), *ROOT.glob("examples/collector/*.py")]
    sources = "".join(file.read_text() for file in files)
    quoted = re.findall(r"(?ms)^```python\n(.*?)^```", (ROOT / "docs/services/handlers.md").read_text())
    assert quoted
    assert [code for code in quoted if code not in sources] == []
