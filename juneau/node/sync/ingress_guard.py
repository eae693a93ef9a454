"""Keeps other BPF programs, such as those of monitoring agents, from switching the packet plane off.

A program that runs before ours can pass a Pod's packet to the node's own network stack. Ours never does that
on the interface that received the packet. So an nftables rule drops all that arrives there, and a periodic
check makes our program the first again. See decision 0095.

The rule recognizes the Pods' interfaces by their interface group. A prefix of their names could match the
interfaces of other programs, and a set of interfaces would need a write for each Pod.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial
from typing import Final

from juneau.base.asyncio_helpers import in_thread
from juneau.control.api.resources import Key
from juneau.node.networking import host_link, nftables
from juneau.node.networking.rule_keeper import Check, KeptRules
from juneau.node.node import Node
from juneau.node.workers import egress_rules
from juneau.packetplane import PlaneError, PlaneSettings, tc_filters

log = logging.getLogger(__name__)

DISPLACED: Final = "ProgramDisplaced"
"""The reason of the Event."""
COUNTER: Final = "bypassed"
_EVERY_S: Final = 2.0
_CHAIN: Final = nftables.Chain(
    "bypassed",
    "filter hook prerouting priority -450",  # before reassembly and conntrack, which a Pod could fill
    (f"iifgroup {tc_filters.INTERFACE_GROUP} counter name {COUNTER} drop",),
)


def rules(plane: PlaneSettings) -> nftables.Rules:
    """Return the rule. It shares the table of the workers' rules, which every release's uninstall removes."""
    table = egress_rules.rules(plane.tap_name, plane.tunnel_port).table
    return nftables.Rules(table, (_CHAIN,), counters=(COUNTER,))


class IngressGuard:
    def __init__(self, node: Node, name: str) -> None:
        """`name` is that of the Node, which gets the Events."""
        self._node = node
        self._key = Key("Node", name)
        self._rules = rules(node.plane.settings)

    async def start(self) -> None:
        """Write the rule, and check the order of programs. While either fails, the daemon is not ready."""
        rule = KeptRules(
            Check.BYPASS,
            "nftables rule for bypassed packets",
            partial(in_thread, self._rules.are_there),
            partial(in_thread, self._rules.write),
        )
        self._node.keeper.watch(None)
        with suppress(PlaneError):  # the keeper reports it, and tries again
            await self._node.keeper.write(rule)
        await self._check()

    async def run(self) -> None:
        """Check the order of programs until cancelled. The kernel announces no change of it."""
        while True:
            await asyncio.sleep(_EVERY_S)
            await self._check()

    async def _check(self) -> None:
        with suppress(OSError):  # the counter keeps its value until the next check
            counters = await in_thread(self._rules.table.counters)
            self._node.plane.counters[f"nft.{COUNTER}"] = counters.get(COUNTER, 0)

        keeper = self._node.keeper
        earlier_problem = keeper.problems.get(Check.ORDER)
        try:
            with keeper.recording(Check.ORDER), host_link.failing("guard the packet plane's interfaces"):
                await self._keep_first()
        except PlaneError as error:
            if str(error) != earlier_problem:
                log.error("%s", error)

    async def _keep_first(self) -> None:
        displacements = await in_thread(self._node.plane.keep_first)
        if not displacements:
            return

        # An agent attaches to all interfaces, so one is named, preferably one that is still affected.
        ifname, cause, failure = max(displacements, key=lambda displacement: displacement.failure)
        others = f" and {len(displacements) - 1} more" if len(displacements) > 1 else ""
        outcome = f"it cannot run first: {failure}" if failure else "it runs first again"
        message = (
            f"juneau's BPF program was displaced on {ifname}{others}: {cause}; {outcome}"
            " (make that program skip juneau's interfaces; see docs/reference/cluster.md#other-bpf-programs)"
        )
        self._node.events.warn(self._key, DISPLACED, message)
        if failure:
            raise PlaneError(message)
