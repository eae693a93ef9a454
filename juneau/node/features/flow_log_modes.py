"""Tells BPF which Vpcs have a flow log. `juneau.node.flow_log` writes the log itself."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from juneau.model.cluster import ClusterView, Subnet, Vpc
from juneau.model.index import Named
from juneau.model.netpol.cluster_policy import ClusterPolicy
from juneau.model.netpol.semantics import Policy
from juneau.node import charged
from juneau.node.features.base import Feature, FeatureContext
from juneau.node.features.nat_gateway_allowlists import Gateway
from juneau.node.features.network_policies import Peer
from juneau.node.features.tracked_lookup import Lookup
from juneau.packetplane import Nic
from juneau.packetplane.bpf import abi, abi_flow_log
from juneau.packetplane.flows.denials import Denial
from juneau.packetplane.maps.map_entries import MapEntry


class FlowLogModes(Feature[int]):
    """The entry with each Vpc's flow log mode, keyed by the Vpc's id."""

    triggers = (Vpc, Nic, Subnet, Gateway, Peer, Policy, ClusterPolicy)

    def __init__(self, context: FeatureContext) -> None:
        super().__init__(context)
        self.used = asyncio.Event()
        """An event that starts the collector, which reads flow records and denials from BPF. The first Vpc
        with a flow log sets it, and so does `DenialEvents`.
        """
        self.has_logged = False
        """Whether any Vpc has had a flow log since this feature was created. It is never reset."""
        self.denials: asyncio.Queue[list[Denial]] = asyncio.Queue(1)
        """The latest batch of denied packets that the flow log's collector has read, waiting to be reported
        as Kubernetes Events.
        """
        self.on_nic: Callable[[Nic], None] = lambda nic: None
        """A callback for each interface that is added, changed, resynced or removed."""
        self.on_change: Callable[[ClusterView, Sequence[Named]], None] = lambda view, versions: None
        """A callback that gets the arguments of each `apply_change`."""

    def keys(self, view: ClusterView, item: Named) -> Iterator[int]:
        if isinstance(item, Vpc) and item.logs_flows:
            yield item.vpc_id

    def tenant(self, view: ClusterView, key: int) -> str:
        return charged.tenant(view, view.vpc_by_id.get(key))

    def entries(self, cluster: Lookup, key: int) -> Iterator[MapEntry]:
        vpc = cluster.view.vpc_by_id.get(key)
        if vpc and vpc.logs_flows and cluster.uses(vpc.name):
            yield MapEntry(abi.FLOW_LOG_MODE_MAP, abi.u32(key), abi.u32(abi_flow_log.MODES[vpc.flow_log]))

    async def apply_change(self, view: ClusterView, versions: Sequence[Named]) -> Iterable[int]:
        self.on_change(view, versions)
        for item in versions:
            if isinstance(item, Nic):
                self.on_nic(item)
        return await super().apply_change(view, versions)

    async def apply_all(self, view: ClusterView) -> Iterable[int]:
        for nic in view.all(Nic).values():
            self.on_nic(nic)
        return await super().apply_all(view)

    async def after_write(self, view: ClusterView, keys: Collection[int], *, is_all: bool) -> None:
        if keys:
            self.has_logged = True
            self.used.set()
