"""The manifest and the commands of docs/services/lab.md work as written."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.doc_blocks import LAB, block

needs_kubectl = pytest.mark.skipif(
    not (shutil.which("kubectl") and shutil.which("systemd-socket-activate")),
    reason="needs kubectl and systemd-socket-activate",
)


@pytest.mark.root
@pytest.mark.parametrize(
    ("commands", "printed"),
    [
        ("run", ["\n10.96.0.2\n"]),
        ("change", ["service/db configured\n", "pod/web replaced\n", "refused: Pod web"]),
        pytest.param("kubectl", ["blue-a ", "10.80.0.0/24"], marks=needs_kubectl),
    ],
)
def test_the_manifest_and_its_commands(tmp_path: Path, commands: str, printed: list[str]):
    (tmp_path / "lab.yaml").write_text(block("docs/services/lab.md", "lab.yaml", "yaml"))
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    variables = {"PATH": path, "HOME": str(tmp_path), "JUNEAU_LAB": LAB}
    done = subprocess.run(
        f"set -e\ntrap 'kill $! 2>/dev/null || :' EXIT\n{block('docs/services/lab.md', commands, 'sh')}",
        shell=True, cwd=tmp_path, capture_output=True, text=True, timeout=200,
        env=os.environ | variables | {"JUNEAU_STATE_DIR": str(tmp_path / "state")},
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert [text for text in printed if text not in done.stdout] == []
