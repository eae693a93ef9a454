"""Benchmarks of single features, which a complete run of `make bench` includes.

Each is a module of this package that builds its own topology, and prints one Markdown table. It runs in a
process of its own, so that one that fails or hangs costs only its own table.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from bench.model import BenchError, python_module, run

_QUICK: Final = "--rounds=2"
_TIMEOUT_S: Final = 300
_CLEAN_UP_S: Final = 60


class Feature(NamedTuple):
    page: str
    """Relative to the checkout. It shows the table after `<!-- results: MODULE -->`."""
    options: tuple[str, ...] = ()


FEATURES: Final = {
    "plain_handlers": Feature("docs/reference/performance.md"),
    "bursts": Feature("bench/tables.md"),
    "endpoint": Feature("bench/networks.md", ("--rounds=7", "--seconds=1")),
    "callers": Feature("bench/networks.md", ("--rounds=7", "--seconds=1")),
    "gateway": Feature("bench/networks.md", ("--rounds=7", "--seconds=1")),
    "egress_address": Feature("bench/networks.md", ("--rounds=7", "--seconds=1")),
    "egress_failover": Feature("bench/networks.md"),
    "domains": Feature("bench/networks.md"),
    "policy": Feature("bench/networks.md"),
    "flow_log": Feature("bench/networks.md", ("--rounds=30",)),
    "simulation": Feature("bench/tables.md"),
    "idle_node": Feature("docs/reference/performance.md", ("--rounds=2",)),
}


def measure(names: Iterable[str], failed: list[str], *, quick: bool) -> Iterator[tuple[str, str]]:
    """Yield each name with its table. One that fails has none, and its error is added to `failed`."""
    # SIGINT lets a benchmark stop its lab.
    limited = ["timeout", "--foreground", "--signal=INT", f"--kill-after={_CLEAN_UP_S}", str(_TIMEOUT_S)]
    for name in names:
        print(f"bench.{name}", file=sys.stderr, flush=True)
        command = [*limited, *python_module(f"bench.{name}"), *FEATURES[name].options]
        if quick:
            command.append(_QUICK)

        try:
            yield name, run(*command, timeout=_TIMEOUT_S + 2 * _CLEAN_UP_S)
        except BenchError as error:
            print(f"bench.{name} failed: {error}", file=sys.stderr, flush=True)
            failed.append(f"bench.{name}: {error}")
