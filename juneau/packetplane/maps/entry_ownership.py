"""Tracks which owner claims which entries of the BPF maps, within the maps' capacity.

An owner is any hashable key for entries that are added and removed together, such as those of one Service.
Several owners can need the same key, such as a Pod and a virtual address with one IP address. Removing one of
them must not delete the entry of the other. So each owner has claims, and the map gets the value of the claim
with the highest rank, or of equal ranks the newest.

All tenants share the maps, whose sizes are fixed. In a full map, `FairShares` decides whose entries are
evicted. An update that does not fit adds no keys, but must still remove what it revokes: otherwise a full map
would keep a permission alive.

Entries of large owners are stored as plain tuples of strings, bytes and numbers, which the garbage collector
does not track. As MapEntry objects, full maps would add half a second to each full collection.
"""

from __future__ import annotations

from bisect import insort
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from operator import attrgetter, itemgetter
from typing import Final, TypeAlias, TypeVar

from juneau.packetplane.bpf import abi
from juneau.packetplane.maps.fair_shares import FairShares
from juneau.packetplane.maps.map_entries import MapEntry
from juneau.packetplane.types import PlaneError

EntryKey: TypeAlias = tuple[str, bytes]
"""The identity of an entry: the name of its map, and its key."""
_Claim: TypeAlias = tuple[bytes, int]
"""One owner's claim to a key: the value that it wants there, and the rank of the claim."""
_Held: TypeAlias = dict[EntryKey, _Claim]
_Write: TypeAlias = Callable[[EntryKey, bytes | None], None]
_T = TypeVar("_T")

BATCH: Final = 256
"""The most entries that one step of an update handles, before it yields so that other work can run. They take
2 ms.
"""
_COMPACT: Final = 32
"""The most entries that an owner can have and still be stored as a tuple of MapEntry. That needs less memory
than the dictionary of a larger owner.
"""
place_of: Final = attrgetter("spec.name", "key")
_CLAIM: Final = attrgetter("value", "rank")
_RANK: Final = itemgetter(1)

_PREFIX_MAPS: Final = (abi.ROUTE_MAP.name, abi.TRANSIT_MAP.name, abi.GATEWAY_MAP.name)
"""The longest-prefix maps. Removing one prefix changes what a table matches, so all of an owner's entries
there are evicted together.
"""
_FAIL_CLOSED: Final = (abi.GATEWAY_MAP.name,)
"""The maps that mix allowing and denying prefixes, and deny a destination that has no entry.

If an owner's update does not fit, all its entries in these maps are deleted, so that the update fails closed.
A partial table could allow what a missing, longer prefix denies.
"""
_INDEXES: Final = (abi.SLOT_MAP.name, abi.SERVICE_MAP.name)
"""The maps of a Service's backend slots and their count. Their entries permit nothing, and are valid only
together.

If an owner's update does not fit, its old entries in these maps are not deleted.
"""


class MapFull(PlaneError):
    def __init__(self, spec: abi.MapSpec, capacity: int, growth: int = 1) -> None:
        super().__init__(f"write {spec.name}: all {capacity} entries are taken")
        self.spec = spec
        self.capacity = capacity
        self.growth = growth
        """The least number of additional entries that the owner needs in this map."""

    def copy(self) -> MapFull:
        return MapFull(self.spec, self.capacity, self.growth)


class MapClaims:
    def __init__(
        self, capacity: Mapping[abi.MapSpec, int], on_eviction: Callable[[Hashable, MapFull], None]
    ) -> None:
        self._shares = FairShares()
        self.specs = {spec.name: spec for spec in capacity}
        self.by_map: dict[str, dict[bytes, tuple[_Claim, ...]]] = {name: {} for name in self.specs}
        """The claims of all owners, by map name and key. The last claim of a key is the one that is written.
        """
        self._capacity = {spec.name: count for spec, count in capacity.items()}
        self._on_eviction = on_eviction
        self._owned: dict[Hashable, tuple[MapEntry, ...] | _Held] = {}

    def owners(self) -> Iterable[Hashable]:
        return self._owned.keys()

    def entries_of(self, owner: Hashable) -> tuple[MapEntry, ...]:
        held = self._owned.get(owner, ())
        if isinstance(held, dict):
            return tuple(MapEntry(self.specs[name], key, *claim) for (name, key), claim in held.items())
        return held

    def is_large(self, owner: Hashable) -> bool:
        return len(self._owned.get(owner, ())) >= BATCH

    def charge(self, owner: Hashable, tenant: Hashable) -> None:
        self._shares.charge(owner, tenant, has_entries=owner in self._owned)

    def release(self, owner: Hashable) -> None:
        """Forget to which tenant an owner's entries are charged, if it has no entries left. Otherwise do
        nothing.
        """
        if owner not in self._owned:
            self.charge(owner, None)

    def value_at(self, place: EntryKey) -> bytes | None:
        name, key = place
        held = self.by_map[name].get(key)
        return held[-1][0] if held else None

    def has_room(self, owner: Hashable, name: str, growth: int) -> bool:
        missing = growth - self._free(name)
        return missing <= 0 or missing <= self._shares.evictable(name, owner, growth)

    def is_unchanged(self, owner: Hashable, new: Sequence[MapEntry]) -> bool:
        """Return True if the owner certainly has exactly the entries `new` already.

        For an owner with more than `_COMPACT` entries, the result is always False.
        """
        return self._owned.get(owner, ()) == new

    def replace(self, owner: Hashable, new: Sequence[MapEntry], write: _Write) -> Iterator[None]:
        """Give an owner the entries `new` in their order, then drop its other entries, the last ones first.

        Other owners may be changed between the steps. `write` gets each new value, or None for a key that is
        gone. If `write` raises PlaneError, or the entries do not fit (MapFull), the update is applied without
        its new keys, and the error is raised.
        """
        wanted: _Held = {}
        for batch in batches(new):
            others = {entry.spec.name for entry in batch} - self.by_map.keys()
            if others:
                raise ValueError(f"write {min(others)}: old entries would stay (add it to RECONCILED)")
            wanted.update(_as_held(batch))
            yield
        added: list[EntryKey] = []
        try:
            yield from self._update(owner, wanted, added, write)
        except PlaneError:
            yield from self._keep_wanted(owner, wanted, added, write)
            raise
        finally:
            self._store(owner)

    def _update(self, owner: Hashable, wanted: _Held, added: list[EntryKey], write: _Write) -> Iterator[None]:
        held = self._open(owner)
        different: list[EntryKey] = []
        stale: list[EntryKey] = []
        for batch in batches(wanted):
            different += (place for place in batch if held.get(place) != wanted[place])
            yield
        for batch in batches(list(reversed(held))):
            stale += (place for place in batch if place not in wanted)
            yield
        growth, short = yield from self._plan(owner, different, stale)
        if short:
            yield from self._drop(owner, (place for place in stale if place[0] in short), write)
        for batch in batches(different):
            for place in batch:
                if place not in held:
                    self._evict_for(owner, place, growth[place[0]], write)
                    growth[place[0]] -= 1
                    added.append(place)
                self._set(owner, held, place, wanted[place], write)
            yield
        yield from self._drop(owner, stale, write)

    def _plan(
        self, owner: Hashable, different: list[EntryKey], stale: list[EntryKey]
    ) -> Generator[None, None, tuple[defaultdict[str, int], set[str]]]:
        """Check in steps whether an owner's update fits. `different` has the keys that it will add or change,
        and `stale` those that it will drop.

        Return the number of new keys by map name, and the names of the maps that have too few free entries
        for them, so that the stale keys must be dropped first. Raises MapFull if the new keys fit neither
        then nor after the allowed evictions from other tenants.
        """
        growth: defaultdict[str, int] = defaultdict(int)  # a Counter is slow to create, for one entry
        for batch in batches(different):
            for name, key in batch:
                if key not in self.by_map[name]:
                    growth[name] += 1
            yield
        short = {name for name, count in growth.items() if count > self._free(name)}
        if not short:
            return growth, short

        # A stale key makes room only if no other owner claims it.
        net = Counter(growth)
        for batch in batches(stale):
            net.subtract(name for name, key in batch if len(self.by_map[name].get(key, ())) == 1)
            yield
        for name, count in net.items():
            if not self.has_room(owner, name, count):
                raise MapFull(self.specs[name], self._capacity[name], count)
        return growth, short

    def _keep_wanted(
        self, owner: Hashable, wanted: _Held, added: list[EntryKey], write: _Write
    ) -> Iterator[None]:
        """Clean up after a failed update: delete the keys that it has `added`, and the owner's entries that
        are not in `wanted`.

        In the NATGateways' map, whose entries may deny traffic, all of the owner's entries are deleted. In
        the maps of a Service's backend slots and their count, which are valid only together, all its old ones
        stay.
        """
        held = self._open(owner)
        new_places = set(added)
        for batch in batches(list(reversed(held))):
            for place in batch:
                if place not in held:  # it was evicted between two steps
                    continue
                with suppress(PlaneError):
                    if place in new_places or place[0] in _FAIL_CLOSED:
                        self._set(owner, held, place, None, write)
                    elif place[0] not in _INDEXES:
                        self._set(owner, held, place, wanted.get(place), write)
            yield

    def _drop(self, owner: Hashable, places: Iterable[EntryKey], write: _Write) -> Iterator[None]:
        held = self._open(owner)
        for batch in batches(places):
            for place in batch:
                self._set(owner, held, place, None, write)
            yield

    def _evict_for(self, owner: Hashable, place: EntryKey, needed: int, write: _Write) -> None:
        """Evict entries of other tenants until the key `place` fits. Raises MapFull if none may be evicted.

        `needed` is the number of keys that the owner still adds to this map, including this one. Room for all
        of them is made at once, because each search for a victim costs time.
        """
        name, key = place
        while key not in self.by_map[name] and self._free(name) <= 0:
            full = MapFull(self.specs[name], self._capacity[name])
            found = self._shares.victim(name, owner)
            if found is None:
                raise full
            victim, excess = found
            count = self._shares.held(name, victim)
            if name not in _PREFIX_MAPS:
                count = max(1, min(count, BATCH, needed, excess // 2))
            held = self._open(victim)
            for lost in list(islice((each for each in reversed(held) if each[0] == name), count)):
                self._set(victim, held, lost, None, write)
            self._on_eviction(victim, full)

    def _set(self, owner: Hashable, held: _Held, place: EntryKey, new: _Claim | None, write: _Write) -> None:
        old = held.get(place)
        if old == new:
            return
        name, key = place
        claims = self.by_map[name]
        before = claims.get(key, ())
        rivals = list(before)
        if old is not None:
            rivals.remove(old)
        if new is None:
            del held[place]
        else:
            held[place] = new
            insort(rivals, new, key=_RANK)
        if old is None:
            self._shares.count(name, owner, 1)
        elif new is None:
            self._shares.count(name, owner, -1)
        if not rivals:
            del claims[key]
            write(place, None)
            return
        claims[key] = tuple(rivals)
        if not before or before[-1][0] != rivals[-1][0]:
            write(place, rivals[-1][0])

    def _free(self, name: str) -> int:
        return self._capacity[name] - len(self.by_map[name])

    def _open(self, owner: Hashable) -> _Held:
        """Return the owner's claims as a mutable dictionary by map name and key. If they were stored as a
        tuple, the dictionary replaces that.
        """
        held = self._owned.get(owner, ())
        if not isinstance(held, dict):
            held = self._owned[owner] = dict(_as_held(held))
        return held

    def _store(self, owner: Hashable) -> None:
        held = self._owned.get(owner, ())
        if not held:
            self._owned.pop(owner, None)
        elif len(held) <= _COMPACT:
            self._owned[owner] = self.entries_of(owner)


def _as_held(entries: Sequence[MapEntry]) -> Iterator[tuple[EntryKey, _Claim]]:
    return zip(map(place_of, entries), map(_CLAIM, entries), strict=True)


def batches(items: Iterable[_T]) -> Iterator[list[_T]]:
    left = iter(items)
    while batch := list(islice(left, BATCH)):
        yield batch
