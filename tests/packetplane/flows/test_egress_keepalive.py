"""Which clients get a keepalive. tests/lab/test_egress_address.py has its effect on real connections."""

import time
from collections import Counter
from types import SimpleNamespace

import pytest

from juneau.model.ids import Protocol
from juneau.packetplane.bpf import abi
from juneau.packetplane.bpf.abi import FlowState
from juneau.packetplane.flows import egress_keepalive, wakeup_segment

POD = 7
"""Its ifindex."""


def flow(port, proto=Protocol.TCP, ifindex=POD, **changes):
    key = abi.EndpointFlowKey(ifindex, bytes(4), bytes(4), port, 443, proto)
    empty = abi.EndpointFlowValue.unpack(bytes(abi.ENDPOINT_FLOW_MAP.value_size))
    silent = empty._replace(vpc_id=2, gateway=5, backend_subnet_id=abi.EGRESS_VNI, state=FlowState.ANSWERED)
    return memoryview(key.pack()), memoryview(silent._replace(**changes).pack())


@pytest.fixture
def woken_ports(monkeypatch):
    monkeypatch.setattr(wakeup_segment, "segment", lambda path, server, client, seq: client.port)

    def run(flows, passes=1):
        ports = []
        maps = {
            abi.EGRESS_MAP: {b"address": b"value"},
            abi.ENDPOINT_FLOW_MAP: SimpleNamespace(batches=lambda _: flows),
        }
        keepalive = egress_keepalive.EgressKeepalive(maps, Counter(), {POD: "path"}, ports.extend)
        for _ in range(passes):
            list(keepalive.run())
        return ports

    return run


def test_only_open_and_silent_connections_through_an_egress_address_get_one(woken_ports):
    flows = [
        flow(1),
        flow(2, state=FlowState.ANSWERED | FlowState.CLIENT_FIN),  # it still reads
        flow(3, state=FlowState.ANSWERED | FlowState.CLOSED),
        flow(4, state=0),
        flow(5, proto=Protocol.UDP),
        flow(6, backend_subnet_id=1),  # a gateway without an egress address
        flow(7, gateway=0),  # relayed
        flow(8, last_seen_ns=time.monotonic_ns() + 10**12),
        flow(9, ifindex=POD + 1),
    ]
    assert woken_ports(flows) == [1, 2]


def test_connections_above_the_quota_take_turns_after_those_of_other_vpcs(woken_ports, monkeypatch):
    monkeypatch.setattr(egress_keepalive, "MAX_PER_VPC", 2)
    flows = [flow(1), flow(2), flow(3), flow(99, vpc_id=3)]
    assert woken_ports(flows, passes=2) == [99, 1, 2, 99, 3, 1]
