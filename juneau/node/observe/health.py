"""Whether the node daemon works: the checks of `/healthz`, `/readyz` and `/livez`.

No check depends on the API server or on an external server. A restart would not fix them, and it would stop
the services of all Pods.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, TypeAlias

from juneau.node.node import Node

MAX_LAG_S: Final = 5.0
_TICK_S: Final = 1.0

Checks: TypeAlias = dict[str, str]
"""What is wrong, by the name of each check. The text is "" for a check that passes."""


class Health:
    """The health checks of a node. Call `start` on the node's event loop, and `stop` in any case."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.cni_problem: Callable[[], str] = lambda: ""
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._due = 0.0
        self._lag_s = 0.0

    def start(self) -> None:
        self._due = self._loop.time() + _TICK_S
        self._timer = self._loop.call_at(self._due, self._tick)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _tick(self) -> None:
        self._lag_s = max(0.0, self._loop.time() - self._due)
        self.start()

    @property
    def lag_s(self) -> float:
        """The event loop's lag in seconds: how late it ran the latest of the timers that fire each second, or
        how long the next one is overdue, if that is more.
        """
        return max(self._lag_s, self._loop.time() - self._due) if self._timer else 0.0

    def probes(self) -> dict[str, Callable[[], Checks]]:
        """Return, by HTTP path, the function that runs its checks. `/healthz` has no checks: it is enough
        that the event loop responds.
        """
        return {"/healthz": dict, "/readyz": self.ready, "/livez": self.live}

    def ready(self) -> Checks:
        plane = self._node.plane
        bare = ", ".join(plane.without_filter())
        return {
            "caches": "" if self._node.has_synced else "not all objects were read from the API server yet",
            "tap": self._why_unread(),
            "bpf": f"the program could not be attached to {bare} (see the log)" if bare else "",
            "maps": plane.maps.refusal,
            "cni": self.cni_problem(),
            **self._node.problems,
        }

    def _why_unread(self) -> str:
        built_in = self._node.workers.built_in
        if built_in is None:
            return "the built-in services are not started"
        if built_in.serving:
            return ""
        return built_in.problem or "the built-in services are starting"

    def live(self) -> Checks:
        lag_s = self.lag_s
        return {"loop": "" if lag_s < MAX_LAG_S else f"the event loop stood still for {lag_s:.1f} s"}
