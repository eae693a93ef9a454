"""`juneau new-service` makes a package whose tests pass."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from juneau.cli.main import app


def test_the_package_passes_its_tests_whatever_the_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    assert CliRunner().invoke(app, ["new-service", "counter"]).exit_code == 0
    made = sorted(path.name for path in (tmp_path / "counter").iterdir())
    assert made == [
        ".dockerignore",
        "Dockerfile",
        "counter.py",
        "lab.yaml",
        "pyproject.toml",
        "test_counter.py",
    ]
    assert "tally" not in "".join(path.read_text().lower() for path in (tmp_path / "counter").iterdir())
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"],
        cwd=tmp_path / "counter",
        env=os.environ | {"PYTEST_ADDOPTS": "", "CI": "1"},  # Hypothesis then tries the same examples
        capture_output=True,
        text=True,
        timeout=200,
    )
    assert "5 passed" in done.stdout, done.stdout


@pytest.mark.parametrize(
    ("name", "why"),
    [
        ("Key", "use lower-case letters"),
        ("class", "Python has a module class"),
        ("json", "Python has a module json"),
        ("pydantic", "Python has a module pydantic"),
        ("virtual-service", "juneau uses this name"),
        ("here", "the directory here exists already"),
    ],
)
def test_names_that_would_not_work_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, why: str
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "here").mkdir()
    done = CliRunner().invoke(app, ["new-service", name])
    assert done.exit_code == 2
    assert why in done.output


def test_the_name_of_a_built_in_service_gets_a_warning(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    done = CliRunner().invoke(app, ["new-service", "proxy"])
    assert done.exit_code == 0
    assert "a built-in service has this name" in done.output
    assert (tmp_path / "proxy/proxy.py").exists()
