"""Access to BPF maps with the system call bpf(2). Keys and values are bytes.

This module does not need bcc, so another process can read the maps of a running packet plane cheaply.
"""

from __future__ import annotations

import ctypes
import errno
import os
import platform
from array import array
from collections.abc import Iterator
from struct import Struct
from typing import Any, Final, NamedTuple

from juneau.linux.libc import checked, libc
from juneau.packetplane.bpf.abi import MapSpec

_MAP_CREATE = 0
_MAP_LOOKUP_ELEM = 1
_MAP_UPDATE_ELEM = 2
_MAP_DELETE_ELEM = 3
_MAP_GET_NEXT_KEY = 4
_OBJ_PIN = 6
_OBJ_GET = 7
_OBJ_GET_INFO_BY_FD = 15
_MAP_LOOKUP_BATCH = 24
_MAP_LOOKUP_AND_DELETE_BATCH = 25
_NOEXIST: Final = 1
ELEMENT_COMMANDS: Final = (
    _MAP_LOOKUP_ELEM,
    _MAP_UPDATE_ELEM,
    _MAP_DELETE_ELEM,
    _MAP_GET_NEXT_KEY,
    _MAP_LOOKUP_BATCH,
)
"""The commands of bpf(2) that read and write entries. They need no capability since Linux 5.19."""
_CREATE_ATTR: Final = Struct("=5I8x16s")  # MapInfo, inner_map_fd, numa_node, map_name
_ELEM_ATTR: Final = Struct("=I4xQQQ")  # map_fd, key, value or next_key, flags
_BATCH_ATTR: Final = Struct("=QQQQIIQQ")  # in, out, keys, values, count, map_fd, elem_flags, flags
_BATCH_COUNT: Final = Struct("=32xI20x")
_BATCH_ENTRIES: Final = 4_096
_READ_ONLY: Final = 8  # BPF_F_RDONLY
_OBJ_ATTR: Final = Struct("=QII")  # pathname, bpf_fd, file_flags
_INFO_ATTR: Final = Struct("=IIQ")  # bpf_fd, info_len, info
_MAP_INFO: Final = Struct("=I4x4I")  # the beginning of struct bpf_map_info, without its id
NAME_BYTES: Final = 15
"""The number of bytes that the kernel keeps of the name of a map or program. `bpftool` shows them."""

_ENOTSUPP: Final = 524
"""The error of a batch operation on a type of map that has none. errno.h lacks this name."""

_SYSCALL_NUMBER: Final = {"x86_64": 321, "s390x": 351, "ppc64le": 361}.get(platform.machine(), 280)


def bpf(command: int, attr: bytes | ctypes.Array[ctypes.c_char]) -> int:
    """Call bpf(2). The kernel may write results into `attr` if it is an array. Raises OSError."""
    return checked(libc.syscall(_SYSCALL_NUMBER, command, attr, len(attr)))


def open_pin(path: str, *, read_only: bool = False) -> int:
    """Return a file descriptor for a pinned object. Raises OSError."""
    name = ctypes.create_string_buffer(os.fsencode(path))
    return bpf(_OBJ_GET, _OBJ_ATTR.pack(ctypes.addressof(name), 0, _READ_ONLY if read_only else 0))


def pin(fd: int, path: str) -> None:
    """Pin the object of `fd` at `path` on a BPF file system. Raises OSError."""
    name = ctypes.create_string_buffer(os.fsencode(path))
    bpf(_OBJ_PIN, _OBJ_ATTR.pack(ctypes.addressof(name), fd, 0))


def possible_cpus(path: str = "/sys/devices/system/cpu/possible") -> int:
    """Return how many CPUs the kernel keeps a value for: 5 if the file says `0-3,8`."""
    with open(path, encoding="ascii") as file:
        ranges = [part.split("-") for part in file.read().strip().split(",")]
    return sum(int(numbers[-1]) - int(numbers[0]) + 1 for numbers in ranges)


class MapInfo(NamedTuple):
    """The attributes with which the kernel creates a map."""

    map_type: int
    key_size: int
    value_size: int
    max_entries: int
    map_flags: int


def create_map(name: str, info: MapInfo) -> int:
    """Create a map, and return its file descriptor. Raises OSError.

    The map exists as long as a file descriptor, a pin or a loaded program refers to it.
    """
    return bpf(_MAP_CREATE, _CREATE_ATTR.pack(*info, name[:NAME_BYTES].encode()))


def object_info(fd: int, layout: Struct) -> tuple[Any, ...]:
    """Return the first fields of the kernel's struct about a map, a program or a link. Raises OSError."""
    info = ctypes.create_string_buffer(layout.size)
    attr = _INFO_ATTR.pack(fd, layout.size, ctypes.addressof(info))
    bpf(_OBJ_GET_INFO_BY_FD, ctypes.create_string_buffer(attr, len(attr)))
    return layout.unpack(info.raw)


def map_info(fd: int) -> MapInfo:
    """Return the attributes of an open map. Raises OSError."""
    return MapInfo._make(object_info(fd, _MAP_INFO))


def cut(array: memoryview, size: int) -> list[bytes]:
    """Split an array into its elements of `size` bytes."""
    raw = array.tobytes()
    return [raw[at : at + size] for at in range(0, len(raw), size)]


def element(array: memoryview, place: int, size: int) -> bytes:
    return array[place * size : (place + 1) * size].tobytes()


class BpfMap:
    """An open map, which owns its file descriptor.

    Methods raise OSError if the system call fails, and ValueError for a key or value of the wrong size.
    """

    def __init__(self, fd: int, spec: MapSpec, *, max_entries: int, per_cpu: int = 0) -> None:
        """`per_cpu` is `possible_cpus()` for a per-CPU map, and 0 for any other.

        A lookup in a per-CPU map returns that many values in a row.
        """
        self.fd = fd
        self.spec = spec
        self.max_entries = max_entries
        self._value_size = spec.value_size
        if per_cpu:
            padded_size = (spec.value_size + 7) // 8 * 8
            self._value_size = padded_size * per_cpu

    @classmethod
    def open(cls, directory: str, spec: MapSpec, *, per_cpu: int = 0, read_only: bool = False) -> BpfMap:
        fd = open_pin(f"{directory}/{spec.name}", read_only=read_only)
        return cls(fd, spec, max_entries=map_info(fd).max_entries, per_cpu=per_cpu)

    def get(self, key: bytes) -> bytes | None:
        return self._call(_MAP_LOOKUP_ELEM, key, bytes(self._value_size), unless=errno.ENOENT)

    def zero(self) -> bytes:
        """Return a value of zeros. For a per-CPU map, it covers all CPUs."""
        return bytes(self._value_size)

    def set(self, key: bytes, value: bytes) -> None:
        self._call(_MAP_UPDATE_ELEM, key, value)

    def add(self, key: bytes, value: bytes) -> bool:
        """Insert an entry. Return False, and change nothing, if the key exists."""
        return self._call(_MAP_UPDATE_ELEM, key, value, _NOEXIST, unless=errno.EEXIST) is not None

    def delete(self, key: bytes) -> bool:
        """Delete an entry, and return whether it existed."""
        return self._call(_MAP_DELETE_ELEM, key, b"", unless=errno.ENOENT) is not None

    def keys(self) -> Iterator[bytes]:
        """Yield at most `max_entries` keys.

        The limit is needed because the kernel may start again from the first key if a hash map changes.
        """
        key: bytes | None = None
        for _ in range(self.max_entries):
            key = self._call(_MAP_GET_NEXT_KEY, key, bytes(self.spec.key_size), unless=errno.ENOENT)
            if key is None:
                return
            yield key

    def items(self) -> dict[bytes, bytes]:
        """Return all entries.

        One system call reads thousands of them if the kernel supports it (Linux 5.6, for tries 5.15).
        """
        try:
            return self._items_by_batch()
        except OSError as err:
            if err.errno not in (errno.EINVAL, _ENOTSUPP):
                raise
        found = ((key, self.get(key)) for key in list(self.keys()))
        return {key: value for key, value in found if value is not None}

    def _items_by_batch(self) -> dict[bytes, bytes]:
        found: dict[bytes, bytes] = {}
        for keys, values in self.batches(_BATCH_ENTRIES):
            found.update(zip(cut(keys, self.spec.key_size), cut(values, self._value_size), strict=True))
            if len(found) >= self.max_entries:
                break
        return found

    def batches(self, entries: int, *, delete: bool = False) -> Iterator[tuple[memoryview, memoryview]]:
        """Yield an array of keys and one of values for each batch of up to `entries` entries.

        The next batch overwrites both arrays. With `delete`, the entries are also removed from the map. A
        hash map may change meanwhile: this yields every entry that exists throughout, and none twice.
        """
        entries = min(entries, self.max_entries)
        keys = ctypes.create_string_buffer(self.spec.key_size * entries)
        values = ctypes.create_string_buffer(self._value_size * entries)
        places = ctypes.addressof(keys), ctypes.addressof(values)
        position = ctypes.create_string_buffer(max(4, self.spec.key_size))
        start = 0
        more = True
        while more:
            attr = ctypes.create_string_buffer(
                _BATCH_ATTR.pack(start, ctypes.addressof(position), *places, entries, self.fd, 0, 0),
                _BATCH_ATTR.size,
            )
            try:
                bpf(_MAP_LOOKUP_AND_DELETE_BATCH if delete else _MAP_LOOKUP_BATCH, attr)
            except FileNotFoundError:
                more = False  # this was the last batch
            [count] = _BATCH_COUNT.unpack(attr.raw)
            yield (
                memoryview(keys).cast("B")[: self.spec.key_size * count],
                memoryview(values).cast("B")[: self._value_size * count],
            )
            start = ctypes.addressof(position)

    def close(self) -> None:
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1

    def _call(
        self, command: int, key: bytes | None, value: bytes, flags: int = 0, unless: int = 0
    ) -> bytes | None:
        """Run a command on one entry, and return `value` as the kernel has left it.

        Return None if the command fails with the errno `unless`.
        """
        if key is not None and len(key) != self.spec.key_size:
            raise ValueError(f"{self.spec.name} key: got {len(key)} bytes, allowed {self.spec.key_size}")
        if command == _MAP_UPDATE_ELEM and len(value) != self._value_size:
            raise ValueError(f"{self.spec.name} value: got {len(value)} bytes, allowed {self._value_size}")
        both = array("B", value + (key or b""))  # several times cheaper than buffers of ctypes
        address, _ = both.buffer_info()
        key_address = address + len(value) if key else 0
        value_address = address if value else 0
        attr = _ELEM_ATTR.pack(self.fd, key_address, value_address, flags)
        result = libc.syscall(_SYSCALL_NUMBER, command, attr, len(attr))
        if result:
            if ctypes.get_errno() == unless:
                return None
            checked(result)
        return both.tobytes()[: len(value)]
