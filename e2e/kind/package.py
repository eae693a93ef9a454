"""Makes the layer for `make kind-up SERVICE=…`: `python -m e2e.kind.package SOURCE FOLDER`.

It runs in the Dockerfile's stage `service-installer`, which has only the standard library and `oci_archive`.
"""

from __future__ import annotations

import re
import subprocess
import sys
from importlib.metadata import distributions
from pathlib import Path
from typing import Final

from scripts import oci_archive

_CONSTRAINTS: Final = Path(__file__).parents[2] / "constraints.txt"
_GROUP: Final = "juneau.services"
_JUNEAU: Final = re.compile(r"juneau[-_.]net(?![-\w.])", re.IGNORECASE)


class BadPackage(Exception):
    """An error whose message tells the user how to fix the package."""


def layer(source: Path, work: Path) -> tuple[Path, list[str]]:
    """Return a layer with this package and its dependencies, and the names of its services."""
    folder = work / "package"
    target = folder / "opt/juneau/services/own"
    _pip(source, target, "--no-deps", str(source.resolve()))
    [package] = distributions(path=[str(target)])
    services = sorted(package.entry_points.select(group=_GROUP).names)
    if not services:
        raise BadPackage(f"SERVICE={source}: has no entry point in the group {_GROUP} (see examples/tally)")
    if needed := [each for each in package.requires or () if not _JUNEAU.match(each)]:
        _pip(source, target, f"--constraint={_CONSTRAINTS}", *needed)  # as in juneau's image
    oci_archive.pack(folder, work / "package.tar.gz")
    return work / "package.tar.gz", services


def _pip(source: Path, target: Path, *arguments: str) -> None:
    pip = [sys.executable, "-m", "pip", "install", "-q", "--disable-pip-version-check", "--no-compile"]
    if subprocess.run([*pip, f"--target={target}", *arguments], check=False).returncode:
        raise BadPackage(f"SERVICE={source}: pip cannot install it, as it says above")


def main() -> None:
    source, folder = map(Path, sys.argv[1:])
    try:
        _, services = layer(source, folder)
    except BadPackage as error:
        sys.exit(f"kind-up: {error}")
    print(f"Your services: {', '.join(services)}")


if __name__ == "__main__":
    main()
