"""One line of JSON for each call of a VPC.

juneau drops a worker's output above 100 kB a second. So each VPC writes at a limited rate, and its further
lines wait. Otherwise one tenant could displace the lines of others, or hide a call of its own.
"""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from juneau.services import PodIdentity
from juneau_credential_proxy.quotas import TokenBucket
from juneau_credential_proxy.rules_file import Limits

log = logging.getLogger("credential_proxy.calls")

BYTES_PER_CALL: Final = 500
"""For each of its `calls_per_second`, a VPC may write so many bytes a second. A usual line has about 400."""
_PREFIX_BYTES: Final = 90
"""What the worker puts before a message: the time, the level, and the names of the package and the logger."""
_LONGEST_PATH: Final = 200
_BATCH_S: Final = 0.05
"""Lines are collected for so long, because each write wakes the node daemon, which passes the line on."""
_SUMMARY_S: Final = 10.0
_PODS_IN_SUMMARY: Final = 3


@dataclass(slots=True)
class CallRecord:
    pod: PodIdentity | None
    host: str | None
    method: str | None = None
    path: str | None = None
    """The path without the query, which often contains secrets of the caller."""
    status: int | None = None
    """The status that the Pod has got, or None if it has got no answer."""
    key_file: str | None = None
    """It is None unless a rule has allowed the call."""
    error: str | None = None
    began_at: float = field(default_factory=lambda: time.time())


class CallLog:
    def __init__(self, vpc: str, limits: Callable[[], Limits]) -> None:
        self._vpc = vpc
        self._limits = limits
        self._bucket = TokenBucket()
        self._waiting: deque[str] = deque()
        self._batch_timer: asyncio.TimerHandle | None = None
        self._above_rate: Counter[str] = Counter()
        """The number of refusals above the rate since the last summary, by NAMESPACE/POD."""
        self._first_above_rate_at = 0.0

    @property
    def is_full(self) -> bool:
        """Whether so many lines wait that further calls must be refused. It takes very long lines."""
        limits = self._limits()
        return len(self._waiting) >= limits.burst + limits.open_calls + limits.calls_per_second

    def add(self, call: CallRecord) -> None:
        pod = call.pod
        line: dict[str, Any] = {
            "time": _timestamp(call.began_at),
            "vpc": self._vpc,
            "namespace": pod and pod.namespace,
            "pod": pod and pod.name,
            "service_account": pod and pod.service_account,
            "host": call.host,
            "method": call.method and call.method[:16],
            "path": call.path and call.path[:_LONGEST_PATH],
            "status": call.status,
            "ms": round((time.time() - call.began_at) * 1000),
        }
        if call.key_file is not None:
            line["key_file"] = call.key_file
        if call.error is not None:
            line["error"] = call.error
        self._waiting.append(json.dumps(line))
        if self._batch_timer is None:
            self._batch_timer = asyncio.get_running_loop().call_later(_BATCH_S, self._end_batch)

    def count_above_rate(self, pod: PodIdentity | None) -> None:
        """Count a refused call for the next summary. It gets no line of its own."""
        if not self._above_rate:
            self._first_above_rate_at = time.time()
        self._above_rate[f"{pod.namespace}/{pod.name}" if pod else "unknown"] += 1

    def tick(self) -> None:
        if time.time() - self._first_above_rate_at >= _SUMMARY_S:
            self._add_summary()
        self._write_within_rate()

    def close(self) -> None:
        """Write all that waits, because the VPC's object stops."""
        self._add_summary()
        while self._waiting:
            log.info("%s", self._waiting.popleft())

    def _end_batch(self) -> None:
        self._batch_timer = None
        self._write_within_rate()

    def _add_summary(self) -> None:
        if not self._above_rate:
            return
        line = {
            "time": _timestamp(self._first_above_rate_at),
            "vpc": self._vpc,
            "refused_above_rate": self._above_rate.total(),
            "top_pods": dict(self._above_rate.most_common(_PODS_IN_SUMMARY)),
        }
        self._waiting.append(json.dumps(line))
        self._above_rate.clear()

    def _write_within_rate(self) -> None:
        rate = self._limits().calls_per_second * BYTES_PER_CALL
        while self._waiting:
            cost = len(self._waiting[0]) + _PREFIX_BYTES
            # At a very low rate, a long line would never fit into a bucket of one second.
            if not self._bucket.take(rate, max(rate, cost), cost):
                break
            log.info("%s", self._waiting.popleft())


def _timestamp(seconds: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds))
