"""The BPF program of a monitoring agent, which passes each packet on to the node's network stack."""

import ctypes
import os
import struct
from contextlib import contextmanager

import pytest
from pyroute2 import IPRoute

from juneau.packetplane.bpf import tcx
from juneau.packetplane.bpf.maps import bpf

INGRESS = 0xFFFF_FFF2
ETH_P_ALL = 3
RETURN_TC_ACT_OK = bytes.fromhex("b7000000000000009500000000000000")


@contextmanager
def agent():
    code = ctypes.create_string_buffer(RETURN_TC_ACT_OK)
    licence = ctypes.create_string_buffer(b"GPL")
    attr = struct.pack("=IIQQ24x16s", 3, 2, ctypes.addressof(code), ctypes.addressof(licence), b"agent")
    fd = bpf(5, attr)  # BPF_PROG_LOAD
    try:
        yield fd
    finally:
        os.close(fd)


def add_filter(ifindex, handle, protocol=ETH_P_ALL):
    """Attach it with the best priority, in place of a filter that has this handle."""
    with agent() as fd, IPRoute() as netlink:
        place = {"handle": handle, "parent": INGRESS, "prio": 1, "protocol": protocol}
        netlink.tc("replace-filter", "bpf", ifindex, fd=fd, name="agent", direct_action=True, **place)


def add_tcx(ifindex, *, first):
    if tcx.first_program(ifindex) is None:
        pytest.skip("this kernel has no tcx")
    flags = 1 << 3 if first else 0  # BPF_F_BEFORE
    with agent() as fd:
        bpf(8, struct.pack("=4I", ifindex, fd, 46, flags))  # BPF_PROG_ATTACH, at BPF_TCX_INGRESS


def displace(ifindex):
    """Run before all other programs, on any kernel."""
    if tcx.first_program(ifindex) is None:
        add_filter(ifindex, handle=2)
    else:
        add_tcx(ifindex, first=True)
