"""`test_programs.py` on the latest release: each program has the same result there, or says why not."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.doc_blocks import ROOT
from tests.e2e.earlier_release import check_out


@pytest.mark.slow
def test_the_programs_pass_on_the_earlier_release(tmp_path):
    release = tmp_path / "release"
    check_out(release)

    # Only the package comes from the release. The programs and pytest's settings are today's.
    project = tmp_path / "project"
    project.mkdir()
    shutil.move(release / "juneau", project)
    shutil.copy(Path(__file__).with_name("test_programs.py"), project)
    shutil.copy(ROOT / "pyproject.toml", project)

    def run_python(*arguments):
        environment = os.environ | {"PYTHONPATH": str(project), "PYTEST_ADDOPTS": ""}
        command = [sys.executable, *arguments]
        done = subprocess.run(
            command, cwd=project, env=environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    # The checkout is installed too, and must not take the release's place.
    assert run_python("-c", "import juneau; print(juneau.__file__)").startswith(str(project))
    run_python("-m", "pytest", "-q", "test_programs.py")
