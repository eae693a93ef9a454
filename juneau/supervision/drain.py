"""What all drains have in common, after a reload, a new Secret or an upgrade: their time and their report."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Final

log = logging.getLogger(__name__)

DRAIN_S: Final = 20.0
"""How long a worker may drain after a reload or a new Secret, unless the daemon's `--drain` is longer."""
IN_FLIGHT_S: Final = 5.0
"""A replaced process stays for at least this many seconds, to answer the datagrams that it has received."""


def is_unfinished(connection_row: object) -> bool:
    """Return whether a reset would cut this connection, so that a drain must wait for it.

    A connection is finished once the service has closed it, and the client has acknowledged all data.
    """
    if not isinstance(connection_row, dict):
        return False
    return not connection_row.get("finished")


def count_unfinished(connection_rows: Iterable[object]) -> int:
    return sum(map(is_unfinished, connection_rows))


def work_of(rows: Iterable[object]) -> set[tuple[str, str]]:
    """Return the service's name and the id in each row of a worker's untrusted response to "work"."""
    return {(str(row[0]), str(row[1])) for row in rows if isinstance(row, list) and len(row) >= 2}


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
