"""The underlay: the network between the nodes, which carries the packet plane's VXLAN overlay.

We do not recognize the VXLAN packets of nodes by a low source port that nftables sets. A firewall reload
would remove the sender's rule, and cut the nodes off from each other.

Everything here blocks: call it in a thread, never on the event loop.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from ipaddress import IPv4Address
from socket import AF_INET
from typing import Final

from juneau.node.networking import host_link, nftables
from juneau.packetplane import PlaneError
from juneau.packetplane.bpf.abi import EGRESS_VNI

NODES: Final = "nodes"
"""The nftables set of the nodes' VXLAN addresses."""
WRONG_INTERFACE: Final = "egress_interface"
"""The counter of tunnel packets for an egress address that arrive on another interface than the nodes'."""
_VNI: Final = "@th,96,24"
"""The VNI of a VXLAN packet: its offset from the UDP header, and its length, in bits."""
_LOOPBACK: Final = 1
_FIB_MATCH: Final = 0x2000
"""RTM_F_FIB_MATCH: return the whole route, with all its next hops."""


def mtu_at(address: IPv4Address) -> int:
    """Return the MTU of the interface that has this address. Raises PlaneError."""
    from pyroute2 import IPRoute

    with IPRoute() as ipr:
        for found in ipr.get_addr(family=AF_INET, address=str(address)):
            return int(ipr.link("get", index=found["index"])[0].get("mtu"))
    raise PlaneError(f"find the interface of {address}: no interface has it (is it this node's address?)")


def interfaces_to(nodes: Iterable[IPv4Address]) -> set[int]:
    """Return the indexes of the interfaces through which these addresses are routed, and always that of the
    loopback interface. Addresses without a route are skipped. Raises PlaneError.
    """
    from pyroute2 import IPRoute
    from pyroute2.netlink.exceptions import NetlinkError

    found = {_LOOPBACK}
    with host_link.failing("look up the routes to nodes"), IPRoute() as ipr:
        for address in nodes:
            with suppress(NetlinkError):  # it has no route
                [route] = ipr.route("get", dst=str(address), flags=_FIB_MATCH)
                found.update(filter(None, (hop.get("oif") for hop in route.get("multipath") or [route])))
    return found


def rules(
    port: int,
    nodes: Iterable[IPv4Address],
    interfaces: Collection[int] = (),
    egress_addresses: Collection[IPv4Address] = (),
) -> nftables.Rules:
    """Return the rules that close the UDP port of the overlay to ordinary Pods.

    Nodes accept packets from the addresses of `nodes`. A Pod's packet to another node would be SNATed to the
    address of its own node, so it is not forwarded. A Pod's packet to its own node may spoof another node's
    address, but fails the reverse path check. For a kernel without nftables' `fib` expression, give the
    result of `interfaces_to`: then packets may arrive only there.

    The overlay's packets bypass conntrack (notrack). Their source port is a hash of the inner flow, so a
    tenant could make thousands of conntrack entries for each other node.
    """
    untracked = [f"udp dport {port} ip saddr @{NODES} ip daddr @{NODES} notrack"]
    forward = [f"ip daddr @{NODES} udp dport {port} drop"]
    elsewhere = " ".join(f"iif != {each}" for each in sorted(interfaces)) or "fib saddr . iif oif missing"
    arriving = [f"udp dport {port} {elsewhere} drop"]
    counted = []
    counters = []

    # An egress address is the end of a tunnel too, but leads into no Subnet.
    if egress_addresses:
        to_holder = f"udp dport {port} ip daddr {{ {', '.join(map(str, sorted(egress_addresses)))} }}"
        untracked.append(f"{to_holder} ip saddr @{NODES} notrack")
        forward.append(f"{to_holder} drop")
        arriving.append(f"{to_holder} {_VNI} {EGRESS_VNI} accept")

        # A holder tunnels its own Pods' packets to itself. On Linux 6.1, they fail the reverse path check.
        arriving.insert(0, f"udp dport {port} iif {_LOOPBACK} {_VNI} {EGRESS_VNI} accept")

        # Count these before routing, where a strict rp_filter drops them before our rule does.
        misrouted = f"{to_holder} ip saddr @{NODES} iif != {_LOOPBACK} {elsewhere}"
        counted.append(f"{misrouted} counter name {WRONG_INTERFACE}")
        counters.append(WRONG_INTERFACE)
    arriving.append(f"ip daddr != @{NODES} udp dport {port} drop")

    chains = (
        nftables.Chain("forward", "filter hook forward priority filter", forward),
        nftables.Chain("input", "filter hook input priority filter", arriving),
        nftables.Chain("tunnel_prerouting", "filter hook prerouting priority raw", untracked + counted),
        nftables.Chain("tunnel_output", "filter hook output priority raw", untracked),
    )
    return nftables.Rules(host_link.TABLE, chains, {NODES: frozenset(nodes)}, counters=counters)


def write(make: Callable[[Collection[int]], nftables.Rules], nodes: Iterable[IPv4Address] | None) -> set[int]:
    """Write the nftables rules that `make` builds, and return the ifindexes to which they restrict VXLAN
    packets.

    `make` is first called without interfaces, so that its rules use nftables' `fib` expression; the result is
    then empty. If writing those fails, it is called with the interfaces that lead to `nodes`. Raises
    PlaneError if that fails too, or if `nodes` is None, which means that there is no overlay.
    """
    try:
        make(()).write()
    except PlaneError:
        if nodes is None:
            raise
        interfaces = interfaces_to(nodes)
        make(interfaces).write()
        return interfaces
    return set()
