"""Observes which egress addresses this node holds. Forwarding and failover do not depend on it."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Collection, Iterator
from functools import partial
from ipaddress import IPv4Address
from typing import Final

from juneau.base.asyncio_helpers import in_thread
from juneau.model.egress_addresses import is_supported_interface
from juneau.node.features.egress_addresses import EgressAddresses
from juneau.node.features.nat_gateway_allowlists import Gateway
from juneau.node.networking import local_addresses
from juneau.node.networking.conntrack_quota import delete_kernel_entries
from juneau.node.networking.local_addresses import LocalAddress
from juneau.node.node import Node
from juneau.packetplane.bpf import abi
from juneau.packetplane.flows import relayed_flows
from juneau.services.metrics import Family

log = logging.getLogger(__name__)

_POLL_S: Final = 1.0


class EgressHolder:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._feature = node.feature(EgressAddresses)
        self._held: dict[IPv4Address, LocalAddress | None] = {}
        """Each egress address at the last check, with None if the node did not hold it."""
        self._checked_ns = 0
        self._main_interface: str | None = None
        node.collectors["egress addresses"] = self._families

    async def run(self) -> None:
        """Check the node's addresses until cancelled. It sleeps while the cluster has no egress address."""
        while True:
            await self._feature.has_addresses.wait()
            try:
                await self._check()
            except OSError as error:
                log.error("check which egress addresses the node holds: %s", error)
            await asyncio.sleep(_POLL_S)

    async def _check(self) -> None:
        sources = self._feature.sources
        started_ns = time.monotonic_ns()
        own_node = self._node.view.machines.get(self._node.view.node)
        local = await asyncio.to_thread(local_addresses.read, own_node.address if own_node else None)
        held = {address: local.get(address) for address in sources}

        if own_node and own_node.address in local:
            self._main_interface = local[own_node.address].interface

        # At the first check, an absent address may have left while no daemon ran.
        changed = [address for address, _ in held.items() - self._held.items()]
        lost = [int(sources[address]) for address in changed if not held[address]]
        returned = [int(sources[address]) for address in changed if held[address] and self._held.get(address)]
        if lost:
            await in_thread(partial(self._end_flows, lost, started_ns))
        if returned:  # it was away between two checks
            await in_thread(partial(self._end_flows, returned, self._checked_ns))

        for address in changed:
            if held[address]:
                log.info("the node holds the egress address %s", address)
            elif self._held.get(address):
                log.info("the node no longer holds the egress address %s", address)
        self._held = held
        self._checked_ns = started_ns

    def _end_flows(self, sources: Collection[int], before_ns: int) -> None:
        """Connections go on through the next holder. If the address came back, conntrack would drop their
        packets as outside the window that it remembers.
        """
        plane = self._node.plane
        flows = plane.maps.opened[abi.ENDPOINT_FLOW_MAP]
        ended = relayed_flows.remove(flows, plane.program.removal_fd, sources, before_ns)
        delete_kernel_entries(ended)

    def _can_relay(self, address: IPv4Address, vpc_name: str) -> bool:
        vpc = self._node.view.vpcs.get(vpc_name)
        if vpc is None or address not in vpc.egress_addresses:  # another Vpc may have it by now
            return False

        held = self._held.get(address)
        return held is not None and is_supported_interface(held.interface, self._main_interface)

    def _families(self) -> Iterator[Family]:
        gateways = self._node.view.all(Gateway).values()
        values = {
            (gateway.vpc, str(gateway.address)): int(self._can_relay(gateway.address, gateway.vpc))
            for gateway in gateways
            if gateway.address
        }
        text = "1 if this node holds the egress address of a NATGateway. The sum of all nodes should be 1."
        yield Family("egress_address_held", text, ("vpc", "address"), values)
