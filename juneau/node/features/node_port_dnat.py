"""Keeps the nftables elements for node ports and load balancers in sync with the Services.

A tenant's Service can have thousands of pairs of address and port, each of which is an element of an nftables
map. Rewriting the table for each change would delay all tenants. And DNAT applies only to a flow's first
packet: after a change, conntrack keeps sending a UDP client to the old target.

So `_claims` holds what the Services want, `_written` what the kernel has, and only the difference is written,
in short transactions. The conntrack entries of changed ports are deleted in the background. After any
failure, the kernel's state counts as unknown, and the next write compares the whole table.

A change here must keep these rules:

- A change costs as much as the elements of its own Service, and later changes can overtake a large one.
- `_written` changes only after the kernel has accepted the transaction.
- Dumps of the conntrack table, which are slow, take a bounded share of the time.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from functools import partial
from ipaddress import IPv4Network
from itertools import islice
from typing import Final, TypeAlias, TypeVar

from juneau.base.interruptible_work import batched
from juneau.base.time_slices import paced
from juneau.model.ids import Protocol
from juneau.node.features.base import HostNetnsRunner
from juneau.node.networking import nft_elements, node_port_rules
from juneau.node.networking.host_link import failing
from juneau.node.networking.nft_elements import AT_ONCE, Element
from juneau.node.networking.nftables import Rules
from juneau.node.networking.rule_keeper import Check, KeptRules, RuleKeeper

log = logging.getLogger(__name__)

ServiceName: TypeAlias = tuple[str, str]
"""The namespace and the name of a Service."""
NODE: Final[ServiceName] = "", ""
"""The placeholder Service name that owns the nftables elements for the node's own addresses."""

_FLUSH_SHARE: Final = 0.2
"""The share of the time that dumps of the conntrack table may take."""
_RETRY_S: Final = 5.0
_REPEAT_AFTER_S: Final[tuple[float, ...]] = 2.0, 8.0, 50.0
"""The pauses in seconds between three further deletions of a changed UDP port's stale conntrack entries.
kube-proxy may still have the rule for a Service that has moved into a Vpc, and it leaves its conntrack
entries behind when it removes that rule.
"""
_T = TypeVar("_T")


class Dnat:
    def __init__(
        self, in_host_netns: HostNetnsRunner, admits: Callable[[int, bytes], bool], keeper: RuleKeeper
    ) -> None:
        """`admits(node_port, client)` returns whether the Service's `loadBalancerSourceRanges` allow a
        client's packed IPv4 address.
        """
        self._in_host_netns = in_host_netns
        self._admits = admits
        self._keeper = keeper
        what = f"rules of the nftables table {node_port_rules.TABLE}"
        self._rules = KeptRules(Check.NODE_PORTS, what, self.is_there, self._resync)
        self._dnat_rules = node_port_rules.RULES
        self._cluster_ip_clients: tuple[IPv4Network, ...] = ()
        self._owned: dict[ServiceName, dict[Element, bytes]] = {}
        self._claims: dict[Element, dict[ServiceName, bytes]] = {}
        """The value that each Service wants for an element. If several want one, the first by name gets it.
        """
        self._written: dict[Element, bytes] = {}
        self._is_known = False
        """Whether the kernel is known to be in sync: its elements equal `_written`, and the rules exist
        unless `_written` is empty. False at the start."""
        self._samples: dict[str, dict[Element, None]] = {}
        """The elements of `_written`, grouped by their nftables set, the oldest first."""
        self._lock = asyncio.Lock()
        self._backlog: dict[Element, None] = {}
        self._writing: asyncio.Task[None] | None = None
        self._to_flush: set[node_port_rules.Port] = set()
        self._to_repeat: set[node_port_rules.Port] = set()
        """The UDP ports whose elements have changed, and whose stale conntrack entries wait to be deleted.
        That deletion is then repeated after each pause of `_REPEAT_AFTER_S`.
        """
        self._repeating: set[asyncio.Task[None]] = set()
        self._flushing: asyncio.Task[None] | None = None
        self._next_flush_at = 0.0

    @property
    def is_idle(self) -> bool:
        """Whether no background task is writing elements or deleting stale conntrack entries. Repeated
        flushes of UDP ports that are scheduled for later do not count.
        """
        return self._writing is None and self._flushing is None

    def set_cluster_ip_clients(self, pod_cidrs: tuple[IPv4Network, ...]) -> None:
        """Say whose connections to ClusterIPs are DNATed, besides the node's. The next `write` applies it."""
        if pod_cidrs != self._cluster_ip_clients:
            self._cluster_ip_clients = pod_cidrs
            self._dnat_rules = node_port_rules.rules_with_cluster_ips(pod_cidrs)
            self._is_known = False

    async def put(self, owner: ServiceName, elements: Iterable[tuple[Element, bytes]]) -> list[Element]:
        """Replace the elements and values that the Service `owner` wants, without writing to the kernel.
        Return the added, changed and removed elements, to be passed to `write`.
        """
        old = dict(self._owned.get(owner, {}))
        new = dict[Element, bytes]()
        changed = []
        async for some in _in_steps(elements):
            for element, value in some:
                new[element] = value
                self._claims.setdefault(element, {})[owner] = value
                if old.pop(element, None) != value:
                    changed.append(element)
        async for gone in _in_steps(old):
            for element in gone:
                del self._claims[element][owner]
                if not self._claims[element]:
                    del self._claims[element]
        if new:
            self._owned[owner] = new
        else:
            self._owned.pop(owner, None)
        return [*changed, *old]

    async def write(self, changed: Sequence[Element]) -> None:
        """Write the first batch of the `changed` elements to the kernel, and leave the rest to a background
        task, which later changes can overtake.

        If the kernel's state is unknown or the batch fails, the whole table is resynced. Raises PlaneError if
        that fails, and the keeper then resyncs again.
        """
        if self._is_known and self._is_needed and changed:
            if not self._written:
                with self._keeper.recording(Check.NODE_PORTS):
                    await self._resync(only=[*self._owned.get(NODE, ()), *changed[:AT_ONCE]])
            await self._try_commit(changed[:AT_ONCE])
            self._backlog |= dict.fromkeys(changed[AT_ONCE:])
            if self._backlog and self._writing is None:
                self._writing = asyncio.create_task(self._keep_writing(), name="write node ports")
        if not self._is_known or (self._written and not self._is_needed):
            await self._keeper.write(self._rules)

    async def is_there(self) -> bool:
        """Return False if another process has flushed a chain or a map, or if a transaction has failed.
        Raises OSError if nftables cannot be read.

        It checks only the oldest element of each map, because one that was added after a flush is never the
        oldest.
        """
        async with self._lock:
            if not self._written:
                return True
            if not self._is_known:
                return False
            samples = [next(iter(each)) for each in self._samples.values() if each]
            return await self._in_host_netns(partial(_is_there, self._dnat_rules, samples))

    async def flush_owner(self, owner: ServiceName) -> None:
        """Delete, in the background, the conntrack entries of clients that a Service's source ranges no
        longer allow.
        """
        await self._flush_all(self._owned.get(owner, ()))

    async def close(self) -> None:
        running = [task for task in (self._writing, self._flushing, *self._repeating) if task]
        tasks = [task for task in running if task.cancel()]
        await asyncio.gather(*tasks, return_exceptions=True)

    @property
    def _is_needed(self) -> bool:
        return any(owner != NODE for owner in self._owned)

    async def _resync(self, only: Sequence[Element] | None = None) -> None:
        """Resync the kernel's table with what the Services want, or remove it if they want nothing.

        With `only`, an element that the kernel lacks is added only if it is in `only`. Those that the kernel
        has are still updated or deleted.
        """
        async with self._lock:
            self._is_known = False
            with failing("write the nftables rules for node ports"):
                await (self._write_table(only) if self._is_needed else self._remove_table())
            self._is_known = True
            # Flush all UDP ports: elements that were removed while no daemon ran, or before it could flush
            # their conntrack entries, are not recorded anywhere.
            self._flush_ports({node_port_rules.ALL_UDP})

    async def _write_table(self, only: Sequence[Element] | None) -> None:
        self._written = await self._in_host_netns(node_port_rules.declare)
        self._samples = {}
        async for some in _in_steps([*self._written, *(self._claims if only is None else only)]):
            await self._commit(some)
        await self._in_host_netns(self._dnat_rules.write)
        await self._flush_all(self._written)  # packets may have come while the rules were missing

    async def _remove_table(self) -> None:
        self._backlog.clear()
        await self._in_host_netns(node_port_rules.remove)
        await self._flush_all(self._written)
        self._written = {}
        self._samples = {}

    async def _flush_all(self, elements: Iterable[Element]) -> None:
        async for some in _in_steps(elements):
            self._flush(some)

    def _flush(self, elements: Iterable[Element]) -> None:
        """Delete the conntrack entries that a change of these elements made stale, in the background."""
        ports = set(filter(None, map(node_port_rules.port_to_flush, elements)))
        self._to_repeat.update(port for port in ports if port[0] == Protocol.UDP)
        self._flush_ports(ports)

    def _flush_ports(self, ports: set[node_port_rules.Port]) -> None:
        self._to_flush |= ports
        if self._to_flush and self._flushing is None:
            self._flushing = asyncio.create_task(self._keep_flushing(), name="flush conntrack entries")

    def _schedule_repeats(self) -> None:
        async def repeat() -> None:
            for pause_s in _REPEAT_AFTER_S:
                await asyncio.sleep(pause_s)
                self._flush_ports(ports)

        ports = self._to_repeat
        self._to_repeat = set()
        if ports and self._written:
            task = asyncio.create_task(repeat(), name="flush conntrack entries again")
            self._repeating.add(task)
            task.add_done_callback(self._repeating.discard)

    async def _keep_writing(self) -> None:
        try:
            while some := list(islice(self._backlog, AT_ONCE)):
                for element in some:
                    del self._backlog[element]
                await self._try_commit(some)
                await asyncio.sleep(0)
        finally:
            self._writing = None

    async def _try_commit(self, elements: Iterable[Element]) -> None:
        async with self._lock:
            try:
                if self._is_known and self._written:
                    await self._commit(elements)
            except OSError as error:  # mostly, another process has removed something
                log.debug("write elements of %s: %s", node_port_rules.TABLE, error)
                self._is_known = False

    def _wanted_value(self, element: Element) -> bytes | None:
        claims = self._claims.get(element)
        return claims[min(claims)] if claims else None

    async def _commit(self, elements: Iterable[Element]) -> None:
        """Give these elements their wanted values in the kernel, in one transaction. Raises OSError."""
        wanted = {each: self._wanted_value(each) for each in elements}
        changed = {each: value for each, value in wanted.items() if value != self._written.get(each)}
        deleted = [each for each in changed if each in self._written]
        added = {each: value for each, value in changed.items() if value is not None}
        if changed:
            await self._in_host_netns(partial(nft_elements.commit, node_port_rules.TABLE, deleted, added))
        for each in deleted:
            del self._written[each]
            self._samples.get(each.set, {}).pop(each, None)
        self._written |= added
        for each in wanted:
            if each in self._written:
                self._samples.setdefault(each.set, {})[each] = None
        self._flush(changed)

    async def _keep_flushing(self) -> None:
        """Delete the stale conntrack entries of the ports in `_to_flush`, until that set is empty. Ports that
        are added during a dump of the conntrack table are handled together by the next dump.
        """
        try:
            while self._to_flush:
                await asyncio.sleep(self._next_flush_at - time.monotonic())
                async with self._lock:  # not in the middle of a resync
                    ports = self._to_flush
                    self._to_flush = set()
                    written = self._written
                    self._schedule_repeats()
                started = time.monotonic()
                try:
                    await self._in_host_netns(
                        partial(node_port_rules.flush_outdated, ports, written, self._admits)
                    )
                    self._next_flush_at = started + (time.monotonic() - started) / _FLUSH_SHARE
                except OSError as error:
                    log.warning("delete outdated conntrack entries of node ports: %s", error)
                    self._to_flush |= ports
                    self._next_flush_at = time.monotonic() + _RETRY_S
        finally:
            self._flushing = None


def _in_steps(items: Iterable[_T]) -> AsyncIterator[list[_T]]:
    return paced(batched(items, AT_ONCE))


def _is_there(rules: Rules, samples: Iterable[Element]) -> bool:
    return rules.are_there() and all(nft_elements.has(node_port_rules.TABLE, each) for each in samples)
