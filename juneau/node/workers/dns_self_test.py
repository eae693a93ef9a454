"""Sends one DNS query through the TAP of a new process, before the process gets the Pods' packets.

The client is an interface that does not exist. Its "packet socket" is one end of a socket pair.
"""

from __future__ import annotations

import asyncio
import socket
from dataclasses import replace
from ipaddress import IPv4Address
from struct import Struct
from typing import Final

from juneau.model.ids import Mac, Protocol, ServiceId, ServiceSpec
from juneau.netstack.wire import udp, vnet
from juneau.node.workers.service_process_handle import ProcessHandle
from juneau.packetplane import Nic, PlaneSettings
from juneau.packetplane.bpf import abi
from juneau.packetplane.io import packet_socket
from juneau.services.built_in.dns import names
from juneau.services.built_in.dns.message import Rcode, Type, build_query
from juneau.supervision.control import send_order

TIMEOUT_S: Final = 15.0
_IFINDEX: Final = 0xFFFF_FFFF
_CLIENT: Final = IPv4Address("192.0.0.8")  # RFC 7600: the IPv4 dummy address
_PORT: Final = 5353
_ID: Final = 0x6A75
_ETHERTYPE_IPV4: Final = b"\x08\x00"
_ANSWER: Final = Struct("!42xHxB2xH")
"""Unpacks the id, the byte with the response code, and the number of answers from a DNS reply's frame."""


async def run(process: ProcessHandle, control: socket.socket, settings: PlaneSettings, domain: str) -> str:
    """Ask the process's DNS service for the TXT record `dns-version.DOMAIN`, and return what is wrong.

    Return "" if the record resolves. Also return "", without a query, if the process serves DNS in no Subnet.
    `control` is the socket for the process's orders.
    """
    ports = (each for each in process.requests if isinstance(each, ServiceSpec))
    dns = next((s for s in ports if (s.service_id, s.addr.proto) == (ServiceId.DNS, Protocol.UDP)), None)
    if dns is None:
        return ""

    # The query enters through the process's TAP, like a Pod's. The client has no interface, so a socket pair
    # takes the place of its return path.
    client = Nic(_IFINDEX, "self-test", dns.tenant, _CLIENT, Mac(bytes(6)))
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    try:
        with (
            ours,
            theirs,
            packet_socket.bound_to(replace(settings, offload=False), process.tap_ifindex) as tap,
        ):
            send_order(control, ("path", client), [theirs.fileno()])
            tap.send(_query(dns, domain))
            frame = await asyncio.wait_for(asyncio.get_running_loop().sock_recv(ours, 1 << 16), TIMEOUT_S)
            send_order(control, ("no path", _IFINDEX))
    except OSError as error:
        return f"DNS does not answer: {str(error) or f'no reply within {TIMEOUT_S:g} s'}"

    if settings.offload:
        frame = frame[vnet.HEADER_BYTES :]
    # Padded, so that a short frame counts as a wrong answer.
    ident, flags, answers = _ANSWER.unpack_from(frame.ljust(_ANSWER.size))
    rcode = flags & 0x0F
    if ident != _ID or rcode != Rcode.NOERROR or not answers:
        return f"DNS does not resolve dns-version.{domain}: response code {rcode}"
    return ""


def _query(dns: ServiceSpec, domain: str) -> bytes:
    query = build_query(names.encode(f"dns-version.{domain}"), Type.TXT, _ID)
    headers = udp.build_offloaded(int(_CLIENT), int(dns.addr.ip), _PORT, dns.addr.port, len(query), 0)
    stamp = abi.Stamp(abi.STAMP_TAG, dns.tenant.subnet_id, abi.STAMP_TAG, _IFINDEX)
    return stamp.pack() + _ETHERTYPE_IPV4 + headers[:-2] + bytes(2) + query  # without a UDP checksum
