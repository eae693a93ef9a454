"""The command line with which a user can run this installation of juneau as root."""

from __future__ import annotations

import shlex
import sys
import sysconfig
from pathlib import Path


def sudo_juneau() -> str:
    """Return a shell command such as `sudo /home/ann/venv/bin/juneau`, to which arguments can be appended.

    It has the whole path, because sudo resets PATH, and would not find `juneau` in a virtual environment.
    """
    script = Path(sysconfig.get_path("scripts"), "juneau")
    if script.exists():
        return shlex.join(["sudo", str(script)])
    return shlex.join(["sudo", sys.executable, "-P", "-m", "juneau"])
