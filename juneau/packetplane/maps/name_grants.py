"""Writes the maps of name grants and of resolved names: see `NameGrants`. Write on one event loop only.

During an upgrade, two processes write them. So the maps are the only record of what is granted, and memory
holds just the order of eviction.
"""

from __future__ import annotations

import errno
import time
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Mapping
from ipaddress import IPv4Address
from struct import Struct
from typing import Final

from juneau.model.interruptible_work import Steps
from juneau.packetplane.bpf import abi, abi_name_grants
from juneau.packetplane.bpf.maps import BpfMap, cut

VPC_SHARE: Final = 0.125
"""The fraction of a map's entries that one VPC may have."""
EXPIRED_GRANT_S: Final = 600
"""How long an expired grant stays, so that BPF can tell it from a missing one."""
EXPIRED_NAME_S: Final = 86_400
_AT_ONCE: Final = 64
_VPC_ID: Final = Struct("=I")
_UNTIL_NS: Final = Struct("=Q")


class NameGrantMaps:
    def __init__(
        self, maps: Mapping[abi.MapSpec, BpfMap], clock: Callable[[], float] = time.monotonic
    ) -> None:
        """`maps`: at least `abi.NAME_GRANTS`."""
        self.on_evicted: Callable[[int], None] = lambda vpc_id: None
        self.is_frozen = False
        """This process's view may lack VPCs for which another process writes grants."""
        self._clock = clock
        self._grants = _ExpiringMap(maps[abi.NAME_GRANT_MAP], self._evicted)
        self._names = _ExpiringMap(maps[abi.RESOLVED_NAME_MAP], lambda vpc_id, until: None)

    def grant(self, vpc_id: int, rule_id: int, pattern: int, address: bytes, until: float) -> None:
        key = abi_name_grants.GRANT_KEY.pack(vpc_id, address, rule_id)
        self._grants.put(key, abi_name_grants.GRANT.pack(int(until * 1e9), pattern))

    def is_granted(self, vpc_id: int, rule_id: int, address: bytes) -> bool:
        found = self._grants.map.get(abi_name_grants.GRANT_KEY.pack(vpc_id, address, rule_id))
        return found is not None and _until(found) > self._clock()

    def record_name(self, vpc_id: int, address: bytes, name: str, until: float) -> None:
        value = abi_name_grants.NAME.pack(int(until * 1e9), name.encode()[-abi_name_grants.NAME_BYTES :])
        self._names.put(abi_name_grants.NAME_KEY.pack(vpc_id, address), value)

    def name_of(self, vpc_id: int, address: IPv4Address) -> str:
        """Return what any process has last passed to `record_name`; "": nothing."""
        found = self._names.map.get(abi_name_grants.NAME_KEY.pack(vpc_id, address.packed))
        name: bytes = abi_name_grants.NAME.unpack(found)[1] if found else b""
        return name.rstrip(b"\0").decode(errors="replace")

    def sweep(self, vpc_exists: Callable[[int], bool]) -> Steps[None]:
        def may_exist(vpc_id: int) -> bool:
            return self.is_frozen or vpc_exists(vpc_id)

        yield from self._grants.sweep(may_exist, self._clock() - EXPIRED_GRANT_S)
        yield from self._names.sweep(may_exist, self._clock() - EXPIRED_NAME_S)

    def _evicted(self, vpc_id: int, until: float) -> None:
        if until > self._clock():
            self.on_evicted(vpc_id)


class _ExpiringMap:
    """A hash map with a quota for each VPC. Keys begin with the VPC's id, and values with their expiry."""

    def __init__(self, opened: BpfMap, on_evicted: Callable[[int, float], None]) -> None:
        self.map, self._on_evicted = opened, on_evicted
        self._keys: defaultdict[int, OrderedDict[bytes, None]] = defaultdict(OrderedDict)
        """By VPC, the least recently written first. Another process may have deleted some."""

    def put(self, key: bytes, value: bytes) -> None:
        """Never shortens the life of an entry: a client may still use an earlier answer."""
        if not self._add(key, value):
            expiry = max(value, self.map.get(key) or value, key=_until)[: _UNTIL_NS.size]
            self.map.set(key, expiry + value[_UNTIL_NS.size :])
        self._track(key, is_newest=True)

    def sweep(self, vpc_exists: Callable[[int], bool], expired_before: float) -> Steps[None]:
        spec = self.map.spec
        for keys, values in self.map.batches(_AT_ONCE):
            for key, value in zip(cut(keys, spec.key_size), cut(values, spec.value_size), strict=True):
                # It is read again, because another process may just have renewed it.
                is_old = _until(value) < expired_before and self.map.get(key) == value
                if is_old or not vpc_exists(_vpc_id(key)):
                    self._delete(key)
                elif key not in self._keys.get(_vpc_id(key), ()):
                    self._track(key, is_newest=False)
            yield

    def _add(self, key: bytes, value: bytes) -> bool:
        while True:
            try:
                return self.map.add(key, value)
            except OSError as error:
                if error.errno != errno.E2BIG or not self._keys:
                    raise
            self._evict(max(self._keys.values(), key=len))

    def _track(self, key: bytes, *, is_newest: bool) -> None:
        keys = self._keys[_vpc_id(key)]
        keys[key] = None
        keys.move_to_end(key, last=is_newest)
        if len(keys) > self.map.max_entries * VPC_SHARE:
            self._evict(keys)

    def _evict(self, keys: OrderedDict[bytes, None]) -> None:
        key = next(iter(keys))
        value = self.map.get(key)
        self._delete(key)
        if value is not None:
            self._on_evicted(_vpc_id(key), _until(value))

    def _delete(self, key: bytes) -> None:
        self.map.delete(key)
        if keys := self._keys.get(_vpc_id(key)):
            keys.pop(key, None)
            if not keys:
                del self._keys[_vpc_id(key)]


def _vpc_id(key: bytes) -> int:
    return int(_VPC_ID.unpack_from(key)[0])


def _until(value: bytes) -> float:
    return int(_UNTIL_NS.unpack_from(value)[0]) / 1e9
