"""Writes, checks, retries and reports the node's nftables rules, ip rules and routes.

Any write can fail, as when memory is short, and other programs remove what we have written. Either way the
kernel lacks something that the node needs, and the cure is to write it again.

So an owner of rules only says how to check them, and how to write what it wants now. The keeper knows them
before their first write, and `restore` treats a failed write like missing rules.

If each owner retried in its own way, some case would always be missed. An owner may still make a small change
itself, such as one element of a set, and fall back to the whole write. There is one record of failures, which
`/readyz`, a lab, a takeover and a new Pod all read. A lab gives up only after three failures in a row.

Rules are not touched before their first write: until a new daemon has read the cluster, the rules of the
previous daemon are better than its own.

The daemon does not exit to get a retry, because a restart would also stop what works. It exits only if it
cannot set up `juneau0` at its start. A worker that had to start without a network is replaced once its rules
exist.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from enum import StrEnum
from pathlib import Path
from typing import Final, NamedTuple

from juneau.base.asyncio_helpers import postponed
from juneau.node.networking.drift_watch import DriftWatch
from juneau.node.networking.host_link import failing
from juneau.packetplane import PlaneError

_LASTING_AFTER_FAILURES: Final = 3


class Check(StrEnum):
    """The names in `/readyz`, in the order of repairs: what confines others comes first, and the link comes
    before the routes through it.
    """

    WORKERS = "workers"
    WORKER_PODS = "worker pods"
    BYPASS = "bypass"
    ORDER = "order"
    LINK = "link"
    ROUTES = "routes"
    PROBES = "probes"
    FIREWALL = "firewall"
    NODE_PORTS = "node ports"
    EGRESS_ADDRESSES = "egress addresses"
    ROUTED_CIDRS = "routed cidrs"
    ENCRYPTION = "encryption"


class KeptRules(NamedTuple):
    """Rules or routes that are written together. Both functions may raise PlaneError or OSError."""

    check: Check
    what: str
    """A description for the log, such as "routes through juneau0"."""
    are_intact: Callable[[], Awaitable[bool]]
    write: Callable[[], Awaitable[object]]
    """Writes all that the owner wants at the time of the call, whatever the kernel has."""


class RuleKeeper:
    def __init__(self) -> None:
        self.problems: dict[str, str] = {}
        """The error of each `Check` whose latest write has failed. The node is not ready while it has any."""
        self._failures_in_a_row: Counter[str] = Counter()
        self._kept: dict[Check, KeptRules] = {}
        self._namespaces: set[Path | None] = set()
        self._drift = DriftWatch()
        self._found_missing: dict[str, None] = {}

    @property
    def lasting_problems(self) -> list[str]:
        """All errors of `problems`, once retries have not cured one of them. Another may be its cause."""
        if max(self._failures_in_a_row.values(), default=0) < _LASTING_AFTER_FAILURES:
            return []
        return list(self.problems.values())

    def watch(self, netns: Path | None) -> None:
        """Check all rules soon after any change in this network namespace. None is the current one."""
        self._namespaces.add(netns)

    def keep(self, rules: KeptRules) -> None:
        """Restore these rules from now on. Until then, those of an earlier daemon stay as they are."""
        self._kept[rules.check] = rules

    async def write(self, rules: KeptRules) -> None:
        """Write these rules, and keep them from now on, even if this raises PlaneError."""
        self.keep(rules)
        with self.recording(rules.check), failing(f"write the {rules.what}"):
            await rules.write()

    @contextmanager
    def recording(self, check: Check) -> Iterator[None]:
        """Record in `problems` whether the block raises PlaneError."""
        try:
            yield
        except PlaneError as error:
            self.problems[check.value] = str(error)
            self._failures_in_a_row[check] += 1
            raise
        self.problems.pop(check, None)
        self._failures_in_a_row.pop(check, None)

    async def note_if_missing(self, rules: KeptRules) -> None:
        """Have `restore` report it if another process has removed these rules. A resync calls this before
        it writes them, which would hide the removal.
        """
        if rules.check in self._kept and rules.check not in self.problems:
            with suppress(PlaneError):  # it must not prevent the write
                if not await _are_intact(rules):
                    self._found_missing[rules.what] = None

    async def restore(self, lock: AbstractAsyncContextManager[object]) -> list[str]:
        """Write all rules that are missing, or whose latest write has failed. Return the descriptions of
        those that were found missing since the last result.

        `lock` keeps the owners from writing meanwhile, and is taken only if there is work. PlaneError is
        raised only after all rules were tried.
        """
        if await self._needs_repair():
            async with lock:
                await self._repair()

        restored = list(self._found_missing)
        self._found_missing.clear()
        return restored

    def close(self) -> None:
        """Stop keeping all rules. They stay in the kernel."""
        self._kept.clear()
        self._drift.close()

    async def _needs_repair(self) -> bool:
        if any(check in self.problems for check in self._kept):
            return True

        # To read the rules is expensive, so do it only if the kernel has announced a change.
        now = asyncio.get_running_loop().time()
        if not self._drift.is_check_due(self._namespaces, now):
            return False

        try:
            for rules in self._in_order():
                if not await _are_intact(rules):
                    return True
        except PlaneError:
            return True  # `_repair` reports it, and still checks the others
        self._drift.record_intact(now)
        return False

    async def _repair(self) -> None:
        errors: list[PlaneError] = []
        for rules in self._in_order():
            with postponed(PlaneError, errors):
                if rules.check in self.problems:
                    await self.write(rules)
                elif not await _are_intact(rules):  # again: the check without the lock may have met a write
                    self._found_missing[rules.what] = None
                    await self.write(rules)
        if errors:
            raise errors[0]

    def _in_order(self) -> list[KeptRules]:
        return [self._kept[check] for check in Check if check in self._kept]


async def _are_intact(rules: KeptRules) -> bool:
    with failing(f"check the {rules.what}"):
        return await rules.are_intact()
