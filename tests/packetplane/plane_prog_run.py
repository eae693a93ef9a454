"""Runs the BPF program on a frame without sending it (BPF_PROG_TEST_RUN)."""

from __future__ import annotations

import ctypes
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from struct import Struct, pack

from juneau.model.ids import Protocol
from juneau.packetplane.bpf.abi import PlaneCounter
from juneau.packetplane.bpf.maps import bpf
from tests.packetplane.frames import ethernet, ipv4
from tests.packetplane.plane_harness import GATEWAY_MAC, PlaneHarness, Pod

_PROG_TEST_RUN = 10
_ATTR = Struct("=IIIIQQIIIIQQ")
"""fd, result, bytes in and out, frame in and out, repetitions, nanoseconds; the same for the context."""
_SK_BUFF_BYTES, _IFINDEX_AT, _TSTAMP_AT = 192, 40, 152
_CONNECTIONS = count()


def run(found: PlaneHarness, pod: Pod, frame: bytes, repeat: int = 1) -> int:
    """Return how many nanoseconds the program takes, on average."""
    return _run(found, pod, frame, repeat, 0)[0]


def output(found: PlaneHarness, pod: Pod, frame: bytes, tstamp_ns: int) -> bytes:
    """Return the frame as the program leaves it."""
    return _run(found, pod, frame, 1, tstamp_ns)[1]


def _run(found: PlaneHarness, pod: Pod, frame: bytes, repeat: int, tstamp_ns: int) -> tuple[int, bytes]:
    context = bytearray(_SK_BUFF_BYTES)
    context[_IFINDEX_AT : _IFINDEX_AT + 4] = pod.nic.ifindex.to_bytes(4, sys.byteorder)
    context[_TSTAMP_AT : _TSTAMP_AT + 8] = tstamp_ns.to_bytes(8, sys.byteorder)
    out = ctypes.create_string_buffer(len(frame) + 1024)
    data, about = ((ctypes.c_char * len(raw)).from_buffer_copy(raw) for raw in (frame, bytes(context)))
    frames = len(frame), len(out), ctypes.addressof(data), ctypes.addressof(out)
    fd = found.plane._program.fd
    raw = _ATTR.pack(fd, 0, *frames, repeat, 0, len(context), 0, ctypes.addressof(about), 0)
    attr = ctypes.create_string_buffer(raw, len(raw))
    bpf(_PROG_TEST_RUN, attr)
    fields = _ATTR.unpack(attr.raw)
    return fields[7], out.raw[: fields[3]]


@contextmanager
def silenced(pods: Iterable[Pod]) -> Iterator[None]:
    """Drop all that these Pods send. Their kernels send ARP probes and retransmissions at any time."""
    with ExitStack() as restore:
        for pod in pods:
            pod.exec("tc", "qdisc", "add", "dev", "eth0", "root", "pfifo", "limit", "0")
            restore.callback(pod.exec, "tc", "qdisc", "del", "dev", "eth0", "root")
        yield


class Counting:
    """Tells which counter a frame increases, without those of flows, and of IPv6 from the nodes' kernels.

    The counters are the node's, so all Pods that can reach it must be `silenced`.
    """

    def __init__(self, found: PlaneHarness) -> None:
        self._world = found
        self._others = (PlaneCounter.FLOW_OPENED, PlaneCounter.FLOW_REMOVED, PlaneCounter.DROP_IPV6)
        self._before = found.plane._bpf_counters()

    def of(self, pod: Pod, frame: bytes) -> PlaneCounter:
        run(self._world, pod, frame)
        after = self._world.plane._bpf_counters()
        increases = Counter(after) - Counter(self._before)
        self._before = after

        counted = [counter for counter in increases.elements() if counter not in self._others]
        assert len(counted) == 1, f"a frame must be counted once: {counted}"
        return counted[0]


def opening(pod: Pod, dst: str, port: int, proto: int, *, mac: bytes = GATEWAY_MAC) -> bytes:
    """The first packet of a connection. Each has another source port."""
    ports = pack("!HH", 1_024 + next(_CONNECTIONS) % 50_000, port)
    if proto == Protocol.UDP:
        payload = ports + pack("!HH", 8, 0)
    elif proto == Protocol.TCP:
        payload = ports + bytes(8) + b"\x50\x02" + bytes(6)
    else:
        payload = b"\x08\0" + bytes(30)
    return ethernet(mac, pod.nic.mac, 0x0800, ipv4(pod.ip, dst, payload, proto=proto))
