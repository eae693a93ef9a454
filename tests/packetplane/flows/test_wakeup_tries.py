"""How often an idle client is woken. tests/lab/test_egress_by_name.py has the real packets."""

from collections import Counter
from types import SimpleNamespace

from juneau.packetplane.bpf import abi
from juneau.packetplane.flows import wakeup_segment
from juneau.packetplane.flows.removed_backend_reset import IdleClientWaker
from juneau.packetplane.maps import pinned_map_readers


def test_a_flow_that_moves_to_another_pattern_gets_its_tries_again(monkeypatch):
    key, flow = bytes(abi.ENDPOINT_FLOW_MAP.key_size), bytearray(abi.ENDPOINT_FLOW_MAP.value_size)
    state_at, pattern_at = (abi.place("endpoint_flow", field)[0] for field in ("state", "cluster_ip"))
    flow[state_at] = abi.FlowState.ANSWERED
    flows = SimpleNamespace(batches=lambda _: [(memoryview(key), memoryview(flow))])
    monkeypatch.setattr(pinned_map_readers, "open_map", lambda *_: flows)
    monkeypatch.setattr(wakeup_segment, "segment", lambda *_: flow[pattern_at])
    monkeypatch.setattr(IdleClientWaker, "_is_lost", lambda *_: True)
    sent = []
    waker = IdleClientWaker(None, Counter(), {0: SimpleNamespace(vpc_id=2)}, sent.extend)
    for pattern in (1, 2, 1, 1, 1, 1):
        flow[pattern_at] = pattern
        list(waker.run())
    assert sent == [1, 2, 1, 1]
