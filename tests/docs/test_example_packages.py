"""The guide to handlers quotes its example packages, and their tests pass."""

import re
import subprocess
import sys

import pytest

from tests.docs.doc_blocks import ROOT, block

GUIDE = "docs/services/handlers.md"


@pytest.mark.slow
def test_their_tests_pass():
    command = [sys.executable, "-B", "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    command += [
        "-p",
        "juneau.testing.network.plugin",
        "--juneau-check-determinism",
        "cache",
        "collector",
        "pgproxy",
    ]
    done = subprocess.run(command, cwd=ROOT / "examples", capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_guide_to_handlers_quotes_its_examples():
    files = [
        file for name in ("cache", "collector", "pgproxy") for file in ROOT.glob(f"examples/{name}/*.py")
    ]
    sources = "".join(file.read_text() for file in files)
    quoted = re.findall(r"(?ms)^```python\n(.*?)^```", (ROOT / GUIDE).read_text())
    assert len(quoted[0].splitlines()) <= 25  # the guide begins with a short proxy
    # tests/testing/test_secret_paths.py runs the one block that is not from an example.
    assert [code for code in quoted if code not in sources] == [block(GUIDE, "tls.py", "python")]
