"""Leader election with a Kubernetes Lease.

Clocks of different machines differ, so the timestamps in the Lease are ignored. A candidate measures with its
own clock how long the Lease has not changed. The leader steps down before any candidate can consider the
Lease expired.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Final

from juneau.control.store.api_requests import Connection, timestamp
from juneau.control.store.interface import AlreadyExists, Conflict, NotFound, StoreError

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ElectionTimings:
    """The durations of an election in seconds. The defaults are those of Kubernetes' own controllers."""

    lease: float = 15.0
    """A Lease that was not renewed for this long has expired."""
    deadline: float = 10.0
    """A leader that could not renew its Lease for this long steps down."""
    retry: float = 2.0


_LONGEST_PAUSE: Final = 1.2
"""The longest time between two reads of the Lease by a waiting candidate, as a multiple of the retry interval
`ElectionTimings.retry`.
"""


class LeadershipLost(Exception):
    """This process must exit, because another one may be the leader now."""


class LeaderElection:
    def __init__(
        self,
        connection: Connection,
        namespace: str,
        name: str,
        identity: str,
        timings: ElectionTimings | None = None,
    ) -> None:
        """`identity` must be a name that no other process ever has."""
        self._connection = connection
        self._identity = identity
        self._timings = timings or ElectionTimings()
        self._leases_path = f"/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases"
        self._name = name
        self._lease: dict[str, Any] = {}
        """The Lease as it was last read."""
        self._seen_at = 0.0
        """The event loop's time at which a read last found the Lease changed. Its expiry is measured from
        then.
        """

    async def lead(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Wait until this process is the leader, and do `work`. Then release the Lease.

        If another process takes the Lease, or if it cannot be renewed in time, cancel `work` and raise
        LeadershipLost.
        """
        clock = asyncio.get_running_loop().time
        attempt_began_at = clock()
        has_logged_wait = False
        while not await self._try_to_acquire():
            if not has_logged_wait:
                log.info("%s waits until it can lead", self._identity)
                has_logged_wait = True

            # The jitter keeps candidates from trying in step. Wake up earlier if the Lease expires before
            # then.
            pause_s = self._timings.retry * random.uniform(0.8, _LONGEST_PAUSE)
            until_expiry_s = self._seen_at + self._expiry_s() - clock()
            if until_expiry_s > 0:  # otherwise the attempt has failed for another cause, so pause in full
                pause_s = min(pause_s, until_expiry_s)
            await asyncio.sleep(pause_s)
            attempt_began_at = clock()

        # Whichever task ends first ends the other: the work is over, or the Lease is lost.
        log.info("%s leads", self._identity)
        tasks = [asyncio.create_task(work()), asyncio.create_task(self._keep_renewing(attempt_began_at))]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()  # raises the task's exception, such as LeadershipLost
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            await self._release()

    async def _try_to_acquire(self) -> bool:
        """Take the Lease if it is free, and return whether this process has it. Errors are only logged."""
        try:
            async with asyncio.timeout(self._timings.deadline):
                return await self._acquire_if_free()
        except (StoreError, TimeoutError) as error:
            log.warning("lease %s: %s", self._name, str(error) or "timed out")
            return False

    async def _acquire_if_free(self) -> bool:
        """Take the Lease if it is free. Return whether this process has it."""
        await self._read_lease()
        spec = self._lease.get("spec") or {}
        holder = spec.get("holderIdentity")
        is_free = not holder or asyncio.get_running_loop().time() >= self._seen_at + self._expiry_s()
        if not is_free and holder != self._identity:
            return False

        transitions = spec.get("leaseTransitions") or 0
        if holder != self._identity:  # the Lease counts how often its holder has changed
            transitions += 1
        try:
            await self._write_lease(self._identity, transitions)
        except (AlreadyExists, Conflict):
            return False  # another one was faster
        return True

    def _expiry_s(self) -> float:
        """Return the seconds for which this process must have seen no change before the Lease is free.

        That is the Lease's duration less the longest pause between two reads, because the last change may
        have happened one pause before it was seen.
        """
        duration_s: float = (self._lease.get("spec") or {}).get("leaseDurationSeconds") or self._timings.lease
        return duration_s - _LONGEST_PAUSE * self._timings.retry

    async def _read_lease(self) -> None:
        """Read the Lease, and note the time if it has changed. A missing Lease is stored as an empty dict."""
        try:
            lease = await self._connection.request("GET", f"{self._leases_path}/{self._name}")
        except NotFound:
            lease = {}
        if lease != self._lease:
            self._lease = lease
            self._seen_at = asyncio.get_running_loop().time()

    async def _write_lease(self, holder: str, transitions: int) -> None:
        """Create or update the Lease with `holder` as its holder. With "", the Lease is free.

        Raise Conflict or AlreadyExists if another process has written it since our last read.
        """
        now = timestamp()
        spec = {
            "holderIdentity": holder,
            "leaseDurationSeconds": max(1, round(self._timings.lease)),
            "leaseTransitions": transitions,
            "acquireTime": now,
            "renewTime": now,
        }
        old_spec = self._lease.get("spec") or {}
        if old_spec.get("holderIdentity") == holder:  # it is only a renewal
            spec["acquireTime"] = old_spec.get("acquireTime", now)

        # The old metadata has the resource version, by which the API server detects a concurrent write.
        metadata = self._lease.get("metadata") or {"name": self._name}
        lease = {
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": metadata,
            "spec": spec,
        }
        if self._lease:
            self._lease = await self._connection.request("PUT", f"{self._leases_path}/{self._name}", lease)
        else:
            self._lease = await self._connection.request("POST", self._leases_path, lease)

    async def _keep_renewing(self, renewed_at: float) -> None:
        """Renew the Lease regularly, and raise LeadershipLost when that has failed for too long.

        `renewed_at` is the loop's time at which the last successful write began.
        """
        clock = asyncio.get_running_loop().time
        while True:
            await asyncio.sleep(self._timings.retry)
            began_at = clock()
            timeout = asyncio.timeout_at(renewed_at + self._timings.deadline)
            try:
                async with timeout:
                    if not await self._renew_once():
                        raise LeadershipLost(f"another process took the lease {self._name}")
                renewed_at = began_at
            except (StoreError, TimeoutError) as error:
                log.warning("renew lease %s: %s", self._name, str(error) or "timed out")
                # The timer may fire a little early, so the clock alone is not enough.
                if timeout.expired() or clock() >= renewed_at + self._timings.deadline:
                    raise LeadershipLost(f"the lease {self._name} could not be renewed") from error

    async def _renew_once(self) -> bool:
        """Renew the Lease. Return False if another process has it."""
        while self._is_ours():
            try:
                await self._write_lease(self._identity, self._lease["spec"]["leaseTransitions"])
            except Conflict:
                # Our copy is outdated, but the Lease may still be ours: the response to an earlier renewal
                # may have been lost, or somebody may have changed a label.
                await self._read_lease()
            else:
                return True
        return False

    def _is_ours(self) -> bool:
        return (self._lease.get("spec") or {}).get("holderIdentity") == self._identity

    async def _release(self) -> None:
        """Release the Lease. If this fails, the next leader waits until it has expired."""
        if not self._is_ours():
            return
        try:
            async with asyncio.timeout(self._timings.retry):
                await self._write_lease(holder="", transitions=self._lease["spec"]["leaseTransitions"])
        except (StoreError, TimeoutError) as error:
            log.info("release lease %s: %s", self._name, str(error) or "timed out")
