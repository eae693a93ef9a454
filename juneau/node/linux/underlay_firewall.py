"""The underlay: the network between the nodes, which carries the packet plane's VXLAN tunnel.

Everything here blocks: call it in a thread, never on the event loop.
"""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Address
from socket import AF_INET
from typing import Final

from juneau.node.linux import host_link, nftables
from juneau.packetplane import PlaneError

NODES: Final = "nodes"
"""The nftables set of the nodes' tunnel addresses."""


def mtu_at(address: IPv4Address) -> int:
    """Return the MTU of the interface that has this address. Raises PlaneError."""
    from pyroute2 import IPRoute

    with IPRoute() as ipr:
        for found in ipr.get_addr(family=AF_INET, address=str(address)):
            return int(ipr.link("get", index=found["index"])[0].get("mtu"))
    raise PlaneError(f"find the interface of {address}: no interface has it (is it this node's address?)")


def rules(port: int, nodes: Iterable[IPv4Address]) -> nftables.Rules:
    """Return the rules that close the UDP port of the tunnel to ordinary Pods.

    Nodes accept packets from the addresses of `nodes`. A Pod's packet to another node would be SNATed to the
    address of its own node, so it is not forwarded. A Pod's packet to its own node may spoof another node's
    address, but fails the reverse path check.

    The tunnel's packets bypass conntrack (notrack). Their source port is a hash of the inner flow, so a
    tenant could make thousands of conntrack entries for each other node.
    """
    untracked = (f"udp dport {port} ip saddr @{NODES} ip daddr @{NODES} notrack",)
    forward = (f"ip daddr @{NODES} udp dport {port} drop",)
    arriving = (
        f"ip daddr != @{NODES} udp dport {port} drop",
        f"udp dport {port} fib saddr . iif oif missing drop",
    )
    chains = (
        nftables.Chain("forward", "filter hook forward priority filter", forward),
        nftables.Chain("input", "filter hook input priority filter", arriving),
        nftables.Chain("tunnel_prerouting", "filter hook prerouting priority raw", untracked),
        nftables.Chain("tunnel_output", "filter hook output priority raw", untracked),
    )
    return nftables.Rules(host_link.TABLE, chains, {NODES: frozenset(nodes)})
