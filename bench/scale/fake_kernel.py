"""A fake kernel: BPF maps in memory and a TAP without frames, so that a whole node runs without root. Tests
use it too."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Any
from unittest.mock import patch

from juneau.packetplane import PlaneSettings, tc_filters
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps import pinned_map_readers
from juneau.packetplane.plane import PacketPlane


class DictMap:
    """A BPF map in memory. It counts how often an entry is written (`writes`) and all are read (`dumps`)."""

    def __init__(self, spec: abi.MapSpec, max_entries: int = 1 << 17) -> None:
        self.spec, self.max_entries = spec, max_entries
        self.held: dict[bytes, bytes] = {}
        self.writes = self.dumps = 0

    def get(self, key: bytes) -> bytes | None:
        return self.held.get(key)

    def zero(self) -> bytes:
        return bytes(self.spec.value_size)

    def set(self, key: bytes, value: bytes) -> None:
        if key not in self.held and len(self.held) == self.max_entries:
            raise OSError(errno.E2BIG, "Argument list too long")
        self.held[key] = value
        self.writes += 1

    def add(self, key: bytes, value: bytes) -> bool:
        if is_new := key not in self.held:
            self.set(key, value)
        return is_new

    def delete(self, key: bytes) -> bool:
        self.writes += 1
        return self.held.pop(key, None) is not None

    def keys(self) -> Iterator[bytes]:
        return iter(list(self.held))

    def items(self) -> dict[bytes, bytes]:
        self.dumps += 1
        return dict(self.held)

    def batches(self, entries: int) -> Iterator[tuple[memoryview, memoryview]]:
        left = iter(list(self.held))
        while batch := list(islice(left, entries)):
            keys = [key for key in batch if key in self.held]
            yield memoryview(b"".join(keys)), memoryview(b"".join(map(self.held.__getitem__, keys)))

    def close(self) -> None:
        pass


class NoTap:
    """A TAP without frames."""

    ifindex, vnet_header, uso, fds = 1, True, False, ()

    def steer(self, fd: int) -> None: ...
    def reads(self) -> Iterator[Any]:
        return iter(())

    def destroy(self) -> None: ...
    def close(self) -> None: ...


class NoProgram:
    fd = steering_fd = removal_fd = policy_removal_fd = -1
    compiled = None

    def close(self) -> None: ...


@contextmanager
def fake_kernel() -> Iterator[dict[str, DictMap]]:
    """Yield the maps of the plane that was made last. The functions that use netlink are replaced too."""
    opened: dict[str, DictMap] = {}

    def open_map(_: PlaneSettings, spec: abi.MapSpec) -> DictMap:
        return opened.setdefault(spec.name, DictMap(spec))

    with (
        patch.object(pinned_map_readers, "open_map", open_map),
        patch.multiple(tc_filters, attached=lambda _: set(), attach=lambda *_: {}, detach=lambda _: None),
    ):
        yield opened


def new_plane(maps: dict[str, DictMap], **sizes: int) -> PacketPlane:
    maps.clear()
    maps.update({name: DictMap(spec, sizes[name]) for spec in abi.MAPS if (name := spec.name) in sizes})
    settings = PlaneSettings(pin_path="/nonexistent/juneau")
    return PacketPlane(settings, NoProgram(), NoTap())  # type: ignore[arg-type]
