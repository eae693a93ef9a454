"""Lets the hosts of a fuzzed server and of its clients share 127.0.0.0/8, as programs on one machine do.

Many servers listen only on 127.0.0.1, so the server's host has that address on the simulated wire, and each
client's host has another loopback address. But clients listen on 127.0.0.1 too, for a forwarded port or a
login callback. So a packet to 127.0.0.1 goes to the host that uses its destination port.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable
from typing import Any, Final

from juneau.netstack.types import LOOPBACK_IPV6, TxPacket, is_ipv6, is_loopback
from juneau.testing.network import Host, Network
from juneau.testing.network.hosts.address_selection import LOOPBACK_IP
from juneau.testing.network.hosts.host import Boot
from juneau.testing.packets import destination

_SHARED_IPS: Final = LOOPBACK_IP, 0
"""The local addresses at which a socket gets packets to 127.0.0.1: that address, and the wildcard."""


class SharedLoopback:
    def __init__(self, net: Network) -> None:
        self._net = net
        self._boots: list[Boot] = []
        """The server's host, and then those of the clients."""

    def add_host(self, name: str, *addresses: str) -> Host:
        """Add a host whose first address is in 127.0.0.0/8. The first host must be that of the server."""
        host = self._net.host(name, *addresses)
        boot: Any = host.boot
        usual_source = boot.source

        def source(remote_ip: int) -> Any:
            if is_ipv6(remote_ip):
                return usual_source(remote_ip)
            return host.ips[0] if is_loopback(remote_ip) else host.ips[-1]

        boot.owns = lambda ip: ip in host.ips or ip in (LOOPBACK_IP, LOOPBACK_IPV6)
        boot.source = source
        boot.loopback_receiver = lambda packet: self._receiver(boot, packet)
        self._boots.append(boot)
        return host

    def _receiver(self, sender: Boot, packet: TxPacket) -> Boot | None:
        """Return the host that gets `packet` directly, or None if it goes out on the wire."""
        ip = destination(packet.header)
        if ip != LOOPBACK_IP:
            return sender if sender.owns(ip) else None

        # The server comes first, because a client's listener must not take the server's connections.
        server = self._boots[0]
        if not _has_socket_for(server, packet):
            for client in sender, *self._boots[1:]:
                if client.alive and _has_socket_for(client, packet):
                    return client

        # Packets from a client to the server cross the wire, where the faults apply.
        return server if sender is server else None


def _has_socket_for(boot: Boot, packet: TxPacket) -> bool:
    """Return whether the host has a socket for this IPv4 packet to 127.0.0.1."""
    protocol = packet.header[9]
    ports_at = 4 * (packet.header[0] & 0xF)  # the length of the IP header
    port = int.from_bytes(packet.header[ports_at + 2 : ports_at + 4])

    def has_port(sockets: Iterable[Any]) -> bool:
        return any(each.local.port == port and each.local.ip in _SHARED_IPS for each in sockets)

    stack = boot.aio.stack
    if protocol == socket.IPPROTO_TCP:
        return has_port(stack.tcp.listeners()) or has_port(stack.tcp.connections())
    return protocol == socket.IPPROTO_UDP and has_port(stack.udp_sockets())
