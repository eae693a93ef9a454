"""Reads `policy_denial_map` for flow log and Events, and turns its counters into records of what is new."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Hashable
from functools import cache
from typing import Final

from juneau.base.time_slices import paced
from juneau.model.flow_reports import Flow, Totals, VpcRecords
from juneau.model.ids import protocol_name
from juneau.model.netpol.semantics import Direction, Policy, PolicyPod
from juneau.node.features.cluster_network_policies import ClusterNetworkPolicies
from juneau.node.features.network_policies import Peer, Policies
from juneau.node.flow_log.history import History
from juneau.node.flow_log.recent_pods import RecentPod, RecentPods
from juneau.node.node import Node
from juneau.packetplane.flows.denials import Denial, denial_records

_LISTED: Final = 3


class PolicyDenials:
    """Reads the packets that policies have denied since the last reading. Methods raise PlaneError or
    OSError.
    """

    def __init__(self, node: Node, pods: RecentPods, history: History) -> None:
        """Start counting from now. Earlier denials are left out, because another process may have logged
        them.
        """
        self._node = node
        self._pods = pods
        self._history = history
        self._counts = {_key(each): _count(each) for each in denial_records(node.plane.settings)}
        self._read_at = time.time()

    async def read(self, pending: defaultdict[str, VpcRecords]) -> list[Denial]:
        """Add the packets denied since the last call to the flow records in `pending`, which is keyed by Vpc
        name, for the Vpcs that log flows. Return all entries of `policy_denial_map`, also the unchanged ones.
        """
        records = denial_records(self._node.plane.settings)
        isolating = cache(self._isolating)
        start = self._read_at
        self._read_at = time.time()
        denials = [each async for each in paced(records)]

        # BPF's counts only grow, so log their increase. A new dictionary forgets the evicted entries.
        before = self._counts
        self._counts = {}
        view = self._node.view
        async for denial in paced(denials):
            key = _key(denial)
            pod = self._pods.by_ifindex.get(denial.ifindex)
            self._counts[key] = _count(denial)
            packets = _increase(before.get(key, 0), _count(denial))

            if pod:
                vpc = view.vpcs.get(pod.vpc)
            else:
                # A Vpc's overflow record names no Pod. It counts the denials that got no record.
                vpc = view.vpc_by_id.get(denial.quota_of or 0)
            if not (packets and vpc and vpc.logs_flows):
                continue
            if pod is None:
                pending[vpc.name].skipped += packets
                continue

            # Name the policies as they were at the last denied packet; they may have changed since.
            totals = Totals(start, max(start, self._read_at - denial.idle_s), packets=packets)
            changed = tuple(self._history.at(totals.end, Policy, pod.identity.namespace).items())
            member = self._member(denial.ifindex, pod, totals.end)
            rule = self._cluster_rule(denial.cluster_rule) or isolating(member, denial.direction, changed)
            pending[vpc.name].add(self._flow(vpc.vpc_id, pod, denial, rule).of_pod(pod.identity), totals)
        return denials

    def _flow(self, vpc_id: int, pod: RecentPod, denial: Denial, rule: str) -> Flow:
        ends = (pod.address, str(denial.peer))
        name_of = self._node.plane.name_grants.name_of
        return Flow(
            "policy",
            "audited" if self._node.plane.settings.audit_policies else "denied",
            *(ends if denial.direction is Direction.EGRESS else ends[::-1]),
            name=name_of(vpc_id, denial.peer, denial.name_id) if denial.name_id else "",
            port=denial.port,
            protocol=protocol_name(denial.proto),
            reason=f"policy_{denial.direction.value}",
            rule=rule,
            direction=denial.direction.value,
        )

    def _cluster_rule(self, rule_id: int) -> str:
        return self._node.feature(ClusterNetworkPolicies).rule_name(rule_id) or self._history.title(rule_id)

    def _member(self, ifindex: int, pod: RecentPod, when: float) -> PolicyPod | None:
        """Return the Pod with the labels that it had at the Unix time `when`, or None if it is unknown."""
        name = pod.identity.namespace, pod.identity.name
        peer: Peer | None = self._history.one_at(when, Peer, name) or self._node.view.all(Peer).get(name)
        return peer.member if peer else self._node.feature(Policies).rule_sets.local_pod(ifindex)

    def _isolating(
        self, pod: PolicyPod | None, direction: Direction, changed: tuple[tuple[str, Policy | None], ...]
    ) -> str:
        """Return a text that names the NetworkPolicies which isolated the Pod when it was denied, such as
        `NetworkPolicy a, b, c and 2 more`, or "".

        `changed` has the earlier versions of the policies that have changed since, from `History.at`.
        """
        rule_sets = self._node.feature(Policies).rule_sets
        if pod is None:
            return ""
        policies = {each.name: each for each in rule_sets.isolating_policies(pod, direction)} | dict(changed)
        names = sorted(
            name
            for name, each in policies.items()
            if name and each and direction in each.directions and each.selector.matches(pod.labels)
        )
        more = f" and {len(names) - _LISTED} more" if len(names) > _LISTED else ""
        return f"NetworkPolicy {', '.join(names[:_LISTED])}{more}" if names else ""


def _key(denial: Denial) -> Hashable:
    return denial.ifindex, denial.direction, denial.peer, denial.port, denial.proto


def _count(denial: Denial) -> int:
    return denial.packets + denial.audited


def _increase(before: int, now: int) -> int:
    """Return how much a counter has grown. If it has fallen, return `now`: it starts at 0 again after its
    record was evicted.
    """
    return now - before if now >= before else now
