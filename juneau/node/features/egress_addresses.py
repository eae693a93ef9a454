"""Prepares the node to send to each egress address of the cluster, and to relay for it.

Any node may get an address at any time, so this does not depend on the node's Pods. See decision 0100.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from hashlib import blake2b
from ipaddress import IPv4Address
from typing import Any, Final

from juneau.control.api.resources import Key
from juneau.model import egress_addresses
from juneau.model.cluster import ClusterView, Machine, Vpc
from juneau.node.features.base import Feature, FeatureContext
from juneau.node.features.tracked_lookup import Lookup
from juneau.node.networking import egress_address_rules
from juneau.node.networking.host_link import EGRESS_SOURCES
from juneau.node.networking.rule_keeper import Check, KeptRules
from juneau.packetplane import PlaneError
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps.map_entries import MapEntry

_ALL: Final = "all"
"""The only key. A cluster has few addresses, and only the operator changes them."""


class EgressAddresses(Feature[str]):
    triggers = (Vpc, Machine)

    def __init__(self, context: FeatureContext) -> None:
        super().__init__(context)
        self.sources: Mapping[IPv4Address, IPv4Address] = {}
        """The link-local source of each egress address, as nftables has it."""
        self.has_addresses = asyncio.Event()
        self._wanted_sources: Mapping[IPv4Address, IPv4Address] = {}
        """Like `sources`, but also with the addresses whose rules could not be written yet."""
        self._rules = KeptRules(
            Check.EGRESS_ADDRESSES, "rules for egress addresses", self._has_rules, self._write_rules
        )

    @property
    def _problem(self) -> str:
        return self.keeper.problems.get(Check.EGRESS_ADDRESSES, "")

    def keys(self, view: ClusterView, item: Vpc | Machine) -> Iterator[str]:
        if isinstance(item, Vpc):
            if item.egress_addresses:
                yield _ALL
            return

        addresses = set(egress_addresses.listed(view))
        if item.address in addresses or (addresses and item.name == view.node):
            yield _ALL

    async def all_keys(self, view: ClusterView) -> Iterable[str]:
        return [_ALL]

    async def apply_change(self, view: ClusterView, versions: Sequence[Any]) -> Iterable[str]:
        if not await super().apply_change(view, versions):
            return ()

        # Most changes of a Vpc leave its addresses alone, and the rules depend on nothing else.
        are_rules_current = not self._problem and self.sources.keys() == egress_addresses.usable(view).keys()
        return [_ALL] if are_rules_current else await self.apply_all(view)

    async def apply_all(self, view: ClusterView) -> Iterable[str]:
        """Write the rules before the map entries, so BPF never uses a source that means another address."""
        if not self.plane.settings.tunnel_name:
            return ()

        in_bpf = self._sources_in_bpf()
        sources = allocate_sources(egress_addresses.usable(view), in_bpf)
        self._wanted_sources = sources
        try:
            await self.keeper.write(self._rules)
        except PlaneError:  # `after_write` raises it: the other features must still apply this change
            sources = {address: source for address, source in sources.items() if address in in_bpf}

        self.sources = sources
        if sources:
            self.has_addresses.set()
        else:
            self.has_addresses.clear()
        return [_ALL]

    def _sources_in_bpf(self) -> dict[IPv4Address, IPv4Address]:
        """The map is pinned, so an address keeps its source, and its connections, when the daemon
        restarts.
        """
        entries = self.plane.maps.opened[abi.EGRESS_MAP].items()
        return {
            IPv4Address(abi.from_u32(key)): IPv4Address(abi.EgressValue.unpack(value).source)
            for key, value in entries.items()
        }

    def entries(self, cluster: Lookup, key: str) -> Iterable[MapEntry]:
        own_node = cluster.view.machines.get(cluster.view.node)
        if own_node is None or not self.plane.settings.tunnel_name:
            return

        for address, vpc in egress_addresses.usable(cluster.view).items():
            source = self.sources.get(address)
            if source is None:
                cause = (
                    self._problem or f"the cluster has more than {egress_addresses.MAX_PER_CLUSTER} of them"
                )
                cluster.warn(
                    Key("Vpc", vpc.name), "EgressAddressFailed", f"egress address {address}: {cause}"
                )
                continue

            tunnel = self.plane.vxlan_ifindex
            value = abi.EgressValue(vpc_tag(vpc.uid), vpc.vpc_id, int(source), int(own_node.address), tunnel)
            yield MapEntry(abi.EGRESS_MAP, abi.u32(int(address)), value.pack())

    async def after_write(self, view: ClusterView, keys: Collection[str], *, is_all: bool) -> None:
        if self._problem:
            raise PlaneError(self._problem)

    async def _has_rules(self) -> bool:
        if not self._wanted_sources or self.in_host_netns is None:
            return True
        return await self.in_host_netns(partial(egress_address_rules.are_there, self._wanted_sources))

    async def _write_rules(self) -> None:
        if self.in_host_netns is None:
            return
        if self._wanted_sources or self._sources_in_bpf():
            await self.in_host_netns(partial(egress_address_rules.write, self._wanted_sources))
        else:
            await self.in_host_netns(egress_address_rules.remove)


def allocate_sources(
    addresses: Iterable[IPv4Address], in_use: Mapping[IPv4Address, IPv4Address]
) -> dict[IPv4Address, IPv4Address]:
    """Return a link-local source for each address, while there are any. An address keeps that of `in_use`.

    The source of a removed address is not given to another one while BPF has it in use.
    """
    free = set(EGRESS_SOURCES) - set(in_use.values())
    sources = {}
    for address in sorted(addresses):
        if address in in_use:
            sources[address] = in_use[address]
        elif free:
            # Not simply the lowest, whose last address may still have conntrack entries.
            preferred = EGRESS_SOURCES[int(address) % EGRESS_SOURCES.num_addresses]
            sources[address] = preferred if preferred in free else min(free)
            free.remove(sources[address])
    return sources


def vpc_tag(uid: str) -> bytes:
    """Return what identifies a VPC in the tunnel. Unlike its id, it is never reused, and cannot be
    guessed.
    """
    unicast = b"\x02"  # the tag begins the frame's destination MAC
    return unicast + blake2b(uid.encode(), digest_size=7, person=b"juneau egress").digest()
