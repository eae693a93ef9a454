"""Reassembly of IPv4 and IPv6 (RFC 791 3.2, RFC 1122 3.3.2, RFC 8200 4.5) in bounded memory.

If fragments overlap, the whole datagram is discarded, with the fragments that arrive later. This is
RFC 5722's rule for IPv6: overlaps occur only in attacks. An exact repetition is a duplicate made by the
network and is ignored. Fragments that arrived over different paths (network interfaces) are never combined.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Hashable
from typing import Final, TypeAlias

from juneau.netstack.counters import Counters
from juneau.netstack.limits import Limits
from juneau.netstack.types import Buffer, Micros, Path, is_ipv6
from juneau.netstack.wire.ip import IpHeader, max_payload, reassembled_header

FRAGMENT_OVERHEAD: Final = 256
"""The bytes that are counted for the Python objects of each fragment and each datagram."""

ExpiredDatagram: TypeAlias = tuple[IpHeader, Buffer, Path]
"""The header, the packet and the path of the first fragment of a datagram that has timed out."""


class _Fragment:
    __slots__ = ("end", "is_last", "payload", "start")

    def __init__(self, start: int, payload: memoryview, is_last: bool) -> None:
        self.start = start
        self.end = start + len(payload)
        self.payload = payload
        self.is_last = is_last


class _Datagram:
    """The fragments received of one datagram, sorted and disjoint."""

    __slots__ = ("charge", "deadline", "discarded", "dst", "first", "fragments", "got", "key", "path", "size")

    def __init__(self, key: Hashable, dst: int, path: Path, deadline: Micros) -> None:
        self.key = key
        self.dst = dst
        self.path = path
        self.deadline = deadline
        self.fragments: list[_Fragment] = []
        self.first: tuple[IpHeader, Buffer] | None = None
        self.size: int | None = None  # payload bytes; None until the last fragment arrived
        self.got = 0  # payload bytes received
        self.charge = FRAGMENT_OVERHEAD
        self.discarded = False

    def place_of(self, fragment: _Fragment) -> int:
        """Return the index in `fragments` at which `fragment` belongs."""
        if not self.fragments or self.fragments[-1].start < fragment.start:
            return len(self.fragments)  # fragments usually arrive in order
        return bisect_left(self.fragments, fragment.start, key=_start)

    def fits(self, fragment: _Fragment, place: int) -> bool:
        """Return False if `fragment` overlaps another one or contradicts the datagram's size."""
        if place and self.fragments[place - 1].end > fragment.start:
            return False
        if place < len(self.fragments) and self.fragments[place].start < fragment.end:
            return False
        if self.size is not None:
            return not fragment.is_last and fragment.end <= self.size
        return not fragment.is_last or place == len(self.fragments)

    def repeats(self, fragment: _Fragment, place: int) -> bool:
        if place == len(self.fragments):
            return False
        held = self.fragments[place]
        return held.start == fragment.start and held.end == fragment.end and held.is_last == fragment.is_last

    def insert(self, fragment: _Fragment, place: int) -> None:
        self.fragments.insert(place, fragment)
        self.got += fragment.end - fragment.start
        if fragment.is_last:
            self.size = fragment.end

    def discard(self) -> None:
        """Free the fragments, but keep the entry until its deadline, so that later fragments are dropped."""
        self.fragments = []
        self.first = None
        self.discarded = True


def _start(fragment: _Fragment) -> int:
    return fragment.start


class Reassembler:
    def __init__(self, limits: Limits, counters: Counters) -> None:
        self._limits = limits
        self._counters = counters
        self.datagrams: OrderedDict[Hashable, _Datagram] = OrderedDict()  # oldest first: in order of expiry
        self._of_path: dict[Path, OrderedDict[_Datagram, None]] = {}
        self.held_bytes = 0
        """Bytes counted towards `limits.fragment_bytes`."""

    def __len__(self) -> int:
        return len(self.datagrams)

    def receive(
        self, header: IpHeader, payload: memoryview, packet: Buffer, path: Path, now: Micros
    ) -> bytes | None:
        """Store a fragment. Return the whole packet, without IPv4 options, if this fragment completes it.

        Return None while fragments are missing, or if this one is dropped.
        """
        self._counters.add("ip.fragments")
        src = header.src
        fragment = _Fragment(header.frag_offset, payload, not header.mf)
        reason = _bad_shape(src, fragment)
        if reason:
            self._counters.drop(reason)
            return None

        # In IPv6, only the Next Header field of the first fragment counts.
        proto = 0 if is_ipv6(src) else header.proto
        key = src, header.dst, header.ident, proto, path
        datagram = self.datagrams.get(key)
        if datagram is not None and now >= datagram.deadline:  # expired, but its timer has not run yet
            self._remove(datagram)
            self._counters.add("ip.reassembly_timeout")
            datagram = None
        if datagram is None:
            datagram = _Datagram(key, header.dst, path, now + self._limits.fragment_timeout)
            self._open(datagram)
        return self._add(datagram, fragment, header, packet)

    def _add(
        self, datagram: _Datagram, fragment: _Fragment, header: IpHeader, packet: Buffer
    ) -> bytes | None:
        if datagram.discarded:
            self._counters.drop("ip.fragment_overlap")
            return None

        place = datagram.place_of(fragment)
        if datagram.repeats(fragment, place):
            self._counters.drop("ip.fragment_duplicate")
            return None
        if not datagram.fits(fragment, place):
            self._counters.drop("ip.fragment_overlap")
            self._charge(datagram, FRAGMENT_OVERHEAD - datagram.charge)
            datagram.discard()
            return None

        datagram.insert(fragment, place)
        if fragment.start == 0:
            datagram.first = header, packet
        if datagram.got == datagram.size:
            self._remove(datagram)
            return self._join(datagram)

        # The stored view keeps the whole packet in memory, so all of it counts.
        self._charge(datagram, len(packet) + FRAGMENT_OVERHEAD)
        self._evict(datagram)
        return None

    def _join(self, datagram: _Datagram) -> bytes | None:
        assert datagram.first is not None  # disjoint fragments that add up to the size include offset 0
        first_header, first_packet = datagram.first
        header = reassembled_header(first_header, first_packet, datagram.got)
        if header is None:
            self._counters.drop("ip.fragment_too_long")
            return None
        self._counters.add("ip.reassembled")
        return b"".join([header, *[fragment.payload for fragment in datagram.fragments]])

    def expire(self, now: Micros) -> list[ExpiredDatagram]:
        """Remove expired datagrams. Return those whose first fragment had arrived: they get ICMP time
        exceeded.
        """
        expired: list[ExpiredDatagram] = []
        while self.datagrams:
            datagram = next(iter(self.datagrams.values()))
            if datagram.deadline > now:
                break
            self._remove(datagram)
            if datagram.discarded:
                continue
            self._counters.add("ip.reassembly_timeout")
            if datagram.first is not None:
                header, packet = datagram.first
                expired.append((header, packet, datagram.path))
        return expired

    def next_timeout(self) -> Micros | None:
        return next(iter(self.datagrams.values())).deadline if self.datagrams else None

    def remove_address(self, ip: int) -> None:
        for datagram in list(self.datagrams.values()):
            if datagram.dst == ip:
                self._remove(datagram)

    def _open(self, datagram: _Datagram) -> None:
        self.datagrams[datagram.key] = datagram
        self._of_path.setdefault(datagram.path, OrderedDict())[datagram] = None
        self.held_bytes += datagram.charge

    def _charge(self, datagram: _Datagram, amount: int) -> None:
        datagram.charge += amount
        self.held_bytes += amount

    def _evict(self, latest: _Datagram) -> None:
        """Remove datagrams until the limits hold, after a fragment of the datagram `latest` has arrived.

        Each step removes the oldest datagram that arrived over the same path as `latest`. If that would be
        `latest` itself, the step removes the oldest datagram of any path instead.
        """
        while (
            self.held_bytes > self._limits.fragment_bytes
            or len(self.datagrams) > self._limits.fragment_datagrams
        ):
            own = next(iter(self._of_path[latest.path]))
            oldest = next(iter(self.datagrams.values()))
            victim = own if own is not latest else oldest
            self._remove(victim)
            if victim is latest:
                self._counters.drop("ip.fragment_limit")
                return
            self._counters.add("ip.fragment_limit")

    def _remove(self, datagram: _Datagram) -> None:
        del self.datagrams[datagram.key]
        self.held_bytes -= datagram.charge
        of_path = self._of_path[datagram.path]
        del of_path[datagram]
        if not of_path:
            del self._of_path[datagram.path]


def _bad_shape(src: int, fragment: _Fragment) -> str | None:
    size = fragment.end - fragment.start
    if fragment.end > max_payload(src):
        return "ip.fragment_too_long"
    if size == 0 or (not fragment.is_last and size % 8):
        return "ip.bad_fragment"
    return None
