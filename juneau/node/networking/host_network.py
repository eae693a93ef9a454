"""Connects the host network, which is Vpc `default`, to the packet plane, and keeps its routes and rules."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Final, TypeVar

from juneau.base.asyncio_helpers import postponed
from juneau.model import egress_addresses, egress_destinations
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC, ClusterView, Item, Machine
from juneau.node.networking import (
    egress_address_rules,
    host_link,
    nat_gateway_rules,
    node_address_sets,
    node_port_rules,
    probe_routes,
    underlay_firewall,
)
from juneau.node.networking.host_link import HostLink
from juneau.node.networking.netns import run_inside
from juneau.node.networking.nftables import Rules
from juneau.node.networking.node_address_sets import NodeSets
from juneau.node.networking.probe_routes import Target
from juneau.node.networking.rule_keeper import Check, KeptRules, RuleKeeper
from juneau.node.networking.wireguard import host_link_mtu
from juneau.packetplane import Nic, PlaneError
from juneau.packetplane.plane import PacketPlane
from juneau.packetplane.types import HOST_LINK_ADDRESS

log = logging.getLogger(__name__)

_SHARED_PORT: Final = (
    "probes and hooks of a Subnet's Pod at %s:%d reach the ordinary %s, which has this address and port too"
    " (give the Subnet addresses outside the cluster's Pod range)"
)
_LINK: Final = f"interface {host_link.IFNAME} or its settings"
_ROUTES: Final = f"routes through {host_link.IFNAME}"
_PROBES: Final = "routing rules or routes for probes"
_RULES: Final = f"rules of the nftables table {host_link.TABLE}"
_T = TypeVar("_T")


class HostNetwork:
    def __init__(
        self, plane: PacketPlane, link: HostLink | None, netns: Path | None, keeper: RuleKeeper
    ) -> None:
        """`link` is None if the node has no link to the host network.

        `netns` is the node's network namespace, or None for the current one.
        """
        self._plane = plane
        self._link = link
        self._netns = netns
        self._underlay: set[int] = set()
        """The ifindexes on which the firewall accepts VXLAN packets. It is empty if nftables has the `fib`
        expression, whose reverse path check is used instead.
        """
        self._nic: Nic | None = None
        """The packet plane's end of the host link, or None until the packet plane has it."""
        self._wanted_nic: Nic | None = None
        self._routed: tuple[IPv4Network, ...] | None = None
        """The CIDRs that were last routed through the link, or None before the first write."""
        self._wanted_routes: tuple[IPv4Network, ...] = ()
        self._nodes: NodeSets | None = None
        """The node addresses for the nftables sets."""
        self._blocked: frozenset[IPv4Network] = frozenset()
        """The CIDRs to which NATGateway egress is blocked, in addition to the nodes' addresses."""
        self._egress_addresses: frozenset[IPv4Address] = frozenset()
        self._probed: set[Target] = set()
        self._deleted: set[Target] = set()
        """The probe targets (address and port) whose Pods were already deleted at the last resync. The next
        resync removes their routes.
        """
        self._reserved: dict[str, frozenset[Target]] = {}
        """The addresses and probe ports that each ordinary Pod (one outside of VPCs) uses itself. They get no
        probe routes into VPCs.
        """

        self._keeper = keeper
        self._routes = KeptRules(Check.ROUTES, _ROUTES, self._has_routes, self._write_routes)
        self._probes = KeptRules(Check.PROBES, _PROBES, self._has_probe_routes, self._write_probes)
        self._firewall = KeptRules(Check.FIREWALL, _RULES, self._has_firewall, self._write_firewall)
        if link is not None:
            keeper.watch(netns)
            keeper.keep(KeptRules(Check.LINK, _LINK, self._has_link, self._reconnect))

    def nic(self, view: ClusterView) -> Nic | None:
        """Return the packet plane's end of the link, or None without a link or before Subnet `default` is
        known.
        """
        subnet = view.subnets.get(DEFAULT_SUBNET)
        if self._link is None or subnet is None or subnet.vpc not in view.vpcs:
            return None
        ip = HOST_LINK_ADDRESS.ip
        ifindex, ifname, mac, peer = self._link
        return Nic(ifindex, ifname, view.tenant(subnet), ip, mac, is_host=True, peer=peer)

    @staticmethod
    def depends_on(item: Item) -> bool:
        """Return whether `update` must be called after a change of `item`."""
        return egress_destinations.depends_on(item)  # nodes, and Vpc and Subnet `default` are among these

    async def update(
        self, view: ClusterView, *, changed: Iterable[object] | None = None, is_resync: bool = False
    ) -> None:
        """Update the host link, its nftables rules and the routes through it, if they have changed.

        The routes are for the endpoint pool of Vpc `default` and the node ports of Vpcs; without kube-proxy,
        also for the Service CIDR.

        `changed` has the objects that have changed since the last call, or is None if any may have.
        `is_resync` says that the packet plane has just resynced all interfaces. Then the routes are resynced
        too, and the nftables rules are written again, because other processes may change them.

        Raises PlaneError.
        """
        if self._link is None:
            return

        self._wanted_nic = self.nic(view)
        if is_resync:
            self._nic = self._wanted_nic
            await self._keeper.note_if_missing(self._firewall)
            await self._keeper.note_if_missing(self._routes)

        errors: list[PlaneError] = []
        with postponed(PlaneError, errors):
            await self._update_firewall(view, None if is_resync else changed)

        self._wanted_routes = self._routes_for(view)
        is_current = self._wanted_routes == self._routed and self._wanted_nic in (None, self._nic)
        if is_resync or not is_current or Check.ROUTES in self._keeper.problems:
            with postponed(PlaneError, errors):
                await self._keeper.write(self._routes)
        if errors:
            raise errors[0]

    def _routes_for(self, view: ClusterView) -> tuple[IPv4Network, ...]:
        vpc = view.vpcs.get(DEFAULT_VPC)
        routes = vpc.endpoint_pool if vpc else ()
        if view.service_cidr:
            routes += (view.service_cidr,)
        routes += (node_port_rules.RANGE,)
        if self._egress_addresses:
            routes += (host_link.EGRESS_SOURCES,)
        return routes

    async def _update_firewall(self, view: ClusterView, changed: Iterable[object] | None) -> None:
        blocked = frozenset(each.cidr for each in egress_destinations.ranges(view))
        is_current = blocked == self._blocked and Check.FIREWALL not in self._keeper.problems
        self._blocked = blocked
        self._egress_addresses = frozenset(egress_addresses.listed(view))  # `blocked` changes with them
        if changed is None or self._nodes is None:
            self._nodes = await asyncio.to_thread(NodeSets, dict(view.machines))
            is_current = False
        names = {item.name for item in changed or () if isinstance(item, Machine)}
        changes = [each for name in names for each in self._nodes.put(name, view.machines.get(name))]
        if not is_current or not await self._write_nodes(changes):
            await self._keeper.write(self._firewall)

    async def _write_nodes(self, changes: list[node_address_sets.Change]) -> bool:
        """Apply `changes` to the nftables sets of node addresses. Return False if the whole table must be
        written instead.

        That is so if the write fails, as after another program has changed the sets, or if the rules accept
        VXLAN only on certain interfaces and a new node is behind another one.
        """
        if not self._plane.settings.tunnel_name:
            changes = [each for each in changes if each.element.set != underlay_firewall.NODES]
        try:
            if self._underlay:
                added = (
                    IPv4Address(each.key)
                    for each, is_added in changes
                    if is_added and each.set == underlay_firewall.NODES
                )
                interfaces = await self._in_host_netns(partial(underlay_firewall.interfaces_to, added))
                if interfaces - self._underlay:
                    return False
            if changes:
                await self._in_host_netns(partial(node_address_sets.write, changes))
        except (OSError, PlaneError) as error:
            log.info("update the nodes in the nftables table %s: %s", host_link.TABLE, error)
            return False
        return True

    async def drops(self) -> dict[str, int]:
        """Return how many packets the counting rules in the host link's nftables table have dropped, by
        counter name, such as `gateway_never`. The result is empty without a link, or if reading fails.
        """
        if self._link is None:
            return {}
        try:
            return await self._in_host_netns(
                lambda: host_link.TABLE.counters() | egress_address_rules.TABLE.counters()
            )
        except OSError as error:  # the node's other counters are still of use
            log.warning("read the counters of the nftables table %s: %s", host_link.TABLE, error)
            return {}

    # Probes

    async def probe(self, nic: Nic) -> None:
        """Add the probe routes for a new Pod, if it has probes or hooks. Raises PlaneError."""
        if nic.probes and self._link is not None:
            targets = _targets([nic])
            await self._in_host_netns(partial(probe_routes.add, self._not_reserved(targets)))
            self._probed |= targets
            self._deleted -= targets

    async def set_probed(self, nics: Iterable[Nic]) -> None:
        """Resync the probe routes with these Pods. Raises PlaneError.

        The route to a deleted Pod stays until the second call, so for at least one resync period: the kubelet
        may still probe the Pod, and these packets must not leave the node.
        """
        if self._link is not None:
            await self._keeper.note_if_missing(self._probes)
            current = _targets(nics)
            self._deleted = self._probed - current - self._deleted
            self._probed = current | self._deleted
            await self._keeper.write(self._probes)

    async def reserve(self, pod: str, targets: Collection[Target]) -> None:
        """Exclude an ordinary Pod's addresses and ports from the probe routes. Raises PlaneError."""
        before = self._reserved.pop(pod, frozenset())
        if targets:
            self._reserved[pod] = frozenset(targets)
        if not self._probed.isdisjoint(before.symmetric_difference(targets)):
            await self._keeper.write(self._probes)

    def _not_reserved(self, targets: set[Target], *, warns: bool = True) -> set[Target]:
        if warns:
            for pod, reserved in self._reserved.items():
                for ip, port in reserved & targets:
                    log.warning(_SHARED_PORT, ip, port, pod)
        return targets.difference(*self._reserved.values())

    # Checks and writes, which the keeper calls

    async def _has_link(self) -> bool:
        return await self._in_host_netns(host_link.is_configured)

    async def _reconnect(self) -> None:
        assert self._link is not None
        mtu = host_link_mtu(self._plane.settings)
        self._link = await asyncio.to_thread(host_link.connect, self._link.ifname, self._netns, mtu)
        if self._wanted_nic is not None:
            self._wanted_nic = self._wanted_nic._replace(ifindex=self._link.ifindex, peer=self._link.peer)
            await self._put_nic(self._wanted_nic)

    async def _put_nic(self, nic: Nic) -> None:
        await asyncio.to_thread(self._plane.put_nic, nic)
        self._nic = nic

    async def _has_routes(self) -> bool:
        return await self._in_host_netns(partial(host_link.has_routes, self._wanted_routes))

    async def _write_routes(self) -> None:
        routes = self._wanted_routes
        if routes != self._routed and Check.FIREWALL in self._keeper.problems:
            # The firewall decides who may use a route, so it must know a new one first.
            raise PlaneError(f"set the {_ROUTES}: they wait for the {_RULES}")

        if self._wanted_nic is not None and self._wanted_nic != self._nic:
            await self._put_nic(self._wanted_nic)
        await asyncio.to_thread(host_link.set_routes, self._netns, routes)
        self._routed = routes

    async def _has_probe_routes(self) -> bool:
        probed = self._not_reserved(self._probed, warns=False)
        return await self._in_host_netns(partial(probe_routes.are_there, probed))

    async def _write_probes(self) -> None:
        await self._in_host_netns(partial(probe_routes.keep, self._not_reserved(self._probed)))

    async def _has_firewall(self) -> bool:
        return await self._in_host_netns(self._rules().are_there)

    async def _write_firewall(self) -> None:
        nodes = list(self._nodes.vxlan) if self._nodes and self._plane.settings.tunnel_name else None
        self._underlay = await self._in_host_netns(partial(underlay_firewall.write, self._rules, nodes))

    def _rules(self, underlay: Collection[int] = ()) -> Rules:
        settings = self._plane.settings
        if self._nodes is None:
            return host_link.RULES
        rules = host_link.RULES + probe_routes.RULES
        rules += nat_gateway_rules.rules(self._blocked, self._nodes.all, relays=bool(self._egress_addresses))
        if settings.tunnel_name:
            rules += underlay_firewall.rules(
                settings.tunnel_port, self._nodes.vxlan, underlay, self._egress_addresses
            )
        return rules

    async def _in_host_netns(self, work: Callable[[], _T]) -> _T:
        return await asyncio.to_thread(run_inside, self._netns, work)


def _targets(nics: Iterable[Nic]) -> set[Target]:
    return {(nic.ip, port) for nic in nics for port, _ in nic.probes}
