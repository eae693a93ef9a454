"""HTTP: requests from wrk to the applications of `bench.web`, and the server's CPU time for each."""

from __future__ import annotations

import math
import re
from functools import partial
from typing import Final

from bench.model import ASYNCIO, BEFORE, COMPILED, JUNEAU, UVLOOP, BenchError, Metric, Peer, Workload
from bench.peers.process import installed

CONNECTIONS: Final = 8
TIMEOUT_S: Final = 10
"""Time after which wrk counts a request as failed."""
GRACE_S: Final = 60.0
PEERS: Final = (JUNEAU, UVLOOP, COMPILED, BEFORE)


def measure(
    name: str, service: str, peer: Peer, seconds: float, *, path: str = "/", closes: bool = False
) -> dict[str, float]:
    """`closes`: each request has its own connection. Raises BenchError if a request failed."""
    address, port = peer.at(service)
    duration = math.ceil(seconds)
    load = ["-t", "1", "-c", str(CONNECTIONS), "-d", f"{duration}s", "--timeout", f"{TIMEOUT_S}s"]
    if closes:
        load += ["-H", "Connection: close"]
    url = f"{'https' if service == 'tls' else 'http'}://{address}:{port}{path}"

    command = [installed("wrk"), *load, url]
    if seconds < duration:
        # wrk accepts only whole seconds, but it also prints its report when it is interrupted.
        command = ["timeout", "--foreground", "--preserve-status", "--signal=INT", f"{seconds:g}", *command]

    before = peer.cpu_s()
    requests, rate = parse(peer.client(*command, timeout=duration + GRACE_S))
    return {name: rate, f"{name}-cpu": (peer.cpu_s() - before) * 1e6 / requests}


def parse(output: str) -> tuple[int, float]:
    """Return requests, and requests per second. wrk's report mentions failures only if there were any."""
    if failed := re.findall(r"Socket errors: .*|Non-2xx or 3xx responses: .*", output):
        raise BenchError("; ".join(failed))
    (rate,) = re.findall(r"Requests/sec: +([\d.]+)", output)
    if not float(rate):
        raise BenchError("no request was answered")
    (requests,) = re.findall(r"(\d+) requests in ", output)
    return int(requests), float(rate)


def _workload(
    name: str,
    service: str,
    what: str,
    *,
    path: str = "/",
    closes: bool = False,
    peers: tuple[str, ...] = PEERS,
) -> Workload:
    return Workload(
        name=name,
        unit="requests/s",
        better="higher",
        peers=peers,
        measure=partial(measure, name, service, path=path, closes=closes),
        what=f"{what}; wrk, one thread, {CONNECTIONS} connections",
        also=(Metric(f"{name}-cpu", "µs of server CPU per request", "lower"),),
    )


WORKLOADS: Final = (
    _workload("http", "http", "an aiohttp application", peers=(ASYNCIO, *PEERS)),
    _workload("fastapi", "fastapi", "a FastAPI application on uvicorn"),
    _workload("asgi", "asgi", "a plain ASGI application on uvicorn"),
    _workload("asgi-close", "asgi", "the same, with a connection for each request", closes=True),
    _workload("tls", "tls", "the plain ASGI application, with TLS"),
    _workload("tls-large", "tls", "the same, with answers of 1 MiB", path="/large"),
)
