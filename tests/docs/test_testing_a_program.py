"""docs/tools/test-a-program.md, followed in an empty folder."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.docs.doc_blocks import block
from tests.docs.install_line import install

PAGE = "docs/tools/test-a-program.md"


def test_the_first_tests_pass(tmp_path: Path):
    (tmp_path / "test_fetch.py").write_text(block(PAGE, "test_fetch.py", "python"))
    shell = install(tmp_path / ".venv", PAGE)
    environment = {name: value for name, value in shell.items() if not name.lower().endswith("_proxy")}
    environment["PYTEST_ADDOPTS"] = "--juneau-check-determinism"
    done = subprocess.run(
        ["bash", "-ec", block(PAGE, "run", "sh")],
        cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=250,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    assert " 40 passed" in done.stdout
