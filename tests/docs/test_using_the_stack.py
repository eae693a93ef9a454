"""docs/stack/library.md, followed in an empty folder, and with no package other than juneau."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from tests.docs.doc_blocks import block
from tests.docs.install_line import install

pytestmark = pytest.mark.slow

PAGE = "docs/stack/library.md"


@pytest.fixture(scope="module")
def env(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    return install(tmp_path_factory.mktemp("venv"), PAGE)


def follow(name: str, folder: Path, env: dict[str, str]) -> tuple[str, str]:
    """Save and run a program. Return its output, and the one that the page shows."""
    (folder / name).write_text(block(PAGE, name, "python"))
    command, _, shown = block(PAGE, f"run {name}", "console").partition("\n")
    assert command == f"$ python {name}"
    done = subprocess.run(["python", name], cwd=folder, env=env, capture_output=True, text=True, timeout=250)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout, shown


def run_python(code: str, folder: Path, env: dict[str, str]) -> str:
    done = subprocess.run(["python", "-c", code], cwd=folder, env=env, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def test_the_guide_installs_only_juneau(tmp_path: Path, env: dict[str, str]):
    code = "from importlib.metadata import distributions; print(*(each.name for each in distributions()))"
    assert run_python(code, tmp_path, env) == "juneau-net\n"


def test_two_stacks_that_the_program_drives_connect(tmp_path: Path, env: dict[str, str]):
    assert run_python(block(PAGE, "AsyncStack", "python"), tmp_path, env) == "b'hello world\\n'\n"


def test_two_stacks_connect(tmp_path: Path, env: dict[str, str]):
    printed, shown = follow("hello.py", tmp_path, env)
    assert printed == shown


def test_the_download_is_intact_and_its_capture_has_sack_blocks(tmp_path: Path, env: dict[str, str]):
    from scapy.layers.inet import TCP
    from scapy.utils import rdpcap

    printed, shown = follow("download.py", tmp_path, env)
    assert re.fullmatch(re.sub(r"\d+", "[1-9][0-9]+", shown), printed), printed
    segments = [packet[TCP] for packet in rdpcap(str(tmp_path / "download.pcapng"))]
    assert any("SAck" in dict(each.options) for each in segments if each.dport == 80)
