"""A node with many Subnets: the time to bind services in all of them, and to change a single one."""

from __future__ import annotations

import json
from typing import Final

from bench.model import JUNEAU, Metric, Peer, Sample, Workload, python_module, run

COUNTS: Final = (1_000, 10, 100, 1)
"""The first two are the sides of a ratio."""
_TIMEOUT_S: Final = 180.0


def _register(peer: Peer, seconds: float) -> Sample:
    """Ignores `seconds`: it runs until all bindings are made."""
    command = python_module("bench.bind_subnets")
    found = {count: json.loads(run(*command, str(count), timeout=_TIMEOUT_S)) for count in COUNTS}
    return {
        "register": found[1_000]["seconds"],
        "register-100": found[100]["seconds"],
        "register-1": found[1]["seconds"],
        "change": found[1_000]["change_ms"],
        "change-10": found[10]["change_ms"],
    }


WORKLOADS: Final = (
    Workload(
        name="register",
        unit="s",
        better="lower",
        peers=(JUNEAU,),
        measure=_register,
        once=True,
        also=(
            Metric("register-100", "s", "lower"),
            Metric("register-1", "s", "lower"),
            Metric("change", "ms", "lower"),
            Metric("change-10", "ms", "lower"),
        ),
        what="three listeners bound in each of 1,000 Subnets; in 100; in one. "
        "`change`: one Subnet with a Pod is added and removed beside 1,000 others; beside 10",
    ),
)
