"""How many flows each VPC has in a map. BPF counts them, and a pass over the flows corrects the numbers."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping

from juneau.packetplane.bpf import abi
from juneau.packetplane.bpf.maps import BpfMap


def read(loads: BpfMap) -> dict[int, int]:
    return {abi.from_u32(key): _signed(value) for key, value in loads.items().items()}


def correct(loads: BpfMap, before: Mapping[int, int], counted: Mapping[int, int]) -> Iterator[None]:
    """Correct the numbers, in short steps. `before`: as they were at the start of the pass.

    They have changed since. What the pass has counted is only better if it does not lie in between.
    """
    for vpc_id in before.keys() | counted.keys():
        key, found = abi.u32(vpc_id), counted.get(vpc_id, 0)
        now = _signed(loads.get(key) or bytes(4))
        low, high = sorted((before.get(vpc_id, 0), now))
        right = max(0, now + found - min(max(found, low), high))
        if not right and not found:
            loads.delete(key)
        elif right != now:
            loads.set(key, abi.u32(right))
        yield


def correct_total(totals: BpfMap, table: abi.LoadTable, loads: BpfMap) -> None:
    """Make the total of a table the sum of its `loads` again."""
    totals.set(abi.u32(table), abi.u32(sum(max(0, load) for load in read(loads).values())))


def _signed(raw: bytes) -> int:
    """Read a number that BPF may have counted down to below 0."""
    return int.from_bytes(raw, sys.byteorder, signed=True)
