"""A virtual environment with only what a tutorial's `pip install` lines give its reader.

The packages are copied from the environment of the tests, so this needs no index, and takes about a second.
"""

from __future__ import annotations

import os
import shlex
import shutil
import sysconfig
import tomllib
import venv
from importlib import metadata
from importlib.util import cache_from_source
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.docs.doc_blocks import ROOT, block

JUNEAU = "juneau-net"


def install(folder: Path, *pages: str) -> dict[str, str]:
    """Follow the block `install` of each page. Return the variables of a shell in that environment."""
    wanted = [name for page in pages for name in arguments_of_pip(block(page, "install", "sh"))]
    venv.create(folder, symlinks=True)
    site = Path(sysconfig.get_path("purelib", "venv", {"base": str(folder)}))
    if "--no-deps" in wanted:
        names = set(wanted) - {"--no-deps"}
    else:
        names = with_dependencies(wanted)
    for name in names:
        _copy(metadata.distribution(name), site, folder / "bin")
    env = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    others = [each for each in env["PATH"].split(":") if each != sysconfig.get_path("scripts")]
    return env | {"PATH": ":".join([str(folder / "bin"), *others]), "VIRTUAL_ENV": str(folder)}


def arguments_of_pip(script: str) -> list[str]:
    commands = [shlex.split(line, comments=True) for line in script.splitlines()]
    found = [each for words in commands if words[:2] == ["pip", "install"] for each in words[2:]]
    assert found, f"no pip install in {script!r}"
    return [JUNEAU + each[1:] if each.startswith(".") else each for each in found]


def with_dependencies(wanted: list[str]) -> set[str]:
    seen: set[tuple[str, str]] = set()
    left = [Requirement(each) for each in wanted]
    while left:
        requirement = left.pop()
        name = canonicalize_name(requirement.name)
        for extra in {"", *requirement.extras}:
            if (name, extra) not in seen:
                seen.add((name, extra))
                needed = map(Requirement, _requirements(name, extra))
                left += [each for each in needed if not each.marker or each.marker.evaluate({"extra": extra})]
    return {name for name, _ in seen}


def _requirements(name: str, extra: str) -> list[str]:
    if name != JUNEAU:
        return metadata.requires(name) or []
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]  # the metadata may be older
    return project["optional-dependencies"][extra] if extra else project["dependencies"]


def _copy(distribution: metadata.Distribution, site: Path, scripts: Path) -> None:
    """Make no symbolic links: a worker's sandbox would not show their targets."""
    root = Path(distribution.locate_file(""))
    for file in _files(distribution, root):
        source, target = root / file, site / file
        if ".." in file.parts or not source.is_file() or target.exists():
            continue
        target.parent.mkdir(parents=True, exist_ok=True)
        try:
            os.link(source, target)
        except OSError:  # another file system
            shutil.copy2(source, target)
    for point in distribution.entry_points.select(group="console_scripts"):
        call = f"import sys, {point.module}\nsys.exit({point.module}.{point.attr}())"
        (scripts / point.name).write_text(f"#!{scripts}/python\n{call}\n")
        (scripts / point.name).chmod(0o755)


def _files(distribution: metadata.Distribution, root: Path) -> list[Path]:
    if distribution.read_text("RECORD"):
        listed = [Path(each) for each in distribution.files]
        return listed + [Path(cache_from_source(each)) for each in listed if each.suffix == ".py"]
    # Debian's packages have no list, and pip leaves them in place if their version is the wanted one.
    names = (distribution.read_text("top_level.txt") or distribution.name.replace("-", "_")).split()
    patterns = [pattern for name in names for pattern in (f"{name}/**/*", f"{name}.*", f"{name}-*-info/*")]
    return [each.relative_to(root) for pattern in patterns for each in root.glob(pattern)]
