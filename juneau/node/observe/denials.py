"""The flows that policies have denied recently: for `juneau denials` and the status page."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

from juneau.base.time_slices import paced
from juneau.model.ids import protocol_name
from juneau.node.features.cluster_network_policies import ClusterNetworkPolicies
from juneau.node.features.network_policies import Policies
from juneau.node.node import Node
from juneau.packetplane import Nic
from juneau.packetplane.flows.denials import Denial, read_denials


async def rows(node: Node, most: int | None = None) -> AsyncIterator[dict[str, Any]]:
    """Yield a row for each denied flow, the latest first, and at most `most` rows.

    A flow is left out if its Pod is gone, if the ClusterNetworkPolicy rule that denied it is gone, or if
    NetworkPolicies denied it and no longer isolate the Pod.
    """
    rule_sets = node.feature(Policies).rule_sets
    view = node.view
    cluster_rules = node.feature(ClusterNetworkPolicies).table.by_id
    if not rule_sets.has_rules and not cluster_rules:
        return  # no denial can be current, so spare reading the map

    nics = {nic.ifindex: nic for nic in view.all(Nic).values()}
    found = await asyncio.to_thread(read_denials, node.plane.settings)
    isolating: dict[tuple[int, str], list[str]] = {}

    def is_current(denial: Denial) -> bool:
        if denial.cluster_rule:
            return denial.cluster_rule in cluster_rules
        return denial.direction in rule_sets.rule_set_ids(denial.ifindex)

    async for denial in paced(list(filter(is_current, found))[:most]):
        pod = rule_sets.local_pod(denial.ifindex)
        nic = nics.get(denial.ifindex)
        subnet = view.subnet_by_vni.get(nic.tenant.subnet_id) if nic else None
        if pod is None or subnet is None:
            continue

        # A Pod can have many denied flows, so look up its policies once for each direction.
        side = denial.ifindex, denial.direction
        if side not in isolating:
            isolating[side] = [
                each.name for each in rule_sets.isolating_policies(pod, denial.direction) if each.name
            ]
        if denial.cluster_rule:
            policies = [cluster_rules[denial.cluster_rule].title]
        else:
            policies = isolating[side]  # a NetworkPolicy has no deny rule that could be named

        peer = view.pods_by_vpc_ip.get((subnet.vpc, denial.peer))
        yield {
            "vpc": subnet.vpc,
            "pod": f"{pod.namespace}/{pod.name}" if pod.name else str(pod.address),
            "direction": denial.direction.value,
            "peer": str(denial.peer),
            "peer_pod": f"{peer.namespace}/{peer.name}" if peer else "",
            "port": denial.port,
            "proto": protocol_name(denial.proto),
            "dropped": denial.packets,
            "audited": denial.audited,
            "idle_s": denial.idle_s,
            "policies": policies,
        }
