"""Tells BPF which packets use the encrypted overlay: see `to_overlay` in bpf/lib/frame_actions.h."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from ipaddress import IPv4Address

from juneau.packetplane.bpf import abi
from juneau.packetplane.bpf.maps import BpfMap
from juneau.packetplane.maps.reconciler import Reconciler


def require(maps: Reconciler) -> None:
    """Send and accept only encrypted packets."""
    maps.configure(requires_encryption=1)


def encrypt_only_to(maps: Reconciler, addresses: Iterable[IPv4Address]) -> None:
    """Send clear packets to all other addresses, and accept both kinds."""
    peers = maps.opened[abi.ENCRYPTED_PEER_MAP]
    wanted = {abi.u32(int(address)) for address in addresses}
    found = peers.items().keys()
    for key in found - wanted:
        peers.delete(key)
    for key in wanted - found:
        peers.set(key, abi.u32(1))

    # Last, because peers that still require encryption would drop a clear packet.
    maps.configure(requires_encryption=0)


def disable(maps: Reconciler) -> None:
    encrypt_only_to(maps, ())
    maps.configure(encrypted_ifindex=0)


def is_encrypted(pin_path: str, address: IPv4Address) -> bool:
    """Return whether packets to `address` are encrypted now, by the pinned maps."""
    with closing(BpfMap.open(pin_path, abi.CONFIG_MAP, read_only=True)) as configs:
        config = configs.get(abi.u32(0))
    if config and abi.PlaneConfig.unpack(config).requires_encryption:
        return True

    with closing(BpfMap.open(pin_path, abi.ENCRYPTED_PEER_MAP, read_only=True)) as peers:
        return peers.get(abi.u32(int(address))) is not None
