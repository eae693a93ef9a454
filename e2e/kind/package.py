"""juneau's image with a third-party package of services added: older clusters have no image volumes."""

from __future__ import annotations

import re
import subprocess
import sys
from importlib.metadata import distributions
from pathlib import Path
from typing import Final

from e2e.cluster.client import ROOT
from e2e.kind.kind import Failed
from scripts import oci_archive

_GROUP: Final = "juneau.services"
_JUNEAU: Final = re.compile(r"juneau[-_.]net(?![-\w.])", re.IGNORECASE)


def layer(source: Path, work: Path) -> tuple[Path, list[str]]:
    """Return a layer with this package and its dependencies, and the names of its services."""
    if source.suffix != ".whl" and not any((source / n).is_file() for n in ("pyproject.toml", "setup.py")):
        raise Failed(f"SERVICE={source}: not a wheel, nor a folder with pyproject.toml (see examples/tally)")
    folder = work / "package"
    target = folder / "opt/juneau/services/own"
    _pip(source, target, "--no-deps", str(source.resolve()))
    [package] = distributions(path=[str(target)])
    services = sorted(package.entry_points.select(group=_GROUP).names)
    if not services:
        raise Failed(f"SERVICE={source}: has no entry point in the group {_GROUP} (see examples/tally)")
    if needed := [each for each in package.requires or () if not _JUNEAU.match(each)]:
        _pip(source, target, f"--constraint={ROOT / 'constraints.txt'}", *needed)  # as in juneau's image
    oci_archive.pack(folder, work / "package.tar.gz")
    return work / "package.tar.gz", services


def _pip(source: Path, target: Path, *arguments: str) -> None:
    pip = [sys.executable, "-m", "pip", "install", "-q", "--disable-pip-version-check", "--no-compile"]
    if subprocess.run([*pip, f"--target={target}", *arguments], check=False).returncode:
        raise Failed(f"SERVICE={source}: pip cannot install it, as it says above")
