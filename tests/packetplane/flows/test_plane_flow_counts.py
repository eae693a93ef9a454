"""The correction of a table's total, while BPF adds flows."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from juneau.packetplane.bpf import abi
from juneau.packetplane.flows import flow_counts


@pytest.mark.parametrize(
    ("total", "added", "right"), [(100, 0, 100), (100, 70, 170), (130, 70, 170), (40, 0, 100)]
)
def test_it_removes_drift_and_keeps_the_flows_that_began_meanwhile(total, added, right):
    key = abi.u32(abi.LoadTable.CONNTRACK)
    stored = {key: abi.u32(total)}

    def read_accounts():
        stored[key] = abi.u32(total + added)
        return {abi.u32(7): abi.u32(100)}

    totals = SimpleNamespace(get=stored.get, set=stored.__setitem__)
    flow_counts.correct_total(totals, abi.LoadTable.CONNTRACK, SimpleNamespace(items=read_accounts))
    assert stored == {key: abi.u32(right)}
