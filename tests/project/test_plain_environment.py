"""juneau in a virtual environment that sees neither bcc nor the packages of its extras."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from juneau import __version__
from juneau.packetplane.bpf import compiler


def python(program: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run with the standard library and juneau only."""
    command = [sys.executable, "-S", "-c", program, *arguments]
    return subprocess.run(command, cwd=Path(compiler.__file__).parents[3], capture_output=True, text=True)


def test_the_version_needs_no_extras():
    done = python("from juneau.cli.main import main; main()", "--version")
    assert (done.returncode, done.stderr) == (0, "")
    assert re.fullmatch(rf"juneau {re.escape(__version__)} \(\w+\)\n", done.stdout)


def test_another_package_with_the_name_bcc_is_passed_over(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    for name in ("pypi/bcc/__init__.py", "system/bcc/__init__.py", "system/bcc/libbcc.py"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    monkeypatch.setattr(sys, "path", [str(tmp_path / "pypi")])
    monkeypatch.setattr(compiler, "_SYSTEM", (f"{tmp_path}/sys*",))
    assert compiler.find_bcc().origin == str(tmp_path / "system/bcc/__init__.py")


@pytest.mark.root
def test_the_bcc_of_the_system_is_used():
    done = python("from juneau.packetplane.bpf import compiler; print(compiler._import_bcc().BPF.__name__)")
    assert done.stdout == "BPF\n", done.stderr
