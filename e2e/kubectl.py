"""Runs kubectl. It needs the standard library only."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

_TIMEOUT_S: Final = 240.0
RARE_GC: Final = {"GOGC": "300"}
"""GOGC setting for Go programs: twice the memory, and a third of the garbage collections."""


def kubectl(
    program: Sequence[str], kubeconfig: Path, arguments: Sequence[str], *, text: str = "", check: bool = True
) -> subprocess.CompletedProcess[str]:
    """Run kubectl with `text` on its standard input. The result's `stdout` includes stderr."""
    done = subprocess.run(
        [*program, f"--kubeconfig={kubeconfig}", *arguments],
        input=text,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=_TIMEOUT_S,
        env={"HOME": str(kubeconfig.parent), "PATH": os.environ["PATH"]} | RARE_GC,
        check=False,
    )
    if check and done.returncode:
        raise RuntimeError(f"kubectl {' '.join(arguments)}: {done.stdout}")
    return done
