"""Garbage-collects NetworkPolicy flow entries: expired ones, and those of Pods that are no longer isolated.

BPF removes a TCP connection itself when it is closed, and ignores a flow that has been idle for too long. But
such flows would exhaust the quota of their VPC.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from juneau.packetplane.bpf import abi
from juneau.packetplane.flows import expired_flow_gc, flow_counts
from juneau.packetplane.maps import pinned_map_readers
from juneau.packetplane.types import PlaneSettings

_IFINDEX: Final = abi.column("policy_flow_key", "ifindex")
_VPC: Final = abi.column("policy_flow", "vpc_id")
_FIND_REMOVABLE: Final = expired_flow_gc.finder("policy_flow_key", "policy_flow")


class PolicyFlowCollector(expired_flow_gc.FlowCollector):
    def __init__(self, settings: PlaneSettings, removal_fd: int) -> None:
        """`removal_fd` is the file descriptor of the BPF program `remove_policy_flows`."""
        self._removal_fd = removal_fd
        self._flows = pinned_map_readers.open_map(settings, abi.POLICY_FLOW_MAP)
        self._loads = pinned_map_readers.open_map(settings, abi.ENDPOINT_LOAD_MAP)
        self._isolated = pinned_map_readers.open_map(settings, abi.POLICY_NIC_MAP)

    def close(self) -> None:
        for opened in (self._flows, self._loads, self._isolated):
            opened.close()

    def run(self) -> Iterator[None]:
        """Scan all flows once, in short steps: remove those that have expired or whose Pod is no longer
        isolated, and correct the flow counts of the quotas. Do nothing if the node has neither isolated Pods
        nor counted flows.
        """
        before = flow_counts.read(self._loads, abi.LoadTable.POLICY)
        if not before and next(self._isolated.keys(), None) is None:
            return
        found: Counter[int] = Counter()
        seen: set[int] = set()
        gone: set[int] = set()
        yield
        for keys, values in self._flows.batches(expired_flow_gc.BATCH_ENTRIES):
            yield
            found.update(_VPC(values))
            new = set(_IFINDEX(keys)) - seen
            seen |= new
            gone |= {ifindex for ifindex in new if self._isolated.get(abi.u32(ifindex)) is None}
            removable = _FIND_REMOVABLE(keys, values, gone)
            for _ in expired_flow_gc.remove(self._removal_fd, self._flows, keys, removable):
                yield
        yield from flow_counts.correct(self._loads, abi.LoadTable.POLICY, before, found)
