"""Applies the egress rules to the Pods whose launchers are attached.

A Unix socket belongs to the network namespace of the process that has connected, so the daemon finds a
worker's Pod without believing the worker.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import socket
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import Final

from juneau.base.asyncio_helpers import in_thread
from juneau.model.link_local_service_addresses import parse_identity_service
from juneau.model.service_declaration import DeclaredPackage
from juneau.node.networking.host_link import failing
from juneau.node.networking.netns import run_inside
from juneau.node.networking.nftables import Rules
from juneau.node.networking.rule_keeper import Check, KeptRules, RuleKeeper
from juneau.node.workers import egress_rules
from juneau.packetplane import PlaneError
from juneau.packetplane.types import PlaneSettings

_SIOCGSKNS: Final = 0x894C
_OWN_NETNS: Final = Path("/proc/thread-self/ns/net")


class PodConfinement:
    def __init__(self, plane: PlaneSettings, netns: Path | None, keeper: RuleKeeper) -> None:
        """`netns` is the node's network namespace, or None for the current one."""
        self._plane = plane
        self._netns = netns
        self._keeper = keeper
        self._table = egress_rules.table_for_pods(plane.tap_name)
        what = f"rules of the nftables table {self._table}"
        self._kept = KeptRules(Check.WORKER_PODS, what, self._has_rules, self._write_rules)
        self._addresses: dict[socket.socket, list[IPv4Address | IPv6Address]] = {}
        """Those of each launcher's Pod."""
        self._cluster_dns: Collection[IPv4Address] = ()
        self._api_server: IPv4Address | None = None
        self._keeps_earlier = True
        """Whether Pods that an earlier daemon has confined may still attach."""
        self._is_in_use = False
        self._written: Rules | None = None
        self._writing = asyncio.Lock()

    async def add(self, link: socket.socket, package: DeclaredPackage) -> None:
        """Confine the Pod at the other end of `link`, or apply its new grants. Raises PlaneError."""
        with failing("write the egress rules of its Pod"):
            netns = fcntl.ioctl(link, _SIOCGSKNS)
            try:
                addresses = await in_thread(partial(self._confine, Path(f"/proc/self/fd/{netns}"), package))
            finally:
                os.close(netns)
        if link.fileno() < 0:  # its launcher has hung up meanwhile
            return

        self._addresses[link] = addresses
        self._is_in_use = True
        self._keeper.watch(self._netns)
        await self._keeper.write(self._kept)

    def _confine(self, netns: Path, package: DeclaredPackage) -> list[IPv4Address | IPv6Address]:
        if netns.samefile(_OWN_NETNS) or netns.samefile(self._netns or _OWN_NETNS):
            raise PlaneError("it uses the node's network (run it in a Pod without hostNetwork)")
        try:
            granted = list(map(parse_identity_service, package.identity_services))
        except ValueError as error:  # it was stored while no webhook checked this kind
            raise PlaneError(f"ServicePackage {package.name}: {error}") from None
        run_inside(netns, egress_rules.inside_pod(package.name, self._plane.tunnel_port, granted).write)
        return run_inside(netns, _own_addresses)

    async def remove(self, link: socket.socket) -> None:
        """Open the node to a Pod's addresses again, because other Pods will get them."""
        if self._addresses.pop(link, None) is not None:
            await self._update()

    async def allow(self, cluster_dns: Collection[IPv4Address], api_server: IPv4Address | None) -> None:
        if (cluster_dns, api_server) != (self._cluster_dns, self._api_server):
            self._cluster_dns, self._api_server = cluster_dns, api_server
            await self._update()

    async def forget_earlier(self) -> None:
        """Remove the addresses that only an earlier daemon has known. Raises PlaneError."""
        self._keeps_earlier = False
        async with self._writing:
            if not self._is_in_use:
                with failing(f"read the nftables table {self._table}"):
                    await in_thread(lambda: run_inside(self._netns, self._remove_table))
        await self._update()

    def _remove_table(self) -> None:
        if self._table.has_rules():  # which is much cheaper than an attempt to remove it
            self._table.remove()

    def freeze(self) -> None:
        """Leave the rules as they are, for the next daemon."""
        self._is_in_use = False

    async def _update(self) -> None:
        if self._is_in_use:
            with suppress(PlaneError):  # the keeper reports it, and tries again
                await self._keeper.write(self._kept)

    async def _has_rules(self) -> bool:
        async with self._writing:
            rules = self._written
            return rules is not None and await in_thread(lambda: run_inside(self._netns, rules.are_there))

    async def _write_rules(self) -> None:
        async with self._writing:
            pods = {address for of_pod in self._addresses.values() for address in of_pod}
            rules = egress_rules.for_pods(self._plane.tap_name, pods, self._cluster_dns, self._api_server)
            rules = replace(rules, keeps_elements=self._keeps_earlier)
            await in_thread(lambda: run_inside(self._netns, rules.write))
            self._written = rules


def _own_addresses() -> list[IPv4Address | IPv6Address]:
    from pyroute2 import IPRoute

    with IPRoute() as kernel:
        texts = [each.get_attr("IFA_LOCAL") or each.get_attr("IFA_ADDRESS") for each in kernel.get_addr()]
    return [address for address in map(ip_address, texts) if not address.is_loopback]
