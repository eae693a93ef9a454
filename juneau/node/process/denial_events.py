"""Summarizes what policies have denied as Events on the isolated Pods, which their tenant can read.

An Event names only objects of the Pod's namespace. Any other peer is an address or a CIDR.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable
from ipaddress import IPv4Address
from typing import Final, NamedTuple

from juneau.base.rate_limit import RateLimit
from juneau.base.time_slices import paced
from juneau.control.api.resources import Key
from juneau.model.cluster import ClusterView, Subnet
from juneau.model.ids import protocol_name
from juneau.model.netpol.denial_event_reasons import denial_reason
from juneau.model.netpol.semantics import Direction
from juneau.node.features.flow_log_modes import FlowLogModes
from juneau.node.features.network_policies import Policies
from juneau.node.node import Node
from juneau.node.object_warnings import REPEAT_S
from juneau.packetplane import Nic
from juneau.packetplane.flows.denials import Denial

RECENT_S: Final = 300
"""A denied flow is no longer reported once its latest packet is this many seconds old."""
POD_INTERVAL_S: Final = 60
"""The least number of seconds between two Events for one Pod and direction. Denials by ClusterNetworkPolicies
are limited separately from those by NetworkPolicies.
"""
NAMESPACE_BURST: Final = 10
NAMESPACE_INTERVAL_S: Final = 60
"""After its first NAMESPACE_BURST Events, a namespace gets at most one Event from each node in this many
seconds.
"""
_LISTED: Final = 3
"""The most flows, and the most policies, that one Event lists."""
_NAME: Final = 63
"""Names of Pods and policies are cut to this many characters, so that the message fits into an Event."""


class _IsolatedSide(NamedTuple):
    ifindex: int
    direction: Direction
    by_cluster_policy: bool


class DenialEvents:
    def __init__(self, node: Node, sink: Callable[[Key, str, str], None]) -> None:
        """`sink` gets the Pod, the reason and the message of each Event."""
        self._node = node
        self._sink = sink
        self._reported: dict[_IsolatedSide, dict[str, float]] = {}
        """The time at which an Event listed each flow, by Pod and direction, and then by the flow's text. The
        flow is not listed again for REPEAT_S.
        """
        self._by_namespace = RateLimit(1, NAMESPACE_INTERVAL_S, burst=NAMESPACE_BURST)

    async def run(self) -> None:
        """Write Events for the denials that the flow log's collector reads, until cancelled. This starts the
        collector, also if no Vpc logs flows.
        """
        modes = self._node.feature(FlowLogModes)
        modes.used.set()
        while True:
            await self.report(await modes.denials.get(), time.monotonic())

    async def report(self, records: Iterable[Denial], now: float) -> None:
        self._expire(now)
        sides: dict[_IsolatedSide, list[Denial]] = {}
        async for each in paced(records):
            if each.idle_s < RECENT_S:
                side = _IsolatedSide(each.ifindex, each.direction, bool(each.cluster_rule))
                sides.setdefault(side, []).append(each)
        nics = {nic.ifindex: nic for nic in self._node.view.all(Nic).values()} if sides else {}
        # The Pod that has waited longest comes first, so that one Pod cannot use up its namespace's quota.
        async for side in paced(sorted(sides, key=self._last_event)):
            if side.ifindex in nics and now - self._last_event(side) >= POD_INTERVAL_S:
                await self._report(side, nics[side.ifindex], sides[side], now)

    async def _report(self, side: _IsolatedSide, nic: Nic, denials: list[Denial], now: float) -> None:
        view = self._node.view
        rule_sets = self._node.feature(Policies).rule_sets
        pod = rule_sets.local_pod(side.ifindex)
        subnet = view.subnet_by_vni.get(nic.tenant.subnet_id)
        if pod is None or not pod.name or subnet is None:
            return  # there is no Pod that could get the Event
        if self._by_namespace.wait_s(now, pod.namespace):
            return  # the namespace has used its quota of Events

        # Report only flows that no recent Event has named, those with the most packets first.
        flows: Counter[str] = Counter()
        async for each in paced(denials):
            flows[_flow(view, subnet, pod.namespace, each)] += each.packets + each.audited
        reported = self._reported.get(side, {})
        new = [flow for flow, _ in flows.most_common() if flow not in reported]
        if not new:
            return
        policies = [each.name[:_NAME] for each in rule_sets.isolating_policies(pod, side.direction)]
        if not policies and not side.by_cluster_policy:
            return  # the policies were removed after the denial
        self._by_namespace.charge(now, pod.namespace)
        self._reported[side] = reported | dict.fromkeys(new[:_LISTED], now)

        audit = self._node.plane.settings.audit_policies
        verb = "would be denied, but the node only audits" if audit else "denied"
        cause = f"no rule of NetworkPolicy {_listed(policies, ', ')} allows it"
        if side.by_cluster_policy:
            cause = "a ClusterNetworkPolicy denies it (ask the cluster's operator)"
        elif rule_sets.problem(side.ifindex, side.direction, remote=True):
            cause += ", or enforcement fails closed (see the Event PolicyQuotaExceeded)"
        message = f"{side.direction} {verb}: {_listed(new, '; ')}: {cause}"
        self._sink(Key("Pod", pod.name, pod.namespace), denial_reason(side.direction, audit=audit), message)

    def _last_event(self, side: _IsolatedSide) -> float:
        return max(self._reported.get(side, {}).values(), default=float("-inf"))

    def _expire(self, now: float) -> None:
        remaining = {}
        for side, flows in self._reported.items():
            recent = {flow: at for flow, at in flows.items() if now - at < REPEAT_S}
            if recent:
                remaining[side] = recent
        self._reported = remaining


def _listed(texts: list[str], separator: str) -> str:
    more = f" and {len(texts) - _LISTED} more" if len(texts) > _LISTED else ""
    return separator.join(texts[:_LISTED]) + more


def _flow(view: ClusterView, subnet: Subnet, namespace: str, denial: Denial) -> str:
    port = f"{denial.port}/{protocol_name(denial.proto)}".removeprefix("0/")
    preposition = "from" if denial.direction is Direction.INGRESS else "to"
    return f"{port} {preposition} {_peer(view, subnet, namespace, denial.peer)}"


def _peer(view: ClusterView, subnet: Subnet, namespace: str, address: IPv4Address) -> str:
    pod = view.pods_by_vpc_ip.get((subnet.vpc, address))
    if pod:
        who = f"Pod {pod.name[:_NAME]}" if pod.namespace == namespace else "a Pod of another namespace"
        return f"{address} ({who})"
    own = view.nat_source_by_vpc.get(subnet.vpc)
    is_own_snat = own is not None and own.address == address
    is_snat = is_own_snat or address in view.sources_elsewhere.get(subnet.vpc, {})
    source = view.subnet_at(subnet.vpc, address) if is_snat else None
    if source:  # name the whole Subnet, because each node has another address in it
        return f"{source.cidr} (SNAT of node ports, ingress controllers and other Vpcs: needs this ipBlock)"
    if address == subnet.dns:
        return f"{address} (DNS: needs the rule for k8s-app: kube-dns in kube-system, or an ipBlock)"
    service = next((name for name, at in subnet.services if at == address), "")
    return f"{address} (service {service}: needs an ipBlock)" if service else str(address)
