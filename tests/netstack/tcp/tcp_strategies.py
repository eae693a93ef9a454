"""Strategies for TCP settings and bad wires, and the data to send."""

from __future__ import annotations

import random
from dataclasses import replace

from hypothesis import strategies as st

from juneau.netstack.tcp import TcpSettings
from juneau.netstack.types import MILLISECOND
from tests.netstack.tcp.tcp_kit import Link, WireModel

STREAM = random.Random(9).randbytes(400_000)

options = st.builds(
    lambda **fields: replace(TcpSettings(), **fields),
    sack=st.booleans(),
    timestamps=st.booleans(),
    window_scaling=st.booleans(),
    tlp=st.booleans(),
    nodelay=st.booleans(),
    congestion_control=st.sampled_from(["reno", "cubic"]),
    rcv_buf=st.sampled_from([2_000, 5_000, 70_000, 1 << 20]),
    ecn=st.sampled_from(["off", "active"]),
    ooo_ranges=st.sampled_from([2, 512]),
)
links = st.builds(
    lambda mtu, tso: Link(mtu=mtu, checksum_offload=tso, tso=tso),
    mtu=st.sampled_from([576, 1_040, 1_450, 9_000]),
    tso=st.booleans(),
)
wires = st.builds(
    WireModel,
    loss=st.sampled_from([0.0, 0.0, 0.02, 0.1]),
    duplicate=st.sampled_from([0.0, 0.1]),
    reorder=st.sampled_from([0.0, 0.1]),
    delay=st.sampled_from([0, 10, 5 * MILLISECOND]),
    jitter=st.sampled_from([0, 50]),
)
