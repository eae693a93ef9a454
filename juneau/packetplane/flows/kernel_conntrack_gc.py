"""Garbage-collects the node's conntrack entries of ended flows, and releases their quota (decision 0040).

BPF finds them, the caller deletes the kernel's entries, and BPF releases their charge. After a crash between
two of these steps, the next pass repeats them. Everything here blocks, but holds the GIL only briefly.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final, TypeAlias

from juneau.packetplane.bpf import abi, prog_load
from juneau.packetplane.bpf.loader import LoadedProgram
from juneau.packetplane.flows import flow_counts
from juneau.packetplane.maps.reconciler import Reconciler

TABLE_SHARE: Final = 0.5
"""The fraction of nf_conntrack_max that all VPCs together may use. The rest is for the node, and for Pods of
the cluster network.
"""
SWEEP_BATCH: Final = 64

Delete: TypeAlias = Callable[[list[abi.ConntrackKey]], None]

_ETHERNET: Final = bytes(14)
_KEYS_AT: Final = len(_ETHERNET) + abi.CONNTRACK_BATCH.size
_KEY_BYTES: Final = abi.CONNTRACK_MAP.key_size
_ACCOUNT: Final = abi.column("conntrack_entry", "account")


class ConntrackSweep:
    """Deletes the kernel's conntrack entries of ended flows, and corrects the counts of entries that are
    charged to each VPC's quota. Methods raise OSError.
    """

    def __init__(self, maps: Reconciler, program: LoadedProgram, delete: Delete) -> None:
        """`delete` is a function that deletes the kernel's conntrack entries with the given tuples."""
        self._maps = maps
        self._program = program
        self._delete = delete

    def set_table_size(self, size: int) -> None:
        """Set the number of conntrack entries that all VPCs share, to TABLE_SHARE of `size`.

        `size` is the kernel's nf_conntrack_max, where 0 means no limit. The result never exceeds the capacity
        of `conntrack_map`. Raises PlaneError if the configuration cannot be written.
        """
        most = self._maps.opened[abi.CONNTRACK_MAP].max_entries
        shared = min(most, max(1, int(size * TABLE_SHARE))) if size else most
        if shared != self._maps.config.max_conntrack:
            self._maps.configure(max_conntrack=shared)

    def run(self) -> None:
        """Scan `conntrack_map`, BPF's record of the kernel's conntrack entries, once. Delete the kernel's
        entries whose flows have ended, and correct the numbers of entries that count against each VPC's
        quotas.
        """
        opened = self._maps.opened
        accounts = opened[abi.ENDPOINT_LOAD_MAP]
        found = Counter[int]()
        before = flow_counts.read(accounts, abi.LoadTable.CONNTRACK)
        if not before:  # an account is deleted only after a scan finds no entry of it
            return
        for keys, values in opened[abi.CONNTRACK_MAP].batches(SWEEP_BATCH):
            found.update(_ACCOUNT(values))
            self._sweep(keys.tobytes())
        for _ in flow_counts.correct(accounts, abi.LoadTable.CONNTRACK, before, found):
            pass

    def adopt(self, tuples: Sequence[abi.ConntrackKey]) -> None:
        """Take over existing conntrack entries of the kernel, which may have been made before quotas were
        counted.

        An entry for which BPF tracks a flow then counts against the same VPC's quota as that flow, and any
        other is deleted. Pass at most `SWEEP_BATCH` tuples.
        """
        self._sweep(b"".join(each.pack() for each in tuples))

    def _sweep(self, keys: bytes) -> None:
        frame = _run(self._program.conntrack_search_fd, keys)
        _, count = abi.CONNTRACK_BATCH.unpack_from(frame, len(_ETHERNET))
        ended = frame[_KEYS_AT : _KEYS_AT + count * _KEY_BYTES]
        if ended:
            self._delete(abi.ConntrackKey.unpack_all(ended))
            _run(self._program.conntrack_release_fd, ended)


def _run(fd: int, keys: bytes) -> bytes:
    frame = _ETHERNET + abi.CONNTRACK_BATCH.pack(0, 0) + keys
    return prog_load.run(fd, frame, repeat=len(keys) // _KEY_BYTES)
