"""Reads the recent NetworkPolicy denials from the pinned maps of a packet plane."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from ipaddress import IPv4Address
from typing import Final, NamedTuple

from juneau.model.netpol.semantics import Direction
from juneau.packetplane.bpf import abi, abi_policy
from juneau.packetplane.maps import pinned_map_readers
from juneau.packetplane.types import PlaneSettings

_TOKEN_BUCKET: Final = 0
"""The ifindex of each Vpc's rate limit record. See `may_record` in network_policy_rules.h."""


class Denial(NamedTuple):
    ifindex: int
    """The interface of the isolated Pod."""
    direction: Direction
    peer: IPv4Address
    port: int
    """The destination port; 0: the protocol has none."""
    proto: int
    packets: int
    """Dropped."""
    audited: int
    """Flows that audit mode counted but did not drop."""
    idle_s: float
    cluster_rule: int = 0
    """The id of the ClusterNetworkPolicy rule that has denied it; 0: none has."""


def read_denials(settings: PlaneSettings) -> list[Denial]:
    """Return the latest first. The map evicts the oldest ones when it is full. Raises PlaneError."""
    return sorted(denial_records(settings), key=lambda denial: denial.idle_s)


def denial_records(settings: PlaneSettings) -> Iterator[Denial]:
    """Read the map at once, and decode each record on demand. Raises PlaneError."""
    with closing(pinned_map_readers.open_map(settings, abi.POLICY_DENIAL_MAP)) as opened:
        entries = opened.items()
    now = time.monotonic_ns()
    return (each for entry in entries.items() if (each := _denial(*entry, now)).ifindex != _TOKEN_BUCKET)


def unrecorded_denials(settings: PlaneSettings) -> dict[int, int]:
    """Return how many denied packets were above the quota of records, by VPC. Raises PlaneError."""
    with closing(pinned_map_readers.open_map(settings, abi.POLICY_DENIAL_MAP)) as opened:
        entries, prefix = opened.items(), abi.u32(_TOKEN_BUCKET)
    buckets = (_denial(key, value, 0) for key, value in entries.items() if key.startswith(prefix))
    return {abi.from_u32(each.peer.packed): each.packets for each in buckets}


def _denial(key: bytes, value: bytes, now: int) -> Denial:
    ifindex, peer, port, proto, direction = abi_policy.DENIAL_KEY.unpack(key)
    packets, audited, last_seen_ns, cluster_rule = abi_policy.DENIAL.unpack(value)
    call = IPv4Address(peer), int.from_bytes(port, "big"), proto
    idle_s = max(0, now - last_seen_ns) / 1e9
    return Denial(ifindex, abi_policy.DIRECTIONS[direction], *call, packets, audited, idle_s, cluster_rule)
