"""Flow counts by quota account. BPF maintains them, and a periodic scan of the flow map corrects drift."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping

from juneau.packetplane.bpf import abi
from juneau.packetplane.bpf.maps import BpfMap


def read(loads: BpfMap) -> dict[int, int]:
    return {abi.from_u32(key): _signed(value) for key, value in loads.items().items()}


def correct(loads: BpfMap, before: Mapping[int, int], counted: Mapping[int, int]) -> Iterator[None]:
    """Correct the counts, in short steps. `before`: the counts at the start of the scan.

    BPF has changed them since. The scan's result corrects a count only if it lies outside the interval
    between the old and the current value.
    """
    for account in before.keys() | counted.keys():
        key, found = abi.u32(account), counted.get(account, 0)
        now = _signed(loads.get(key) or bytes(4))
        low, high = sorted((before.get(account, 0), now))
        right = max(0, now + found - min(max(found, low), high))
        if not right and not found:
            loads.delete(key)
        elif right != now:
            loads.set(key, abi.u32(right))
        yield


def correct_total(totals: BpfMap, table: abi.LoadTable, loads: BpfMap) -> None:
    """Set the total of a table to the sum of its accounts, `loads`."""
    totals.set(abi.u32(table), abi.u32(sum(max(0, load) for load in read(loads).values())))


def _signed(raw: bytes) -> int:
    """Read a count that BPF may have decremented below 0."""
    return int.from_bytes(raw, sys.byteorder, signed=True)
