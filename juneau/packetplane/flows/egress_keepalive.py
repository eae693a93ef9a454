"""Makes the clients of silent TCP connections through an egress address send an ACK.

Only a packet of the Pod tells a holder where a connection leads. So after a failover, a Pod that only reads
would wait forever. The Pod's node does not know when the address moves, and so it sends each silent client a
`wakeup_segment` at intervals. The client's ACK opens the flow on the new holder. Then the server's
retransmissions pass, or its RST if it has lost the connection.

These ACKs do not postpone a flow's idle timeout: see `track_request` in conntrack.h.
"""

from __future__ import annotations

import random
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from juneau.model.ids import Protocol
from juneau.netstack.types import Endpoint, TxPacket
from juneau.packetplane.bpf import abi
from juneau.packetplane.bpf.maps import BpfMap, element
from juneau.packetplane.flows import wakeup_segment
from juneau.packetplane.types import ReturnPath

SHARE: Final = 0.1
"""The fraction of the event loop's time that a pass may take."""
INTERVAL_S: Final = 12.0
"""Between two passes. A server doubles its retransmission timeout, so its data can take twice as long."""
MAX_PER_VPC: Final = 2_048
"""The most segments for one VPC in a pass. Above it, the VPC's connections take turns."""

_MIN_SILENCE_NS: Final = 3_000_000_000
_BATCH_ENTRIES: Final = 128
_TCP: Final = int(Protocol.TCP)
_ANSWERED: Final = int(abi.FlowState.ANSWERED)
_CLOSED: Final = int(abi.FlowState.CLOSED)
_PROTO: Final = abi.column("endpoint_flow_key", "proto")
_OF_FLOW: Final = [
    abi.column("endpoint_flow", name)
    for name in ("vpc_id", "gateway", "backend_subnet_id", "state", "last_seen_ns")
]


class EgressKeepalive:
    def __init__(
        self,
        maps: Mapping[abi.MapSpec, BpfMap],
        counters: Counter[str],
        paths: Mapping[int, ReturnPath],
        send: Callable[[list[TxPacket]], None],
    ) -> None:
        """`paths` has the return path of each Pod, by ifindex."""
        self._maps = maps
        self._counters = counters
        self._paths = paths
        self._send = send
        self._passes = 0

    def run(self) -> Iterator[None]:
        """Scan all flows once, in short steps, and wake the silent clients."""
        if not self._maps[abi.EGRESS_MAP].items():
            return

        keys_by_vpc: dict[int, list[bytes]] = defaultdict(list)
        for keys, values in self._maps[abi.ENDPOINT_FLOW_MAP].batches(_BATCH_ENTRIES):
            for vpc_id, key in _silent_flows(keys, values):
                keys_by_vpc[vpc_id].append(key)
            yield

        # The smallest VPCs come first, so that they do not wait for a neighbour's many connections.
        first = self._passes * MAX_PER_VPC
        self._passes += 1
        for silent in sorted(keys_by_vpc.values(), key=len):
            for turn in range(min(len(silent), MAX_PER_VPC)):
                key = silent[(first + turn) % len(silent)]
                self._wake(abi.EndpointFlowKey.unpack(key))
                yield

    def _wake(self, key: abi.EndpointFlowKey) -> None:
        path = self._paths.get(key.ifindex)
        if path is None:  # the Pod is gone
            return

        server = Endpoint(int.from_bytes(key.endpoint_ip), key.endpoint_port)
        client = Endpoint(int.from_bytes(key.client_ip), key.client_port)
        self._send([wakeup_segment.segment(path, server, client, random.getrandbits(32))])
        self._counters["flows.keepalives"] += 1


def _silent_flows(keys: memoryview, values: memoryview) -> Iterator[tuple[int, bytes]]:
    """Yield the VPC's id and the packed key of each flow of a batch whose client is to be woken."""
    silent_since_ns = time.monotonic_ns() - _MIN_SILENCE_NS
    rows = zip(_PROTO(keys), *(column(values) for column in _OF_FLOW), strict=True)
    for place, (proto, vpc_id, gateway, vni, state, last_seen_ns) in enumerate(rows):
        # The flows that this node relays as a holder have that VNI too, but no gateway.
        if vni != abi.EGRESS_VNI or not gateway:
            continue

        is_open = proto == _TCP and state & _ANSWERED and not state & _CLOSED
        if is_open and last_seen_ns < silent_since_ns:
            yield vpc_id, element(keys, place, abi.ENDPOINT_FLOW_MAP.key_size)
