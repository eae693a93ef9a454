"""Removes the flows that a node has relayed for egress addresses. See bpf/lib/egress_relay.h."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from juneau.packetplane.bpf import abi
from juneau.packetplane.bpf.maps import BpfMap, element
from juneau.packetplane.flows import expired_flow_gc

_SOURCE: Final = abi.column("endpoint_flow_key", "ifindex")
_OPENED_NS: Final = abi.column("endpoint_flow", "first_seen_ns")


def remove(
    flows: BpfMap, removal_fd: int, sources: Collection[int], before_ns: int
) -> list[abi.ConntrackKey]:
    """Remove the flows of these egress sources that began before `before_ns` of the monotonic clock.

    Return their tuples in the kernel's conntrack table. It blocks. Raises OSError.
    """
    tuples = []
    for keys, values in flows.batches(expired_flow_gc.BATCH_ENTRIES):
        rows = enumerate(zip(_SOURCE(keys), _OPENED_NS(values), strict=True))
        places = [place for place, (source, opened_ns) in rows if source in sources and opened_ns < before_ns]

        for place in places:
            key = element(keys, place, flows.spec.key_size)
            flow = abi.EndpointFlowValue.unpack(element(values, place, flows.spec.value_size))
            ports = flow.nat_port.to_bytes(2), flow.backend_port.to_bytes(2)
            proto = abi.EndpointFlowKey.unpack(key).proto
            tuples.append(abi.ConntrackKey(flow.nat_ip, flow.backend_ip, *ports, proto, is_reply=0))

            # BPF frees the port and the quota, but only of a flow that has expired.
            flows.set(key, flow._replace(state=abi.FlowState.CLOSED, last_seen_ns=0).pack())

        for _ in expired_flow_gc.remove(removal_fd, flows, keys, places):
            pass
    return tuples
