"""Makes the layers for `make kind-up SERVICE=…`: `python -m e2e.kind.package SOURCE FOLDER [PIN…]`.

It writes package.tar.gz and dependencies.tar.gz into FOLDER, and keeps the latter from the previous run if
the package's requirements are the same. Each PIN, such as `pydantic==2.12.0`, is a library of juneau's image.
A service imports those instead of its own copies, so they constrain its dependencies.

It runs in the Dockerfile's stage `service-installer`, which has only the standard library and `oci_archive`.

An author runs `make kind-up SERVICE=…` after each edit, and in CI, so it must repeat little. That is why the
dependencies are a layer of their own, with bytecode. The layer is kept in a volume and not in the build
cache, because a build would record the credentials in PIP_INDEX_URL. The pins come from the image and not
from constraints.txt, which also pins what only our tests use, and may be of another commit than JUNEAU_IMAGE.

Mounting the package into the nodes and reloading it would be faster. But that would test neither the
installation nor the upgrade, and a lab already has `--reload`.
"""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
import sys
from collections.abc import Sequence
from importlib.metadata import distributions
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from scripts import oci_archive

_GROUP: Final = "juneau.services"
_JUNEAU: Final = re.compile(r"juneau[-_.]net(?![-\w.])", re.IGNORECASE)
_SITE: Final = "opt/juneau/services/own"
_PYTHON_OF_DEBIAN_13: Final = (3, 13)


class BadPackage(Exception):
    """An error whose message tells the user how to fix the package."""


def write_layers(source: Path, folder: Path, pins: Sequence[str] = ()) -> list[str]:
    """Write both layers into `folder`, and return the names of the package's services."""
    folder.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory() as work:
        root = Path(work)
        _install(root, "--no-deps", str(source.resolve()))
        [package] = distributions(path=[str(root / _SITE)])
        services = sorted(package.entry_points.select(group=_GROUP).names)
        if not services:
            raise BadPackage(f"has no entry point in the group {_GROUP} (see examples/tally)")
        requirements = [each for each in package.requires or () if not _JUNEAU.match(each)]
        oci_archive.pack(root, folder / "package.tar.gz")

    _update_dependencies(requirements, pins, folder)
    return services


def _update_dependencies(requirements: list[str], pins: Sequence[str], folder: Path) -> None:
    key_file = folder / "dependencies.key"
    key = _cache_key(requirements, pins)
    has_url = any("@" in each for each in requirements)  # a branch or a folder changes under the same URL
    if not has_url and key_file.exists() and key_file.read_text() == key:
        return

    with TemporaryDirectory() as work:
        root = Path(work, "root")
        (root / _SITE).mkdir(parents=True)
        if requirements:
            constraints = Path(work, "constraints.txt")
            constraints.write_text("\n".join(pin for pin in pins if not _JUNEAU.match(pin)))
            _install(root, f"--constraint={constraints}", *requirements)
            _compile(root)

        key_file.unlink(missing_ok=True)  # so that no later run keeps a half-written layer
        oci_archive.pack(root, folder / "dependencies.tar.gz")
        key_file.write_text(key)


def _cache_key(requirements: list[str], pins: Sequence[str]) -> str:
    pip_settings = sorted(item for item in os.environ.items() if item[0].startswith("PIP_"))
    inputs = requirements, sorted(pins), pip_settings, sys.version, Path(__file__).read_bytes()
    return hashlib.sha256(repr(inputs).encode()).hexdigest()


def _compile(root: Path) -> None:
    """Write bytecode. The Pods' files are read-only, so each process would compile what it imports."""
    options = ["-qq", "--invalidation-mode=unchecked-hash", "-s", str(root), "-p", "/"]
    # Like pip, ignore the files that are not valid on this Python.
    subprocess.run([sys.executable, "-W", "ignore", "-m", "compileall", *options, str(root)], check=False)


def _install(root: Path, *arguments: str) -> None:
    # Not --quiet, with which pip does not say which requirements conflict.
    pip = [sys.executable, "-m", "pip", "install", "--disable-pip-version-check", "--no-compile"]
    done = subprocess.run(
        [*pip, f"--target={root / _SITE}", *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    if done.returncode:
        print(done.stdout, file=sys.stderr)
        raise BadPackage(f"pip cannot install it, as it says above{_advice(done.stdout)}")


def _advice(output: str) -> str:
    """Return what to try, in parentheses, or "". pip has one exit status for all causes, so read its text."""
    if pins := sorted(set(re.findall(r"\(constraint\) (\S+)", output))):
        return f" (allow {' and '.join(pins)}: a service uses the libraries of juneau's image)"

    if re.search("requires? a different python", output, re.IGNORECASE):
        python = f"juneau's image has Python {sys.version_info.major}.{sys.version_info.minor}"
        if sys.version_info < _PYTHON_OF_DEBIAN_13:
            return f" ({python}; for Python 3.13, try JUNEAU_DEBIAN=13)"
        return f" ({python})"
    return ""


def main() -> None:
    source, folder, *pins = sys.argv[1:]
    try:
        services = write_layers(Path(source), Path(folder), pins)
    except BadPackage as error:
        sys.exit(f"kind-up: SERVICE={source}: {error}")
    print(f"Your services: {', '.join(services)}")


if __name__ == "__main__":
    main()
