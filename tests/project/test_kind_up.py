"""What `make kind-up` does before it needs a cluster."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

from e2e.kind import package
from e2e.kind.kind import Failed

ROOT = Path(__file__).parents[2]


def wheel(folder, name, requires=(), entry_points=""):
    path, about = folder / f"{name}-1-py3-none-any.whl", f"{name}-1.dist-info"
    needs = "".join(f"Requires-Dist: {each}\n" for each in requires)
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr(f"{name}.py", "")
        archive.writestr(f"{about}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n{needs}")
        archive.writestr(f"{about}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        archive.writestr(f"{about}/entry_points.txt", entry_points)
        archive.writestr(f"{about}/RECORD", "")
    return path


@pytest.mark.slow
def test_a_package_comes_with_its_dependencies_but_without_juneau(tmp_path, monkeypatch):
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    wheel(tmp_path, "juneau_netlib")
    requires = ["Juneau_Net[lab]>=0.1", "juneau-netlib", "absent; extra == 'test'"]
    own = wheel(tmp_path, "own", requires, "[juneau.services]\nclock = own:Clock\n")
    layer, services = package.layer(own, tmp_path)
    with tarfile.open(layer) as archive:
        modules = [name for name in archive.getnames() if name.endswith(".py")]
    assert modules == [f"opt/juneau/services/own/{name}.py" for name in ("juneau_netlib", "own")]
    assert services == ["clock"]


@pytest.mark.slow
def test_a_package_without_services_is_refused(tmp_path):
    with pytest.raises(Failed, match="has no entry point in the group"):
        package.layer(wheel(tmp_path, "own"), tmp_path)


@pytest.mark.parametrize("path", ["examples/hello.py", "examples", "missing"])
def test_what_is_no_package_is_refused(path, tmp_path):
    with pytest.raises(Failed, match="not a wheel, nor a folder with"):
        package.layer(ROOT / path, tmp_path)


def test_a_missing_engine_is_named(tmp_path):
    command = [sys.executable, "-m", "e2e.kind", "up"]
    done = subprocess.run(command, cwd=ROOT, env={"PATH": str(tmp_path)}, capture_output=True, text=True)
    assert done.returncode == 1
    assert done.stderr.startswith("kind-up: kind needs an engine for containers: `docker info` and `podman")


def make(target, folder, **programs):
    """Run make in a copy with these programs on PATH, and a scripts/setup that fails with a message."""
    for name in ("Makefile", "e2e/kind/engine"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, folder / name)
    scripts = {f"bin/{name}": text for name, text in programs.items()}
    for name, text in (scripts | {"scripts/setup": "echo setup has run >&2; exit 1"}).items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / name).chmod(0o755)
    command = [shutil.which("make"), target]
    done = subprocess.run(command, cwd=folder, env={"PATH": f"{folder}/bin"}, capture_output=True, text=True)
    assert done.returncode
    return done.stderr.splitlines()[0]


@pytest.mark.parametrize("target", ["kind-up", "kind-down", "e2e-kind"])
def test_make_looks_for_an_engine_before_it_installs_or_builds_anything(target, tmp_path):
    assert make(target, tmp_path, docker="exit 1") == (
        "kind needs an engine for containers: `docker info` and `podman info` failed"
        " (try: apt-get install podman)"
    )
    assert make(target, tmp_path, docker="exit 1", podman="exit 0") == "setup has run"
