"""What all drains have in common, after a reload, a new Secret or an upgrade: their time and their report."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Final

from juneau.netstack.tcp.states import FIN_WAIT_2

log = logging.getLogger(__name__)

DRAIN_S: Final = 20.0
"""How long a worker may drain after a reload or a new Secret, unless the daemon's `--drain` is longer."""


def count_unfinished(connection_rows: Iterable[object]) -> int:
    """Return how many of these connections a reset would cut.

    In FIN-WAIT-2, the service has ended its side, and the client has acknowledged all data. An idle client
    leaves a connection in that state until it next uses it.
    """
    return sum(isinstance(row, dict) and row.get("state") != FIN_WAIT_2.name for row in connection_rows)


def work_of(rows: Iterable[object]) -> set[tuple[str, str]]:
    """Return the service's name and the id in each row of a worker's untrusted response to "work"."""
    return {(str(row[0]), str(row[1])) for row in rows if isinstance(row, list) and len(row) == 2}


def log_end(who: str, seconds: float, connections: int, work: Iterable[tuple[str, object]]) -> None:
    """Log what is left at the end of a drain that could last for `seconds`."""
    if connections:
        log.warning(
            "%s: %d connections to services did not end within %g s, and are cut", who, connections, seconds
        )
    else:
        log.info("%s: the drain has cut 0 connections", who)

    services = sorted({service for service, _ in work})
    if services:
        log.warning("%s: handlers or requests of %.200r still run at the end of the drain", who, services)
