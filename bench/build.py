"""Find the compiled build of juneau that belongs to the current sources.

`bench/prepare` makes that build, which takes minutes, and names it after the output of
`python -m bench.build`, a hash of the sources.
"""

from __future__ import annotations

import argparse
import hashlib
import sys
import zipfile
from collections.abc import Iterable
from pathlib import Path

from bench.model import CACHE, ROOT, Unavailable


def package() -> Path:
    """Return the build's directory, for PYTHONPATH. Raises Unavailable with the reason from bench/prepare."""
    built = CACHE / f"compiled-{digest()}"
    if built.exists():
        return built.resolve()  # a worker's sandbox may lack a symbolic link that leads there
    reason = CACHE / "compiled.reason"
    raise Unavailable(
        reason.read_text().strip()
        if reason.exists()
        else "no build of the current sources (run bench/prepare)"
    )


def wheel(argument: str) -> Path:
    """Check a command's argument that names another build."""
    if not zipfile.is_zipfile(argument):
        raise argparse.ArgumentTypeError(f"{argument} is no wheel (scripts/compile builds one)")
    return Path(argument)


def runs_compiled(pid: int) -> bool:
    """Check which libraries the process has mapped: PYTHONPATH does not prove what it imported."""
    return "/juneau__mypyc." in Path(f"/proc/{pid}/maps").read_text()


def require_compiled(pids: Iterable[int]) -> None:
    if not all(map(runs_compiled, pids)):
        raise Unavailable("the lab does not run the compiled stack")


def digest() -> str:
    """Return a hash of everything that the build depends on."""
    found = hashlib.blake2b(sys.version.encode(), digest_size=6)
    sources = [*(ROOT / "juneau").rglob("*.py"), *(ROOT / "bpf").rglob("*.[ch]")]
    recipe = [ROOT / name for name in ("pyproject.toml", "constraints.txt", "scripts/build_hook.py")]
    for path in sorted([*sources, *recipe]):
        found.update(f"{path.relative_to(ROOT)}\0".encode() + path.read_bytes())
    return found.hexdigest()


if __name__ == "__main__":
    print(digest())
