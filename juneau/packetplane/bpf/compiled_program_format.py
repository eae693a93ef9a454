"""Compiled BPF programs, and how they are written to a file.

They fit any directory of pins and any size of the maps, so all packet planes can use the same file.
"""

from __future__ import annotations

import hashlib
import json
import sys
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from juneau.packetplane.bpf.global_function import Function
from juneau.packetplane.bpf.maps import MapInfo

EGRESS: Final = "pod_egress"
VXLAN: Final = "node_ingress"
STEERING: Final = "tap_queue"
REMOVAL: Final = "remove_flows"
POLICY_REMOVAL: Final = "remove_policy_flows"
CONNTRACK_SEARCH: Final = "find_ended_conntrack"
CONNTRACK_RELEASE: Final = "release_conntrack"
WORKER: Final = "worker_ingress"
# enum bpf_prog_type
_SOCKET_FILTER = 1
_SCHED_CLS = 3
PROGRAMS: Final = {
    EGRESS: _SCHED_CLS,
    VXLAN: _SCHED_CLS,
    WORKER: _SCHED_CLS,
    STEERING: _SOCKET_FILTER,
    REMOVAL: _SCHED_CLS,
    POLICY_REMOVAL: _SCHED_CLS,
    CONNTRACK_SEARCH: _SCHED_CLS,
    CONNTRACK_RELEASE: _SCHED_CLS,
}
"""The names of the C functions that are loaded as BPF programs, each with its program type (enum
bpf_prog_type).
"""


class Program(NamedTuple):
    code: bytes
    map_places: tuple[tuple[int, str], ...]
    """The places where `code` needs a map's file descriptor, each as an offset in bytes and the map's name.
    """
    functions: tuple[Function, ...] = ()

    def linked(self, fds: Mapping[str, int]) -> bytes:
        code = bytearray(self.code)
        for place, name in self.map_places:
            code[place : place + 4] = fds[name].to_bytes(4, sys.byteorder)
        return bytes(code)


class CompiledPrograms(NamedTuple):
    license: str
    maps: dict[str, MapInfo]
    """The maps by name. Their `max_entries` is that of the C source; `abi.map_sizes` has the real sizes."""
    programs: dict[str, Program]


def to_bytes(compiled: CompiledPrograms, key: str) -> bytes:
    """Serialize the programs, preceded by a digest of the content and of `key`. `key` is the cache key, a
    hash of the compiler's input, and `from_bytes` needs the same one.
    """
    programs = {
        name: (program.code.hex(), program.map_places, program.functions)
        for name, program in compiled.programs.items()
    }
    body = json.dumps([compiled.license, compiled.maps, programs]).encode()
    return _digest(key, body) + body


def from_bytes(raw: bytes, key: str) -> CompiledPrograms | None:
    """Parse a result of `to_bytes`. Return None if `raw` is damaged or was made with another `key`."""
    body = raw[_DIGEST_BYTES:]
    if raw[:_DIGEST_BYTES] != _digest(key, body):
        return None
    license_, maps, programs = json.loads(body)
    return CompiledPrograms(
        license_,
        {name: MapInfo._make(info) for name, info in maps.items()},
        {name: _program(*fields) for name, fields in programs.items()},
    )


def _program(code: str, map_places: list[Any], functions: list[Any]) -> Program:
    return Program(
        bytes.fromhex(code),
        tuple((place, name) for place, name in map_places),
        tuple(Function(name, start, tuple(arguments)) for name, start, arguments in functions),
    )


_DIGEST_BYTES: Final = 65


def _digest(key: str, body: bytes) -> bytes:
    return hashlib.sha256(key.encode() + body).hexdigest().encode() + b"\n"
