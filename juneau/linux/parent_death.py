"""Signals this process when its parent exits (PR_SET_PDEATHSIG)."""

from __future__ import annotations

import os
import signal
from typing import Final

from juneau.linux.libc import libc

_PR_SET_PDEATHSIG: Final = 1


def signal_at_end(number: int) -> None:
    """Let the kernel send this process the signal `number` when its parent exits. 0 turns that off."""
    libc.prctl(_PR_SET_PDEATHSIG, number)


def exit_with(parent: int) -> None:
    """Let the kernel kill this process when its parent, whose pid is `parent`, exits. Raises SystemExit if
    the parent has exited already.
    """
    signal_at_end(signal.SIGKILL)
    if os.getppid() != parent:
        raise SystemExit(f"the parent process {parent} has ended")
