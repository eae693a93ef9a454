"""Prints the id of each BPF program at the ingress of a node's interfaces. It runs in any release's image."""

import ctypes
import socket
import struct
from contextlib import suppress

from juneau.linux import netlink_dumps
from juneau.packetplane.bpf.maps import bpf

BPF_PROG_QUERY = 16
BPF_TCX_INGRESS = 46
RTM_GETTFILTER = 46
TCA_OPTIONS = 2
TCA_BPF_ID = 11
INGRESS = 0xFFFF_FFF2

for ifindex, _ in socket.if_nameindex():
    ids = (ctypes.c_uint32 * 64)()
    query = struct.pack("=II8xQI36x", ifindex, BPF_TCX_INGRESS, ctypes.addressof(ids), len(ids))
    with suppress(OSError):  # the kernel has no tcx, or the interface is gone
        bpf(BPF_PROG_QUERY, ctypes.create_string_buffer(query, len(query)))
    print(*filter(None, ids))

    request = struct.pack("=4xi4xI4x", ifindex, INGRESS)
    for message in netlink_dumps.dump(socket.NETLINK_ROUTE, RTM_GETTFILTER, request, {}):
        options = netlink_dumps.nested(message.attributes().get(TCA_OPTIONS, b""))
        if TCA_BPF_ID in options:
            print(*struct.unpack("=I", options[TCA_BPF_ID]))
