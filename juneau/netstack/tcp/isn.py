"""Unpredictable initial sequence numbers (RFC 6528) and timestamp offsets (RFC 7323 5.4)."""

from __future__ import annotations

import struct
from hashlib import blake2s
from typing import Final

from juneau.netstack.seq import low
from juneau.netstack.types import MAX_IPV4, FourTuple, Micros
from juneau.netstack.wire import ipv6

_FLOW: Final = struct.Struct("!IHIH")
_WORDS: Final = struct.Struct("!II")


class IsnGenerator:
    __slots__ = ("_keyed",)

    def __init__(self, secret: bytes) -> None:
        self._keyed = blake2s(digest_size=8, key=blake2s(secret, person=b"isn").digest())

    def generate(self, flow: FourTuple, now: Micros) -> tuple[int, int]:
        """Return the ISN and the timestamp offset. ISN = M + F, where M is a clock with ticks of 4 us."""
        hashed = self._keyed.copy()
        hashed.update(_FLOW.pack(*flow) if flow[0] <= MAX_IPV4 else ipv6.pack_flow(*flow))
        f, ts_offset = _WORDS.unpack(hashed.digest())
        return low(now // 4 + f), ts_offset
