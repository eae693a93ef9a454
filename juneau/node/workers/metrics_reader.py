"""Gets a package's own metrics from one of its workers, which cannot delay the scrape for long."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from juneau.node.workers.channel_to_worker import ChannelToWorker, NoAnswer
from juneau.worker_protocol.package_metrics import PackageMetrics, Quota, checked
from juneau.worker_protocol.shard import Shard

log = logging.getLogger(__name__)

_WAIT_S: Final = 1.0
"""How many seconds a scrape waits for a worker's metrics, before it uses the previous ones."""
_COLLECT_S: Final = 30.0
_FRAMING_BYTES: Final = 512 << 10
"""The bytes by which a worker's response may exceed the size limit for its package's metrics. They leave room
for error texts and the headers of messages.
"""
_MOST_LOGGED: Final = 3


class MetricsReader:
    def __init__(self, package: str, shard: Shard) -> None:
        self.labels = {"package": package, "worker": str(shard.number + 1)}
        """The labels `package` and `worker`, which give each worker its own series. Prometheus would misread
        a sum over the workers, which falls, but not to zero, when one of them restarts.
        """
        self._name = shard.worker_name(package)
        self._quota = Quota().share(shard.of)
        self._channel: ChannelToWorker | None = None
        self._reading: asyncio.Task[None] | None = None
        self._latest = PackageMetrics([], [])
        self._logged: set[str] = set()

    async def read(self, channel: ChannelToWorker | None) -> PackageMetrics:
        """Return the metrics of the serving process, or its previous ones if it responds late.

        `channel` leads to that process, or is None if no process serves.
        """
        if channel is not self._channel:  # the values of an earlier process must not come back
            self._channel = channel
            self._reading = None
            self._latest = PackageMetrics([], ["the worker has not responded yet"])
        if channel is None:
            return PackageMetrics([], ["the worker does not run"])
        if self._reading is None or self._reading.done():  # otherwise a scrape has waited for it already
            self._reading = asyncio.create_task(self._read(channel), name=f"metrics of {self._name}")
            await asyncio.wait([self._reading], timeout=_WAIT_S)
        return self._latest

    async def _read(self, channel: ChannelToWorker) -> None:
        try:
            rows = await channel.ask_within("metrics", _COLLECT_S, self._quota.bytes + _FRAMING_BYTES)
            found = await checked(rows, self.labels, self._quota)
        except NoAnswer as error:
            found = PackageMetrics([], [str(error)])
        if channel is self._channel:
            self._latest = found
            self._log(found.problems)

    def _log(self, problems: list[str]) -> None:
        """Log one warning that quotes up to three new problems.

        Each of `problems` is "METRIC: reason", and is new if that metric had none in the previous call. So a
        lasting problem is logged once, even if its reason changes.
        """
        by_metric = {text.partition(": ")[0]: text for text in problems}
        new = [text for name, text in by_metric.items() if name not in self._logged]
        if new:
            more = f"; and {len(new) - _MOST_LOGGED} more" if len(new) > _MOST_LOGGED else ""
            log.warning(
                "worker %s: metrics are left out: %s%s", self._name, "; ".join(new[:_MOST_LOGGED]), more
            )
        self._logged = set(by_metric)
