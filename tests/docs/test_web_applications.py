"""The examples of docs/services/web-applications.md do what the page says."""

import subprocess

import pytest

from tests.doc_blocks import ROOT, block
from tests.install_line import install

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
