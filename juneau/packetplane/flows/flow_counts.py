"""The number of flows that each quota account has in a flow map. An account is usually a VPC's id.

BPF maintains these counts in `endpoint_load_map`, and a periodic scan of the flow map corrects their drift.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping

from juneau.packetplane.bpf import abi
from juneau.packetplane.bpf.maps import BpfMap


def read(loads: BpfMap, table: abi.LoadTable) -> dict[int, int]:
    """Return the flow count of each account in `table`."""
    counts = {}
    for key, value in loads.items().items():
        account, its_table = abi.LOAD_KEY.unpack(key)
        if its_table == table:
            counts[account] = _signed(value)
    return counts


def correct(
    loads: BpfMap, table: abi.LoadTable, before: Mapping[int, int], counted: Mapping[int, int]
) -> Iterator[None]:
    """Correct the flow count of each account in `table`, and then their total, in short steps. An account
    without flows is deleted.

    `before` has the counts at the start of the scan, and `counted` the flows that the scan found.
    """
    for account in before.keys() | counted.keys():
        key = table.key(account)
        found = counted.get(account, 0)
        now = _signed(loads.get(key))
        right = _corrected(before.get(account, 0), now, found)
        if not right and not found:
            loads.delete(key)
        elif right != now:
            loads.set(key, abi.u32(right))
        yield
    correct_total(loads, table)


def correct_total(loads: BpfMap, table: abi.LoadTable) -> None:
    """Correct the total flow count of `table` to the sum of its accounts, allowing for changes that BPF makes
    meanwhile.
    """
    key = abi.LoadTable.TOTALS.key(table)
    before = _signed(loads.get(key))
    found = sum(max(0, load) for load in read(loads, table).values())
    now = _signed(loads.get(key))
    right = _corrected(before, now, found)
    if right != now:
        loads.set(key, abi.u32(right))


def _corrected(before: int, now: int, found: int) -> int:
    """Return the flow count `now`, corrected for drift.

    `before` is the count at the start of a scan, `now` the count at its end, and `found` the number of flows
    that the scan saw. BPF changes the count during the scan, so only the amount by which `found` lies outside
    the range from `before` to `now` is drift.
    """
    low, high = sorted((before, now))
    expected = min(max(found, low), high)
    drift = found - expected
    return max(0, now + drift)


def _signed(raw: bytes | None) -> int:
    """Read a count as a signed number, because BPF may have decremented it below 0. None, for a missing
    entry, is 0.
    """
    return int.from_bytes(raw or b"", sys.byteorder, signed=True)
