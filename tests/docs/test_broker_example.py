"""The tests of examples/broker pass, run as its user would run them."""

import subprocess
import sys

from tests.docs.doc_blocks import ROOT


def test_the_tests_of_the_broker_pass():
    command = [sys.executable, "-B", "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    command += ["-p", "juneau.testing.network.plugin", "--juneau-check-determinism"]
    done = subprocess.run(command, cwd=ROOT / "examples/broker", capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, done.stdout + done.stderr
