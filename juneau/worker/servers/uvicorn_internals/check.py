"""Checks that each of juneau's patches fits the installed uvicorn."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Final

from juneau.worker.servers.uvicorn_internals import (
    access_log,
    connections,
    declined_upgrades,
    header_limit,
    lingering_close,
    pipelining,
    server,
    site,
    wsgi_protocol,
)
from juneau.worker.servers.uvicorn_internals.protections import report_missing

PROTECTIONS: Final = (
    pipelining.OF_CONFIG,
    pipelining.WITH_H11,
    pipelining.WITH_HTTPTOOLS,
    header_limit.WITH_H11,
    header_limit.WITH_HTTPTOOLS,
    declined_upgrades.BODIES,
    connections.CALLER,
    connections.OWN_SERVERS,
    connections.CHEAP_TASKS,
    connections.END_OF_REQUESTS,
    server.STOP,
    server.LIFESPANS,
    server.BLOCKING_RUN,
    site.SITES,
    lingering_close.LINGERING,
    wsgi_protocol.AS_GUNICORN,
    access_log.VPC_IN_LINES,
)


def log_missing_protections() -> None:
    """Log an error for each protection that the installed uvicorn does not allow, once for the process."""
    if find_spec("uvicorn") is None:  # the application's start fails, and says so
        return
    for protection in PROTECTIONS:
        if not protection.is_possible:
            cause = f"it lacks {', '.join(protection.lacking)}"
            report_missing(protection.what, cause, "install an earlier uvicorn, or a later juneau")
