"""The compiled peer: it uses the build of the current sources, or reports why there is none."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from bench import build
from bench.model import COMPILED, Settings, Unavailable
from bench.peers.juneau import compiled


@pytest.fixture
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(build, "CACHE", tmp_path)
    return tmp_path


def test_a_build_of_other_sources_is_not_used(cache: Path):
    (cache / "compiled-0123456789ab").mkdir()
    with pytest.raises(Unavailable, match="bench/prepare"):
        build.package()
    (cache / f"compiled-{build.digest()}").mkdir()
    assert build.package().name.endswith(build.digest())


def test_the_path_of_a_build_has_no_symbolic_link(cache: Path):
    (cache / "elsewhere").mkdir()
    (cache / f"compiled-{build.digest()}").symlink_to("elsewhere")
    assert build.package() == cache / "elsewhere"


def test_a_failed_build_is_reported_with_its_reason(cache: Path):
    (cache / "compiled.reason").write_text("no gcc\n")
    with pytest.raises(Unavailable, match=r"^no gcc$"):
        build.package()


@pytest.mark.parametrize("path", ["juneau/netstack/stack.py", "bpf/x.h", "pyproject.toml"])
def test_the_digest_changes_with_every_source(path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    for name in (path, "pyproject.toml", "constraints.txt", "scripts/build_hook.py"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("a")
    monkeypatch.setattr(build, "ROOT", tmp_path)
    before = build.digest()
    assert build.digest() == before
    (tmp_path / path).write_text("b")
    assert build.digest() != before


@pytest.mark.root
def test_a_lab_that_runs_the_interpreted_stack_is_refused(cache: Path):
    """The build's directory is empty, so the lab imports the interpreted juneau of the checkout."""
    (cache / f"compiled-{build.digest()}").mkdir()
    with pytest.raises(Unavailable, match="does not run"), compiled(Settings()) as up:
        pytest.fail(f"{COMPILED} is up with {os.environ.get('PYTHONPATH')}, {up.pids()}")
