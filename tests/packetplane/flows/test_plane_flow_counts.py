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
    key = abi.LoadTable.TOTALS.key(abi.LoadTable.CONNTRACK)
    stored = {key: abi.u32(total)}

    def read_accounts():
        stored[key] = abi.u32(total + added)
        return stored | {
            abi.LoadTable.CONNTRACK.key(7): abi.u32(100),
            abi.LoadTable.POLICY.key(7): abi.u32(5),
        }

    loads = SimpleNamespace(get=stored.get, set=stored.__setitem__, items=read_accounts)
    flow_counts.correct_total(loads, abi.LoadTable.CONNTRACK)
    assert stored == {key: abi.u32(right)}
