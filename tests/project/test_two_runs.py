"""The tests of the kit run in a process of their own, and the last line counts all tests."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from tests.docs.doc_blocks import ROOT
from tests.harness import two_runs


@pytest.mark.slow
@pytest.mark.parametrize(
    ("of_kit", "of_other", "status", "summary"),
    [
        ("assert 'test_other' not in sys.modules", "assert 'test_kit' not in sys.modules", 0, "2 passed"),
        ("assert False", "pass", 1, "1 failed, 1 passed"),
        ("pass", "a syntax error", 1, "1 passed, 1 error"),
        ("os._exit(3)", "pass", 1, "1 passed, 1 error"),
    ],
)
def test_the_status_and_the_last_line_cover_both_runs(tmp_path, of_kit, of_other, status, summary):
    for name, body in {"testing/test_kit.py": of_kit, "other/test_other.py": of_other}.items():
        path = tmp_path / "tests" / name
        path.parent.mkdir(parents=True)
        path.write_text(f"import os, sys\ndef test(): {body}\n")
    (tmp_path / "tests/__init__.py").touch()
    (tmp_path / "tests/harness").mkdir()
    shutil.copy(two_runs.__file__, tmp_path / "tests/harness")

    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-m", "tests.harness.two_runs"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)

    assert done.returncode == status, done.stdout + done.stderr
    assert re.fullmatch(rf"=+ {summary} in [0-9.]+s =+", done.stdout.splitlines()[-1])


@pytest.mark.parametrize("target", ["test", "test-all", "test-slow", "test-slow-sample"])
def test_a_target_makes_two_runs_unless_it_has_arguments(target):
    def last_command(*variables):
        command = ["make", "--dry-run", target, *variables]
        output = subprocess.check_output(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True)
        return output.splitlines()[-1]

    assert " -m tests.harness.two_runs " in last_command()
    assert " -m tests.harness.two_runs --part=tools " in last_command("PART=tools")
    assert " -m pytest --part=services " in last_command("PART=services")
    assert re.search(r" -m pytest .* -x tests/cli$", last_command("ARGS=-x tests/cli"))
