"""Collects the records of BPF and of services every few seconds, adds names, and has them written."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address
from typing import Final

from juneau.base.asyncio_helpers import finish
from juneau.base.time_slices import paced
from juneau.model.cluster import Subnet
from juneau.model.flow_reports import VpcRecords
from juneau.model.index import Index
from juneau.node.features.flow_log_modes import FlowLogModes
from juneau.node.features.nat_gateway_allowlists import Gateway
from juneau.node.flow_log import output
from juneau.node.flow_log.history import History
from juneau.node.flow_log.policy_denials import PolicyDenials
from juneau.node.flow_log.recent_pods import RecentPod, RecentPods
from juneau.node.node import Node
from juneau.packetplane import PlaneError
from juneau.packetplane.bpf.abi import PlaneCounter
from juneau.packetplane.flows import flow_log_records

log = logging.getLogger(__name__)

INTERVAL_S: Final = 5.0
_LAST_WRITE_S: Final = 1.0
_STDOUT: Final = 1
_GATEWAY_BY_ID: Final = Index(Gateway, lambda gateway: gateway.table_id)
_BY_ROUTE_TABLE: Final = (PlaneCounter.DROP_NO_ROUTE.label, PlaneCounter.DROP_BLACKHOLE.label)


async def write_flow_log(node: Node) -> None:
    """Write the flow log to stdout every INTERVAL_S. It begins once a Vpc has a flow log, or policy denials
    are to be reported as Events. When cancelled, write the pending records first.
    """
    await node.feature(FlowLogModes).used.wait()
    collector = Collector(node, output.Output(_STDOUT))
    try:
        while True:
            await asyncio.sleep(INTERVAL_S)
            await finish(collector.flush())  # it has removed the records that it reads
    finally:
        await asyncio.to_thread(collector.output.idle.wait, _LAST_WRITE_S)
        with suppress(TimeoutError):
            await asyncio.wait_for(collector.flush(), INTERVAL_S)
        await asyncio.to_thread(collector.output.idle.wait, _LAST_WRITE_S)


async def write_drained_records(node: Node) -> None:
    """Write to stdout the flow records that a node's services have made while they drained, after this daemon
    handed the node over to its successor.
    """
    built_in = node.workers.built_in
    if built_in is not None:
        await built_in.fetch_flow_reports()
    records = node.workers.flow_reports.take_records()
    if records:
        to = output.Output(_STDOUT)
        to.start([line for each in records.items() for line in output.lines(node.view.node, *each)])
        await asyncio.to_thread(to.idle.wait, _LAST_WRITE_S)


class Collector:
    def __init__(self, node: Node, to: output.Output) -> None:
        self._node = node
        self._modes = node.feature(FlowLogModes)
        self.output = to
        self._pods = RecentPods(node)
        self._history = History()
        self._modes.on_change = self._history.add
        self._denials = PolicyDenials(node, self._pods, self._history)
        self._pending: defaultdict[str, VpcRecords] = defaultdict(VpcRecords)

    async def flush(self) -> None:
        """Collect the new records, and write all pending ones unless the previous write is still blocked.

        While it is, records are summed further, within the quota of their Vpc.
        """
        try:
            await self._collect_from_bpf()
        except (PlaneError, OSError) as error:
            log.warning("read the records of the flow log: %s", error)
        await self._collect_from_services()
        self._pods.expire()
        self._history.expire()
        view = self._node.view
        if self.output.idle.is_set():
            lines = (line for each in self._pending.items() for line in output.lines(view.node, *each))
            self.output.start([line async for line in paced(lines)])
            self._pending.clear()
        for deleted in [name for name in self._pending if name not in view.vpcs]:
            del self._pending[deleted]

    async def _collect_from_bpf(self) -> None:
        view = self._node.view
        settings = self._node.plane.settings
        name_of = self._node.plane.name_grants.name_of
        async for record in paced(flow_log_records.take_records(settings)):
            pod = self._pods.by_ifindex.get(record.ifindex)
            vpc = view.vpc_by_id.get(record.vpc_id)
            if pod:
                name = pod.vpc
            elif vpc:
                name = vpc.name
            else:
                continue
            server = ""
            if record.name_id:
                server = name_of(record.vpc_id, IPv4Address(record.flow.destination), record.name_id)
            flow = record.flow._replace(name=server, rule=self._rule(record, pod))
            self._pending[name].add(flow.of_pod(pod.identity if pod else None), record.totals)
        for vpc_id, packets in flow_log_records.renew_quotas(settings).items():
            vpc = view.vpc_by_id.get(vpc_id)
            if vpc and vpc.logs_flows:
                self._pending[vpc.name].skipped += packets
        denials = await self._denials.read(self._pending)
        if self._modes.denials.full():
            self._modes.denials.get_nowait()
        self._modes.denials.put_nowait(denials)

    async def _collect_from_services(self) -> None:
        built_in = self._node.workers.built_in
        if self._modes.has_logged and built_in is not None:
            await built_in.fetch_flow_reports()
        for vpc, records in self._node.workers.flow_reports.take_records().items():
            self._pending[vpc].skipped += records.skipped
            async for flow, totals in paced(records.flows.items()):
                pod = None if flow.pod else self._pods.by_address.get((vpc, flow.source))
                owner = pod.identity if pod and pod.since <= totals.start else None
                self._pending[vpc].add(flow.of_pod(owner), totals)

    def _rule(self, record: flow_log_records.Record, pod: RecentPod | None) -> str:
        view = self._node.view
        earlier = partial(self._history.one_at, record.totals.start)
        gateway = earlier(Gateway, record.gateway) or view[_GATEWAY_BY_ID].get(record.gateway)
        if gateway:
            return str(gateway.key)
        if pod is None or record.flow.reason not in _BY_ROUTE_TABLE:
            return ""
        subnet = earlier(Subnet, pod.subnet_id) or view.subnet_by_vni.get(pod.subnet_id)
        return f"RouteTable {subnet.route_table}" if subnet else ""
