"""Commands that run on the user's terminal while a lab is up."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from juneau.base.foreground import run, run_with
from juneau.lab.state import PodRecord
from juneau.node.networking import exec_in_pod

if TYPE_CHECKING:
    from juneau.lab.lab import Lab


async def run_on_host(command: Sequence[str], lab: Lab) -> int:
    """Run `command` on the host. In it, `juneau` finds the lab by JUNEAU_LAB and JUNEAU_STATE_DIR.

    Returns its exit status, as a shell would.
    """
    settings = lab.settings
    return await run_with(
        command, {"JUNEAU_LAB": settings.name, "JUNEAU_STATE_DIR": str(settings.state_base)}
    )


async def run_in_pod(command: Sequence[str], pod: PodRecord) -> int:
    """Run `command` inside `pod`, and return its exit status, as a shell would."""
    program = [sys.executable, "-I", "-S", exec_in_pod.__file__, *pod.entry(), *command]
    return await run(program, {**os.environ, **pod.env})
