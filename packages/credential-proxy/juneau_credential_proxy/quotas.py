"""What keeps one VPC from starving the others of a worker: rates, open calls, and turns on the event loop."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from juneau_credential_proxy.refusal import Reason, Refusal
from juneau_credential_proxy.rules_file import Limits

_HANDSHAKES_PER_CALL: Final = 2
"""Handshakes have a higher rate than calls, so that a client above the rate still gets to read its 429."""


class TokenBucket:
    """Its rate and size are arguments of each call, because the operator can change them at any time."""

    def __init__(self) -> None:
        self._used = 0.0
        self._updated_at = time.monotonic()

    def take(self, per_second: float, size: float, cost: float = 1) -> bool:
        """Take `cost` tokens and return True, or return False if the bucket has fewer."""
        now = time.monotonic()
        self._used = max(0.0, min(self._used, size) - (now - self._updated_at) * per_second)
        self._updated_at = now
        if self._used + cost > size:
            return False
        self._used += cost
        return True


class VpcQuota:
    def __init__(self, limits: Callable[[], Limits]) -> None:
        self._limits = limits
        self._calls = TokenBucket()
        self._handshakes = TokenBucket()
        self._open_by_pod: Counter[str] = Counter()
        self._turn = asyncio.Lock()

    def take_call(self) -> bool:
        """Count a call, whether or not a rule allows it. Return False if it is above the VPC's rate."""
        limits = self._limits()
        return self._calls.take(limits.calls_per_second, limits.burst)

    def take_handshake(self) -> bool:
        limits = self._limits()
        rate = limits.calls_per_second * _HANDSHAKES_PER_CALL
        return self._handshakes.take(rate, limits.burst * _HANDSHAKES_PER_CALL)

    @contextmanager
    def open_call(self, pod_uid: str) -> Iterator[None]:
        """Count a call as open during this block. Raises Refusal if the Pod or its VPC has too many."""
        limits = self._limits()
        if self._open_by_pod[pod_uid] >= limits.open_calls_per_pod:
            raise Refusal(Reason.OPEN_CALLS, f"this Pod has {limits.open_calls_per_pod} open calls already")
        if self._open_by_pod.total() >= limits.open_calls:
            raise Refusal(
                Reason.OPEN_CALLS, f"this VPC has {limits.open_calls} open calls on this node already"
            )

        self._open_by_pod[pod_uid] += 1
        try:
            yield
        finally:
            self._open_by_pod[pod_uid] -= 1
            if not self._open_by_pod[pod_uid]:
                del self._open_by_pod[pod_uid]

    async def wait_for_turn(self) -> None:
        """Call this before each large piece of work. The VPC's connections then do one such piece in an
        iteration of the event loop, so a hundred downloads delay another VPC no more than one does.
        """
        async with self._turn:
            await asyncio.sleep(0)
