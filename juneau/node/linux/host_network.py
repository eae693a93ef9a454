"""Connects the host network, which is Vpc `default`, to the packet plane, and keeps its routes and rules."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from juneau.model import egress_addresses, egress_destinations
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC, ClusterView, Item, Machine
from juneau.node.linux import (
    egress_address_rules,
    host_link,
    nat_gateway_rules,
    node_address_sets,
    node_port_rules,
    probe_routes,
    underlay_firewall,
)
from juneau.node.linux.host_link import HostLink
from juneau.node.linux.netns import run_inside
from juneau.node.linux.nftables import Rules
from juneau.node.linux.node_address_sets import NodeSets
from juneau.node.linux.probe_routes import Target
from juneau.packetplane import Nic, PlaneError
from juneau.packetplane.plane import PacketPlane
from juneau.packetplane.types import HOST_LINK_ADDRESS

log = logging.getLogger(__name__)

_SHARED_PORT: Final = (
    "probes and hooks of a Subnet's Pod at %s:%d reach the ordinary %s, which has this address and port too"
    " (give the Subnet addresses outside the cluster's Pod range)"
)
_ROUTES: Final = f"routes through {host_link.IFNAME}"
_PROBES: Final = "routing rules or routes for probes"
_RULES: Final = f"rules of the nftables table {host_link.TABLE}"
FIREWALL: Final = "firewall"
"""The name of the readiness check for the nftables table of the host link."""
_T = TypeVar("_T")


class Repair(NamedTuple):
    what: str
    """A description of what is missing, for the log."""
    restore: Callable[[], Awaitable[object]]


class Problems(dict[str, str]):
    """The error of each step whose latest attempt has failed, by the name of its readiness check."""

    @contextmanager
    def recording(self, check: str) -> Iterator[None]:
        try:
            yield
        except PlaneError as error:
            self[check] = str(error)
            raise
        self.pop(check, None)


class HostNetwork:
    def __init__(self, plane: PacketPlane, link: HostLink | None, netns: Path | None) -> None:
        """`link` is None if the node has no link to the host network.

        `netns` is the node's network namespace, or None for the current one.
        """
        self._plane = plane
        self._link = link
        self._netns = netns
        self.problems = Problems()
        self._underlay: set[int] = set()
        """The ifindexes on which the firewall accepts VXLAN packets. It is empty if nftables has the `fib`
        expression, whose reverse path check is used instead.
        """
        self._nic: Nic | None = None
        """The packet plane's end of the host link, or None until the packet plane has it."""
        self._routed: tuple[IPv4Network, ...] | None = None
        self._nodes: NodeSets | None = None
        """The node addresses for the nftables sets."""
        self._blocked: frozenset[IPv4Network] = frozenset()
        """The CIDRs to which NATGateway egress is blocked, in addition to the nodes' addresses."""
        self._egress_addresses: frozenset[IPv4Address] = frozenset()
        self._has_rules = False
        """Whether the host link's nftables rules are written, with the current node addresses and the current
        CIDRs that NATGateways may not reach.
        """
        self._probed: set[Target] = set()
        self._deleted: set[Target] = set()
        """The probe targets (address and port) whose Pods were already deleted at the last resync. The next
        resync removes their routes.
        """
        self._reserved: dict[str, frozenset[Target]] = {}
        """The addresses and probe ports that each ordinary Pod (one outside of VPCs) uses itself. They get no
        probe routes into VPCs.
        """
        self._has_probes = False
        self._restored: list[str] = []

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
        nic = self.nic(view)
        routed = self._routed
        if is_resync:
            if self._has_rules and not await self._has_firewall():
                self._restored.append(_RULES)
            self._nic = nic
            self._routed = None
            self._has_rules = False
        await self._update_firewall(view, changed)
        with self.problems.recording("routes"):
            await self._update_link(view, nic, routed)

    async def _update_link(
        self, view: ClusterView, nic: Nic | None, routed: tuple[IPv4Network, ...] | None
    ) -> None:
        if nic is not None and nic != self._nic:
            await asyncio.to_thread(self._plane.put_nic, nic)
            self._nic = nic
        vpc = view.vpcs.get(DEFAULT_VPC)
        routes = vpc.endpoint_pool if vpc else ()
        if view.service_cidr:
            routes += (view.service_cidr,)
        routes += (node_port_rules.RANGE,)
        if self._egress_addresses:
            routes += (host_link.EGRESS_SOURCES,)
        if routes != self._routed:
            self._routed = None  # after a failure, the earlier ones must not be restored
            if await asyncio.to_thread(host_link.set_routes, self._netns, routes) and routes == routed:
                self._restored.append(_ROUTES)
            self._routed = routes

    async def _update_firewall(self, view: ClusterView, changed: Iterable[object] | None) -> None:
        blocked = frozenset(each.cidr for each in egress_destinations.ranges(view))
        is_current = self._has_rules and blocked == self._blocked
        self._has_rules = False
        self._blocked = blocked
        self._egress_addresses = frozenset(egress_addresses.listed(view))  # `blocked` changes with them
        if changed is None or self._nodes is None:
            self._nodes = await asyncio.to_thread(NodeSets, dict(view.machines))
            is_current = False
        names = {item.name for item in changed or () if isinstance(item, Machine)}
        changes = [each for name in names for each in self._nodes.put(name, view.machines.get(name))]
        if not is_current or not await self._write_nodes(changes):
            await self._write_firewall()
        self._has_rules = True

    async def _write_nodes(self, changes: list[node_address_sets.Change]) -> bool:
        """Apply `changes` to the nftables sets of node addresses. Return False if the whole table must be
        written instead.

        That is so if the write fails, as after another program has changed the sets, or if the rules accept
        VXLAN only on certain interfaces and a new node is behind another one.
        """
        if not self._plane.settings.tunnel_name:
            changes = [each for each in changes if each.element.set != underlay_firewall.NODES]
        if self._underlay:
            added = (
                IPv4Address(each.key)
                for each, is_added in changes
                if is_added and each.set == underlay_firewall.NODES
            )
            if await self._in_host_netns(partial(underlay_firewall.interfaces_to, added)) - self._underlay:
                return False
        try:
            if changes:
                await self._in_host_netns(partial(node_address_sets.write, changes))
        except OSError as error:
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
            known = self._probed
            current = _targets(nics)
            self._deleted = known - current - self._deleted
            self._probed = current | self._deleted
            if await self._write_probes() and self._has_probes and self._probed <= known:
                self._restored.append(_PROBES)
            self._has_probes = True

    async def reserve(self, pod: str, targets: Collection[Target]) -> None:
        """Exclude an ordinary Pod's addresses and ports from the probe routes. Raises PlaneError."""
        before = self._reserved.pop(pod, frozenset())
        if targets:
            self._reserved[pod] = frozenset(targets)
        if not self._probed.isdisjoint(before.symmetric_difference(targets)):
            await self._write_probes()

    async def _write_probes(self) -> bool:
        with self.problems.recording("probes"):
            return await self._in_host_netns(partial(probe_routes.keep, self._not_reserved(self._probed)))

    def _not_reserved(self, targets: set[Target], *, warns: bool = True) -> set[Target]:
        if warns:
            for pod, reserved in self._reserved.items():
                for ip, port in reserved & targets:
                    log.warning(_SHARED_PORT, ip, port, pod)
        return targets.difference(*self._reserved.values())

    # Restoring what other processes have removed

    async def missing(self) -> list[Repair]:
        """Check the host link, its routes, the probe routes and the nftables rules. Return a Repair for each
        that is no longer as it was written, in the order to restore them. Raises PlaneError.
        """
        if self._link is None:
            return []
        probed = self._not_reserved(self._probed, warns=False)
        checks: dict[Repair, Callable[[], bool]] = {
            Repair(f"interface {host_link.IFNAME} or its settings", self._reconnect): host_link.is_configured,
            Repair(_ROUTES, self._write_routes): partial(host_link.has_routes, self._routed or ()),
            Repair(_PROBES, self._write_probes): partial(probe_routes.are_there, probed),
            Repair(_RULES, self._write_firewall): self._rules().are_there,
        }
        with host_link.failing("check the host network"):
            return await self._in_host_netns(
                lambda: [repair for repair, is_there in checks.items() if not is_there()]
            )

    async def retry(self, view: ClusterView) -> None:
        """Repeat the writes that `problems` lists as failed: of the host link, its nftables rules, its routes
        or the probe routes. Raises PlaneError.
        """
        if "link" in self.problems:
            await self._reconnect()
        if FIREWALL in self.problems:
            self._has_rules = False
        await self.update(view, changed=())
        if "probes" in self.problems:
            await self._write_probes()

    def take_restored(self) -> list[str]:
        """Return and clear the descriptions of the routes and rules that periodic resyncs have found missing
        and restored since the last call.
        """
        restored = self._restored
        self._restored = []
        return restored

    async def _has_firewall(self) -> bool:
        with host_link.failing("check the host network"):
            return await self._in_host_netns(self._rules().are_there)

    async def _reconnect(self) -> None:
        assert self._link is not None
        mtu = self._plane.settings.mtu
        with self.problems.recording("link"):
            self._link = await asyncio.to_thread(host_link.connect, self._link.ifname, self._netns, mtu)
        if self._nic is not None:
            nic = self._nic._replace(ifindex=self._link.ifindex, peer=self._link.peer)
            await asyncio.to_thread(self._plane.put_nic, nic)
            self._nic = nic

    async def _write_routes(self) -> None:
        await asyncio.to_thread(host_link.set_routes, self._netns, self._routed or ())

    async def _write_firewall(self) -> None:
        nodes = list(self._nodes.vxlan) if self._nodes and self._plane.settings.tunnel_name else None
        with self.problems.recording(FIREWALL):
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
