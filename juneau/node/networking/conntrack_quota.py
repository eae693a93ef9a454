"""Keeps the entries that Vpcs cause in the node's conntrack table within their quota. See decision 0040."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

from juneau.base.asyncio_helpers import in_thread
from juneau.base.interruptible_work import batched
from juneau.node.networking import conntrack, node_port_rules
from juneau.node.networking.host_link import GATEWAY_SOURCE
from juneau.node.networking.netns import run_inside
from juneau.packetplane import PlaneError
from juneau.packetplane.bpf.abi import ConntrackKey
from juneau.packetplane.flows.kernel_conntrack_gc import SWEEP_BATCH, ConntrackSweep
from juneau.packetplane.plane import PacketPlane
from juneau.packetplane.types import HOST_NAT_SOURCE

log = logging.getLogger(__name__)

_EVERY_S: Final = 2.0
_SHARE: Final = 0.1
"""The share of one CPU that the sweeps may take."""
_SOURCES: Final = frozenset({GATEWAY_SOURCE.packed, HOST_NAT_SOURCE.packed})
_NODE_PORTS: Final = node_port_rules.RANGE.network_address.packed[:2]


class ConntrackQuota:
    def __init__(self, plane: PacketPlane, netns: Path | None) -> None:
        """`netns` is the node's network namespace, or None for the current one."""
        self._sweep = ConntrackSweep(plane.maps, plane.program, delete_kernel_entries)
        self._netns = netns
        self._has_adopted = False

    async def run(self) -> None:
        """Periodically delete the conntrack entries of Vpcs' closed flows, until cancelled. An OSError or
        PlaneError is logged, and the next sweep tries again.
        """
        problem = ""
        while True:
            used_s = 0.0
            try:
                used_s = await in_thread(partial(run_inside, self._netns, self.sweep))
                problem = ""
            except (OSError, PlaneError) as error:
                if str(error) != problem:
                    log.error("delete the conntrack entries of closed flows: %s", error)
                problem = str(error)
            await asyncio.sleep(max(_EVERY_S, used_s / _SHARE))

    def sweep(self) -> float:
        """Delete the conntrack entries of Vpcs' closed flows in the current namespace, and return the seconds
        of CPU time used. The first call also charges the existing entries to their Vpcs' quotas.

        It blocks.
        """
        started = time.thread_time()
        self._sweep.set_table_size(conntrack.table_size())  # kube-proxy sets it when it starts
        self._sweep.run()
        if not self._has_adopted:
            for some in batched(_tuples_in_kernel(), SWEEP_BATCH):
                self._sweep.adopt(some)
            self._has_adopted = True
        return time.thread_time() - started


def _tuples_in_kernel() -> Iterator[ConntrackKey]:
    """Yield the tuples of the kernel's conntrack entries that belong to Vpcs.

    The kernel may still have such entries, which are charged to no quota.
    """
    for original, reply, _ in conntrack.entries():
        if original.src in _SOURCES:
            yield ConntrackKey(*original, is_reply=0)
        elif reply.src.startswith(_NODE_PORTS):
            yield ConntrackKey(*reply, is_reply=1)


def delete_kernel_entries(keys: list[ConntrackKey]) -> None:
    conntrack.delete_tuples(conntrack.Tuple._make(key[:-1]) for key in keys)
