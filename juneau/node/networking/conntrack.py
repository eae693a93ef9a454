"""Reads and deletes entries of the kernel's conntrack table, by ctnetlink.

Everything here blocks and works in the current network namespace. Functions raise OSError.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from juneau.base.interruptible_work import batched
from juneau.linux import netlink_dumps
from juneau.linux.netlink_dumps import attribute
from juneau.node.networking import nfnetlink
from juneau.node.networking.nfnetlink import NESTED

# From linux/netfilter/nfnetlink_conntrack.h
_GET = 0x101
_DELETE = 0x102
_ORIGINAL = 1
_REPLY = 2
_ZONE = 18
_FILTER = 25
_ADDRESSES = 1
_PORTS = 2
_SOURCE = 1
_DESTINATION = 2
_PROTOCOL = 1
_SOURCE_PORT = 2
_DESTINATION_PORT = 3
_ICMP_ID = 4
_ICMP_TYPE = 5
_ICMP_CODE = 6
_ORIGINAL_FLAGS = 1
_REPLY_FLAGS = 2
# From net/netfilter/nf_conntrack_netlink.c
_BY_PROTOCOL = 1 << 3
_BY_SOURCE_PORT = 1 << 4
_BY_PORT = 1 << 5

_IPV4: Final = bytes([socket.AF_INET, 0, 0, 0])
_ECHO_REQUEST: Final = b"\x08"
_WITH_PORTS: Final = frozenset({socket.IPPROTO_TCP, socket.IPPROTO_UDP})
_TUPLE: Final = struct.Struct("=H10x4s4x4s8xB7x2s6x2s2x")
"""A tuple's length and fields, where ctnetlink_dump_tuples() puts them. Parsing each attribute would take ten
times as long. For ICMP, the identifier is in the place of the source port."""
_DELETED_AT_ONCE: Final = 64
"""The most entries in one request. The socket's buffer must have room for an error for each of them."""


class Tuple(NamedTuple):
    """One direction of a flow, in network order. For a ping, `src_port` is the identifier and `dst_port` is
    0.
    """

    src: bytes
    dst: bytes
    src_port: bytes
    dst_port: bytes
    proto: int


class Entry(NamedTuple):
    original: Tuple
    reply: Tuple
    """The tuple of the replies. Its source is the flow's destination after DNAT."""
    message: netlink_dumps.Message


def table_size() -> int:
    """Return nf_conntrack_max, which is 0 if the table has no limit."""
    return int(Path("/proc/sys/net/netfilter/nf_conntrack_max").read_text())


def entries(
    proto: int | None = None, port: int | None = None, src_port: int | None = None
) -> Iterator[Entry]:
    """Yield the conntrack entries for TCP, UDP and ICMP, or only those of the IP protocol `proto`.

    With `proto`, `port` and `src_port` also filter by the destination and source port of the original
    direction. The kernel walks its whole table for each call, also with a filter.
    """
    wanted = _filter(proto, port, src_port) if proto else {}
    for message in netlink_dumps.dump(netlink_dumps.NETFILTER, _GET, _IPV4, wanted):
        length, src, dst, found, from_port, dst_port = _TUPLE.unpack_from(message.body + bytes(_TUPLE.size))
        if found in _WITH_PORTS or found == socket.IPPROTO_ICMP:
            _, to, client, _, to_port, client_port = _TUPLE.unpack_from(message.body, length)
            if found == socket.IPPROTO_ICMP:
                dst_port = bytes(2)
                client_port = bytes(2)
            original = Tuple(src, dst, from_port, dst_port, found)
            yield Entry(original, Tuple(to, client, to_port, client_port, found), message)


def _filter(proto: int, port: int | None, src_port: int | None) -> Mapping[int, bytes]:
    ports = attribute(_PROTOCOL, bytes([proto]))
    flags = _BY_PROTOCOL
    if port is not None:
        ports += attribute(_DESTINATION_PORT, port.to_bytes(2))
        flags |= _BY_PORT
    if src_port is not None:
        ports += attribute(_SOURCE_PORT, src_port.to_bytes(2))
        flags |= _BY_SOURCE_PORT
    return {
        _ORIGINAL | NESTED: attribute(_PORTS | NESTED, ports),
        _FILTER | NESTED: attribute(_ORIGINAL_FLAGS, struct.pack("=I", flags))
        + attribute(_REPLY_FLAGS, bytes(4)),
    }


def delete(found: Iterable[Entry]) -> None:
    """Delete these entries, so that the next packet of each flow passes the NAT rules again."""
    _delete(map(_identity, found))


def delete_tuples(tuples: Iterable[Tuple]) -> None:
    """Delete the entries of zone 0 that have one of these tuples, in either direction."""
    _delete(attribute(_ORIGINAL | NESTED, _packed(each)) for each in tuples)


def _identity(entry: Entry) -> bytes:
    found = entry.message.attributes()
    zone = attribute(_ZONE, found[_ZONE]) if _ZONE in found else b""
    return attribute(_ORIGINAL | NESTED, found[_ORIGINAL]) + zone


def _packed(found: Tuple) -> bytes:
    if found.proto in _WITH_PORTS:
        ports = attribute(_SOURCE_PORT, found.src_port) + attribute(_DESTINATION_PORT, found.dst_port)
    else:
        echo = attribute(_ICMP_TYPE, _ECHO_REQUEST) + attribute(_ICMP_CODE, b"\0")
        ports = attribute(_ICMP_ID, found.src_port) + echo
    addresses = attribute(_SOURCE, found.src) + attribute(_DESTINATION, found.dst)
    protocol = attribute(_PROTOCOL, bytes([found.proto]))
    return attribute(_ADDRESSES | NESTED, addresses) + attribute(_PORTS | NESTED, protocol + ports)


def _delete(identities: Iterable[bytes]) -> None:
    """Delete one conntrack entry for each item of `identities`, which holds its packed netlink attributes.

    Each item must contain a tuple, or its request flushes the whole table.
    """
    for some in batched(identities, _DELETED_AT_ONCE):
        nfnetlink.send((nfnetlink.message(_DELETE, _IPV4 + each) for each in some), missing_ok=True)
