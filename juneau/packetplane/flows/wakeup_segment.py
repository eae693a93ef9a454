"""Builds an out-of-window TCP segment, which makes an idle client send an ACK."""

from __future__ import annotations

from juneau.model.ids import DEFAULT_VPC_ID
from juneau.netstack.tcp.header_builder import HeaderBuilder
from juneau.netstack.tcp.timestamps import Timestamps
from juneau.netstack.types import Endpoint, Link, TxPacket
from juneau.netstack.wire import ipv4, tcp
from juneau.packetplane.types import ReturnPath


def segment(path: ReturnPath, server: Endpoint, client: Endpoint, seq: int) -> TxPacket:
    """Return an ACK from `server` to `client` with the sequence number `seq`, which should lie outside the
    client's receive window. A random number most likely does.

    The client's kernel replies with an ACK (RFC 9293 3.10.7.4, first step). If the server no longer has the
    connection, it answers that with RST. Without this segment, an idle client could wait forever.
    """
    builder = HeaderBuilder(*server, *client, Link(), ipv4.DEFAULT_TTL, Timestamps(on=False))
    flags = tcp.ACK
    if path.vpc_id == DEFAULT_VPC_ID:
        # The client may be behind the node's DNAT, which skips a segment that conntrack finds beyond the
        # window. Conntrack does not check a SYN-ACK, and the client answers that too (RFC 5961, 4.2).
        flags |= tcp.SYN
    return builder.packet(path, seq, seq, flags, 0, now=0)
