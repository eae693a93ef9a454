"""Moves virtual addresses to the TAP of a new process, while the earlier one drains its TCP connections.

All state is in the maps, so the next daemon continues a drain. A drain ends when its TAP is gone, which the
kernel removes with its process. See bpf/lib/tap_handover.h. Use it on one event loop only.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Container, Iterator
from functools import cache
from typing import Final

from juneau.model.ids import Vip
from juneau.packetplane.bpf import abi
from juneau.packetplane.bpf.maps import cut
from juneau.packetplane.ifname_lookup import name_of
from juneau.packetplane.maps.map_entries import MapEntry, vip_key
from juneau.packetplane.maps.reconciler import Reconciler

log = logging.getLogger(__name__)

SWEEP_SHARE: Final = 0.2
INHERITED: Final = b"bindings of an earlier daemon"
"""The owner key, for `Reconciler`, of the virtual addresses and service ports that this daemon has found in
the maps of an earlier one.
"""
_DEFAULT_TAP: Final = vip_key(0, bytes(4))
"""The key in `draining_tap_map` for the drains of the default TAP, which serves all virtual addresses whose
entries name no TAP of their own.
"""
_BELOW_ALL: Final = -1
_AT_ONCE: Final = 64


class TapHandover:
    def __init__(self, maps: Reconciler) -> None:
        self.on_drained: Callable[[], None] = lambda: None
        """Called after a draining process has exited."""
        self.inherited: list[MapEntry] = []
        self._maps = maps
        self._tap_map = maps.opened[abi.DRAINING_TAP_MAP]
        self._flows = maps.opened[abi.HANDOVER_FLOW_MAP]
        self._services = maps.opened[abi.VIRTUAL_SERVICE_MAP]
        self._draining: dict[bytes, list[int]] = {}
        """The ifindexes of the draining TAPs, oldest first, by the key of their virtual address."""
        for key in list(self._tap_map.keys()):
            slots = abi.DRAINING_TAPS.unpack(self._tap_map.get(key) or self._tap_map.zero())
            self._draining[key] = [ifindex for ifindex in slots if ifindex]
        self._has_flows = True

    # Bindings of an earlier daemon

    def inherit(self) -> None:
        """Copy an earlier daemon's virtual addresses and service ports from the maps into `inherited`.

        That daemon's processes go on serving them until new processes replace them.
        """
        for key, raw in self._services.items().items():
            self.inherited.append(MapEntry(abi.VIRTUAL_SERVICE_MAP, key, raw, _BELOW_ALL))
            at = abi.VirtualServiceKey.unpack(key)
            if not at.proto:
                arp = abi.ArpKey(at.subnet_id, at.dst_ip).pack()
                mac = abi.ArpValue(0, abi.VirtualServiceValue.unpack(raw).service_mac).pack()
                self.inherited.append(MapEntry(abi.ARP_TABLE, arp, mac, _BELOW_ALL))

    def inherited_ports(self) -> Iterator[tuple[abi.VirtualServiceKey, abi.VirtualServiceValue]]:
        """Yield the map entry of each port that an earlier daemon has left in the maps. A port
        is left out if it leads to the TAP of a worker process that has exited.
        """
        tap_name = cache(name_of)
        for entry in self.inherited:
            if entry.spec != abi.VIRTUAL_SERVICE_MAP:
                continue
            key = abi.VirtualServiceKey.unpack(entry.key)
            value = abi.VirtualServiceValue.unpack(entry.value)
            if key.proto and (not value.tap_ifindex or tap_name(value.tap_ifindex)):
                yield key, value

    def drop_inherited(self, keep: Container[int] = ()) -> None:
        """Remove the virtual addresses and service ports that were taken over from an earlier daemon's map
        entries, except those of the Subnets whose ids are in `keep`.
        """
        # The keys of both maps begin with the Subnet's id.
        self._keep([each for each in self.inherited if int.from_bytes(each.key[:4], sys.byteorder) in keep])

    def drop_dead_ports(self) -> None:
        """Remove the inherited ports that lead to the TAP of a worker process that has exited."""
        alive = {key.pack() for key, _ in self.inherited_ports()}

        def is_port(entry: MapEntry) -> bool:
            return entry.spec == abi.VIRTUAL_SERVICE_MAP and bool(
                abi.VirtualServiceKey.unpack(entry.key).proto
            )

        self._keep([entry for entry in self.inherited if entry.key in alive or not is_port(entry)])

    def _keep(self, kept: list[MapEntry]) -> None:
        if len(kept) < len(self.inherited):
            self.inherited = kept
            self._maps.replace(INHERITED, kept, ends_flows=False)

    # Draining

    def set_default_tap(self, ifindex: int) -> None:
        """Make this TAP the one for all virtual addresses whose entries name no worker process's TAP.

        The previous default TAP starts to drain.
        """
        self._drain(_DEFAULT_TAP, ifindex)
        self._maps.configure(tap_ifindex=ifindex)

    def prepare_move(self, vip: Vip) -> None:
        """Start to drain the TAP that has the address now: it keeps its open TCP connections. Do nothing if
        that is `vip.tap` already, the default TAP, or gone. Call it right before the address moves to
        `vip.tap`.
        """
        self._drain(vip_key(vip.tenant.subnet_id, vip.ip.packed), vip.tap)

    def revoke(self, vip: Vip) -> None:
        """Stop all drains at a virtual address that is being removed, so that earlier processes get no more
        of its packets.
        """
        key = vip_key(vip.tenant.subnet_id, vip.ip.packed)
        if key in self._draining:
            self._write(key, [])

    def _drain(self, key: bytes, successor: int) -> None:
        earlier = self._latest(key)
        if not earlier:
            return  # no TAP of its own had the address, so save the system calls of `name_of`

        taps = self._draining.get(key, [])
        if earlier != successor and earlier not in taps and name_of(earlier):
            self._write(key, [*taps, earlier][-abi.MAX_DRAINING_TAPS :])

    def _latest(self, key: bytes) -> int:
        if key == _DEFAULT_TAP:
            return self._maps.config.tap_ifindex
        found = self._services.get(key)
        return abi.VirtualServiceValue.unpack(found).tap_ifindex if found else 0

    def _write(self, key: bytes, taps: list[int]) -> None:
        self._has_flows = True
        if not taps:
            del self._draining[key]
            self._tap_map.delete(key)
            return
        unused_slots = [0] * (abi.MAX_DRAINING_TAPS - len(taps))
        try:
            self._tap_map.set(key, abi.DRAINING_TAPS.pack(*taps, *unused_slots))
            self._draining[key] = taps
        except OSError as error:
            log.error("write %s: %s (open connections are reset)", self._tap_map.spec.name, error.strerror)

    def begin_sweep(self) -> Iterator[None] | None:
        """Return the steps that clean up after finished drains, for a `BackgroundJob`, or None if idle."""
        if self._draining:
            return self._end_drains()
        return self._delete_flows() if self._has_flows else None

    def _end_drains(self) -> Iterator[None]:
        gone = {tap for tap in set[int]().union(*self._draining.values()) if not name_of(tap)}
        for key in list(self._draining):
            taps = self._draining.get(key)
            if taps is not None:
                left = [tap for tap in taps if tap not in gone]
                has_moved_back = left == [self._latest(key)]  # the address has returned to its process
                if not left or has_moved_back:
                    self._write(key, [])
                elif left != taps:
                    self._write(key, left)
            yield
        if gone:
            self.on_drained()

    def _delete_flows(self) -> Iterator[None]:
        self._has_flows = False
        for keys, _ in self._flows.batches(_AT_ONCE):
            if self._draining:
                return
            for key in cut(keys, self._flows.spec.key_size):
                self._flows.delete(key)
            yield
