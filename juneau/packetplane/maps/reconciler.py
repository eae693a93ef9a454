"""Reconciles the BPF maps with the entries that their owners declare. Keys and values are opaque to it.

An owner is any key for entries that are added and removed together, such as those of one Service.
`entry_ownership.py` resolves conflicts between owners, and decides which entries fit.

A change of one owner must cost the same however many others there are, so `replace` trusts that the kernel
has what was written. But an earlier process or another program may have changed the maps, so `resync` reads
them back and corrects them.

BPF reads the maps between any two writes. So the order of writing must never let it find an entry without
those that it refers to (see `abi.RECONCILED`). A change that may end flows also increments the epoch, which
makes BPF check each flow again.

All methods may be called from any thread: one lock covers the maps.
"""

from __future__ import annotations

import errno
import logging
import threading
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, Final

from juneau.packetplane.bpf import abi, abi_bandwidth
from juneau.packetplane.bpf.maps import BpfMap, cut
from juneau.packetplane.maps import pinned_map_readers
from juneau.packetplane.maps.entry_ownership import BATCH, EntryKey, MapClaims, MapFull, place_of
from juneau.packetplane.maps.map_entries import COUNTERS, MapEntry, OwnedEntries
from juneau.packetplane.types import PlaneError, PlaneSettings

log = logging.getLogger(__name__)

_NEARLY_FULL: Final = 0.8
_FULL: Final = (errno.E2BIG, errno.ENOSPC)
"""The errors of a full hash map and of a full trie."""
_READ_AT_ONCE: Final = 512
"""The number of entries that one step of `verifying` reads."""
_LARGE: Final = 4 * _READ_AT_ONCE


class _Unchanged(tuple[MapEntry, ...]):
    pass


UNCHANGED: Final = _Unchanged()
"""The value to pass to `resync` in place of an owner's entries, to keep its current entries."""


class Reconciler:
    def __init__(self, settings: PlaneSettings, counters: Counter[str]) -> None:
        self.opened: dict[abi.MapSpec, BpfMap] = {
            spec: pinned_map_readers.open_map(settings, spec) for spec in abi.MAPS
        }
        """The open BpfMap of every pinned map, by its spec. Do not write the maps of `abi.RECONCILED` through
        it: a resync would undo that.
        """
        found = self.opened[abi.CONFIG_MAP].get(abi.u32(0))
        self.config = abi.PlaneConfig.unpack(found) if found else abi.PlaneConfig()
        self._counters = counters
        self._lock = threading.RLock()
        self.on_shortage: Callable[[Hashable, MapFull], None] = lambda owner, error: None
        """A callback that gets an owner and a MapFull error, if the owner has lost entries to another tenant,
        or if its entries did not fit in `resync`.

        It may be called in any thread.
        """
        capacity = {spec: self.opened[spec].max_entries for spec in abi.RECONCILED}
        self._claims = MapClaims(capacity, self._report)
        self._unwritten: set[EntryKey] = set()
        """The map names and keys whose write or deletion failed in the kernel. They are tried again at the
        next `resync`, or when their owner declares them again.
        """
        self.refusal = ""
        """The error text of a write that the kernel refused, or "" once all keys are written.

        A write that fails because the map is full does not set it, since that concerns only one tenant.
        """
        self._nearly_full: set[abi.MapSpec] = set()
        self._verified: set[str] = set()
        """The names of the maps that `verifying` has found correct, so that the next `resync` need not read
        them.
        """
        self._written: dict[str, set[bytes]] = {}
        """The keys that were written while their map is being verified, by the name of that map."""

    def replace(
        self,
        owner: Hashable,
        entries: Iterable[MapEntry],
        *,
        tenant: Hashable = None,
        ends_flows: bool = True,
    ) -> None:
        """Write `entries` in their order. Then delete the owner's other entries, the last ones first.

        This assumes that the kernel's maps are in sync, so its cost does not depend on other owners. If the
        entries do not fit, the owner keeps those of its old keys that are in `entries`, and PlaneError is
        raised.

        The entries are charged to the fair share of `tenant`, or to the node if that is None. Pass
        `ends_flows=False` if no flow depends on these entries.
        """
        new = tuple(entries)
        with self._lock:
            for _ in self.replacing(owner, new, tenant=tenant, ends_flows=ends_flows):
                pass

    def replacing(
        self, owner: Hashable, new: Sequence[MapEntry], *, tenant: Hashable = None, ends_flows: bool = True
    ) -> Iterator[None]:
        """Return a generator that writes the entries `new`, and then deletes the owner's other entries. It is
        the form of `replace` that works in short steps if there are many entries.

        Other owners may be changed between the steps. The entries are charged to the fair share of `tenant`,
        or to the node if that is None. Pass `ends_flows=False` if no flow depends on them.
        """
        with self._lock:
            if new:
                self._claims.charge(owner, tenant)
            if not self._unwritten and self._claims.is_unchanged(owner, new):
                return
            is_large = len(new) >= BATCH or self._claims.is_large(owner)
        has_changed = False

        def write(place: EntryKey, value: bytes | None) -> None:
            nonlocal has_changed
            has_changed = True
            self._write(place, value)

        steps = self._claims.replace(owner, new, write)
        try:
            while self._step(steps):
                if is_large:
                    yield
            with self._lock:
                if self._unwritten:
                    for place in map(place_of, new):
                        if place in self._unwritten:
                            write(place, self._claims.value_at(place))
        except MapFull:
            self._counters["maps.full"] += 1
            raise
        finally:
            with self._lock:
                self._claims.release(owner)
                if has_changed and ends_flows:
                    self._raise_epoch()

    def charge(self, owner: Hashable, tenant: Hashable) -> None:
        """Count an owner's entries against the fair share of `tenant`. Call it before `resync` adds them."""
        with self._lock:
            self._claims.charge(owner, tenant)

    def verifying(self) -> Iterator[None]:
        """Compare each large map in the kernel with the entries that its owners declare, in short steps.

        Owners may change between the steps. The next `resync` skips the maps that were found correct, so it
        holds the lock only briefly.
        """
        self._verified = set()
        for spec in [spec for spec in abi.RECONCILED if len(self._claims.by_map[spec.name]) > _LARGE]:
            steps = self._verify(spec)
            try:
                while self._step(steps):
                    yield
            finally:
                self._written = {}

    def resync(self, owners: Iterable[OwnedEntries]) -> None:
        """Replace all owners, compare the maps in the kernel with their entries, and correct the differences.

        `owners` is read while the maps are locked, so no `replace` gets lost between that and the comparison.
        If a map is full, what fits is still written, then PlaneError is raised.
        """
        with self._lock:
            wanted = {owner: each if each is UNCHANGED else tuple(each) for owner, each in owners}
            gone = dict.fromkeys(self._claims.owners() - wanted.keys(), ())
            self._claim(gone)
            too_large = self._claim(wanted)
            # Retry: owners that were claimed later may have shrunk and freed entries.
            too_large = self._claim({each: wanted[each] for each in too_large})
            for owner in (*gone, *too_large):
                self._claims.release(owner)
            for owner, error in too_large.items():
                self._report(owner, error)
            self._verified -= {name for name, _ in self._unwritten}
            self._unwritten.clear()
            failed = self._write_what_fits(self._differences())
            self._verified = set()
            if not self._unwritten:
                self.refusal = ""
            self._raise_epoch()
            if failed:
                raise failed
            if too_large:
                raise next(iter(too_large.values()))

    def entries_of(self, owner: Hashable) -> tuple[MapEntry, ...]:
        with self._lock:
            return self._claims.entries_of(owner)

    def is_large(self, owner: Hashable) -> bool:
        return self._claims.is_large(owner)

    def has_room(self, owner: Hashable, shortage: MapFull) -> bool:
        """Return whether an owner's update, which has failed with `shortage`, would fit into that map now."""
        with self._lock:
            return self._claims.has_room(owner, shortage.spec.name, shortage.growth)

    def configure(self, **changes: Any) -> None:
        """Set the named fields of `config`, the node-wide settings that BPF reads (`abi.PlaneConfig`, with
        fields such as `epoch` and `tap_ifindex`), and write it to its map.
        """
        with self._lock:
            self.config = self.config._replace(**changes)
            self._set(abi.CONFIG_MAP, abi.u32(0), self.config.pack())

    def close(self) -> None:
        for opened in self.opened.values():
            opened.close()

    def _step(self, steps: Iterator[None]) -> bool:
        """Take the next step while holding the lock. Return False if there was none left."""
        with self._lock:
            return next(steps, False) is None

    def _claim(self, wanted: dict[Hashable, Any]) -> dict[Hashable, MapFull]:
        """Give owners their `wanted` entries without writing them. Return the errors of those that do not
        fit.
        """
        too_large = {}
        for owner, new in wanted.items():
            if new is not UNCHANGED and not self._claims.is_unchanged(owner, new):
                try:
                    for _ in self._claims.replace(
                        owner, new, lambda place, _: self._verified.discard(place[0])
                    ):
                        pass
                except MapFull as error:
                    too_large[owner] = error
        return too_large

    def _report(self, owner: Hashable, error: MapFull) -> None:
        self._counters["maps.full"] += 1
        self.on_shortage(owner, error)

    # The kernel

    def _differences(self) -> list[EntryKey]:
        """Return the keys whose entries in the kernel are wrong, in the order in which to correct them.

        Stale keys come first and keys to write second, so that permissions are revoked before others are
        granted. But stale keys of the maps in `abi.DELETED_LAST` come last, if the map has room for old and
        new.
        """
        stale: list[EntryKey] = []
        wrong: list[EntryKey] = []
        late: list[EntryKey] = []
        for name, claims in self._claims.by_map.items():
            spec = self._claims.specs[name]
            self._warn_if_nearly_full(spec)
            if name in self._verified:
                continue
            actual = self._read(spec)
            old = [(name, key) for key in actual.keys() - claims.keys()]
            has_room = len(old) + len(claims) <= self.opened[spec].max_entries
            if spec in abi.DELETED_LAST and has_room:
                late += old
            else:
                stale += old
            wrong += ((name, key) for key, held in claims.items() if actual.get(key) != held[-1][0])
        return [*reversed(stale), *wrong, *reversed(late)]

    def _read(self, spec: abi.MapSpec) -> dict[bytes, bytes]:
        opened = self.opened[spec]
        if spec == abi.BANDWIDTH_MAP:
            return {key: _limit_of(bucket) for key, bucket in opened.items().items()}
        return dict.fromkeys(opened.keys(), COUNTERS) if spec in abi.PER_CPU else opened.items()

    def _verify(self, spec: abi.MapSpec) -> Iterator[None]:
        claims = self._claims.by_map[spec.name]
        seen = set[bytes]()
        written = set[bytes]()
        self._written = {spec.name: written}
        steps = 2 * self.opened[spec].max_entries // _READ_AT_ONCE  # a trie that changes may start again
        for keys, values in islice(self.opened[spec].batches(_READ_AT_ONCE), steps):
            read = cut(keys, spec.key_size)
            found = list(map(claims.get, read))
            wanted = b"".join(held[-1][0] for held in found if held)
            if None in found or wanted != _declared_parts(spec, values):
                return
            seen.update(read)
            yield
        if len(seen) - len(written & seen) == len(claims) - len(written & claims.keys()):
            self._verified.add(spec.name)

    def _write_what_fits(self, places: Iterable[EntryKey]) -> PlaneError | None:
        """For each pair of a map name and a key in `places`, write the value that its owners declare, or
        delete the key if it has no owner. Continue after errors, and return the first, or None.
        """
        failed = None
        for place in places:
            try:
                self._write(place, self._claims.value_at(place))
            except PlaneError as error:
                failed = failed or error
        return failed

    def _write(self, place: EntryKey, value: bytes | None) -> None:
        name, key = place
        spec = self._claims.specs[name]
        self._unwritten.add(place)
        if name in self._written:
            self._written[name].add(key)
        if value is None:
            self._delete(spec, key)
        elif spec == abi.BANDWIDTH_MAP:
            self._set(spec, key, abi_bandwidth.with_limit(self.opened[spec].get(key), value))
        else:
            self._set(spec, key, self.opened[spec].zero() if value == COUNTERS else value)
        self._unwritten.remove(place)
        if not self._unwritten:
            self.refusal = ""

    def _set(self, spec: abi.MapSpec, key: bytes, value: bytes) -> None:
        try:
            self.opened[spec].set(key, value)
        except OSError as err:
            if err.errno in _FULL:
                raise MapFull(spec, self.opened[spec].max_entries) from err
            self.refusal = f"write {spec.name}: {err.strerror}"
            raise PlaneError(self.refusal) from err

    def _delete(self, spec: abi.MapSpec, key: bytes) -> None:
        try:
            self.opened[spec].delete(key)
        except OSError as err:
            raise PlaneError(f"delete from {spec.name}: {err.strerror}") from err

    def _raise_epoch(self) -> None:
        """Make BPF revalidate each flow entry at its next packet."""
        self.configure(epoch=(self.config.epoch + 1) & 0xFFFF_FFFF)

    def _warn_if_nearly_full(self, spec: abi.MapSpec) -> None:
        needed = len(self._claims.by_map[spec.name])
        capacity = self.opened[spec].max_entries
        if needed <= _NEARLY_FULL * capacity:
            self._nearly_full.discard(spec)
        elif spec not in self._nearly_full:
            self._nearly_full.add(spec)
            hint = "docs/reference/quotas.md says what fills it"
            log.warning("%s needs %d of its %d entries (%s)", spec.name, needed, capacity, hint)


def _declared_parts(spec: abi.MapSpec, values: memoryview) -> bytes | memoryview:
    """Return an array of a map's values without the parts that BPF writes."""
    if spec == abi.BANDWIDTH_MAP:
        return b"".join(map(_limit_of, cut(values, spec.value_size)))
    return COUNTERS if spec in abi.PER_CPU else values


def _limit_of(bucket: bytes) -> bytes:
    return bucket[: abi_bandwidth.LIMIT.size]
