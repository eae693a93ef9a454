"""The link between the packet plane and the host network, where ordinary Pods are.

It is a veth pair. The packet plane has one end, like that of a Pod. The other end is `juneau0`, in the node's
network namespace: in a cluster that of the machine, in a lab one of its own. SNATed packets arrive on
`juneau0` with the source HOST_NAT_SOURCE, and the kernel masquerades them to the node's address. Those of
NATGateways have the source GATEWAY_SOURCE, and rules of their own (`nat_gateway_rules`).

Everything here blocks: call it in a thread, never on the event loop.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import lru_cache, partial
from hashlib import blake2b
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Any, Final, NamedTuple

from juneau.linux import netlink_dumps
from juneau.model.ids import Mac
from juneau.node.networking import ip_rules, nftables, veth
from juneau.node.networking.netns import run_inside
from juneau.packetplane import PlaneError
from juneau.packetplane.bpf import abi
from juneau.packetplane.types import HOST_LINK_ADDRESS, HOST_NAT_SOURCE

IFNAME: Final = "juneau0"
"""The name of the link's end in the node's network namespace."""
GATEWAY_SOURCE: Final = IPv4Address(abi.GATEWAY_SOURCE)
EGRESS_SOURCES: Final = IPv4Network((abi.EGRESS_FIRST_SOURCE, 25))
"""The sources of the flows that the node relays: one for each egress address."""
NODE_PORT_TARGETS: Final = IPv4Network((abi.NODE_PORT_BASE, 16))
_WITHOUT_REVERSE_DNAT: Final = (
    f"iifname {IFNAME} ip saddr {NODE_PORT_TARGETS} ct direction original drop",
    f"iifname {IFNAME} ip saddr {NODE_PORT_TARGETS} ct state invalid drop",
)
"""Once its conntrack entry is gone, a backend's packet would keep this source. A client that follows its
peer's address, as WireGuard does, would adopt it.
"""
_MAC: Final = Mac("02:00:a9:fe:4d:01")
"""The MAC of `juneau0`. It is fixed, because udev replaces random ones."""
TABLE: Final = nftables.Table("ip", "juneau")
RULES: Final = nftables.Rules(
    TABLE,
    (
        nftables.Chain(
            "postrouting",
            # Before the rules of other CNI plugins, which would also SNAT probes.
            "nat hook postrouting priority srcnat - 1",
            (
                f"oifname {IFNAME} ip saddr {HOST_LINK_ADDRESS.ip} snat to {HOST_LINK_ADDRESS.ip}",
                f"iifname {IFNAME} oifname != {IFNAME} ip saddr {HOST_NAT_SOURCE} masquerade",
            ),
        ),
        nftables.Chain(
            "answers",
            "filter hook input priority filter",
            (
                f"iifname {IFNAME} ip daddr {HOST_LINK_ADDRESS.ip} ct state new,invalid drop",
                *_WITHOUT_REVERSE_DNAT,
            ),
        ),
        nftables.Chain(
            "internal_sources",
            "filter hook forward priority filter",
            (
                *_WITHOUT_REVERSE_DNAT,
                # NAT skips an invalid packet, such as a FIN without a conntrack entry.
                f"iifname {IFNAME} oifname != {IFNAME} ip saddr {HOST_NAT_SOURCE} ct state invalid drop",
            ),
        ),
    ),
)

_SETTINGS: Final = {"rp_filter": "2", "forwarding": "1"}
"""The sysctls of `juneau0`. An rp_filter of 2 is loose. The kernel uses the larger of this and `conf.all`, so
a strict filter there (1) does not apply.
"""
_SYSCTL_DIR: Final = Path("/proc/sys/net/ipv4/conf", IFNAME)
_OWN: Final = (HOST_LINK_ADDRESS.network, IPv4Network(GATEWAY_SOURCE))
"""The link's own addresses. GATEWAY_SOURCE (169.254.77.4) has a separate route, because a shorter prefix
for HOST_LINK_ADDRESS would make an upgrade replace the address of `juneau0` while the kubelet's probes are
using it.
"""
_SOURCES: Final = (IPv4Network(HOST_NAT_SOURCE), IPv4Network(GATEWAY_SOURCE))
"""The two SNAT source addresses, which are the only ones of the link's own addresses that get an ip rule. The
address of `juneau0` gets none: Cilium moves the rule for the `local` table behind ours, so ours would match
first and the address would not be routed as local.
"""
_LINK: Final = 253
"""The scope of addresses and routes that are valid on this link only (rtnetlink(7))."""
_KERNEL: Final = 2
"""The rtm_protocol (rtnetlink(7)) of the routes to the link's own addresses."""
_STATIC: Final = 4
"""The rtm_protocol (rtnetlink(7)) of the routes through `juneau0` that `set_routes` adds for CIDRs of the
packet plane. It tells them from the routes to the link's own addresses.
"""
_MAIN: Final = 254
"""The id of the kernel's `main` routing table."""
_UP: Final = 0x1
_NOARP: Final = 0x80
# From linux/rtnetlink.h
_GET_ROUTES: Final = 26
_ROUTE: Final = struct.Struct("=BBxxxBxxI")  # family, length of the prefix, origin, flags
_RTA_DST = 1
_RTA_OIF = 4
_RTA_TABLE = 15  # the header's own field has only 8 bits
_NO_CARRIER: Final = 0x10


class KernelRoute(NamedTuple):
    cidr: IPv4Network
    origin: int
    has_carrier: bool


class HostLink(NamedTuple):
    """The packet plane's end of the link."""

    ifindex: int
    ifname: str
    mac: Mac
    """The MAC of `juneau0`, to which packets for the kernel must be addressed."""
    peer: int = 0
    """The ifindex of `juneau0` if it is in our network namespace, and otherwise 0."""


def ifname(tap: str) -> str:
    """Return the interface name for the packet plane's end of the link. It is a hash of `tap`, the name of
    the plane's TAP, so several planes can run on one machine.
    """
    return "jh" + blake2b(tap.encode(), digest_size=6).hexdigest()


def connect(name: str, netns: Path | None, mtu: int) -> HostLink:
    """Make the link, or take over the one that exists, whose flows continue. Raises PlaneError.

    `name` is that of the packet plane's end. `netns` is the node's namespace, or None for the current one.
    """
    from pyroute2 import IPRoute

    with failing(f"connect {IFNAME} to the packet plane"):
        index = _take_over(name, run_inside(netns, partial(_find, IFNAME))) or _make(name, netns, mtu)
        veth.disable_ipv6(name)
        with IPRoute() as ipr:
            ipr.link("set", index=index, mtu=mtu, state="up", ifalias=f"juneau: peer of {IFNAME}")
        run_inside(netns, partial(_configure, mtu))
    peer = None if netns else _find(IFNAME)
    return HostLink(index, name, _MAC, peer["index"] if peer else 0)


def set_routes(netns: Path | None, cidrs: Iterable[IPv4Network]) -> None:
    """Route exactly these CIDRs from the host network to the packet plane, after `connect`.

    Raises PlaneError.
    """
    with failing(f"set the routes through {IFNAME}"):
        run_inside(netns, partial(_set_routes, set(cidrs)))


def remove(name: str, netns: Path | None = None) -> None:
    """Remove the link, its routes and its rules, if they exist. `name` and `netns` are as for `connect`."""
    with failing(f"remove {IFNAME}"):
        veth.remove([name])
        run_inside(netns, _remove_rules)


def write_rules() -> None:
    """Write the nftables rules for `juneau0` in the current namespace. Raises PlaneError."""
    RULES.write()


def is_configured() -> bool:
    """Return whether `juneau0` has a carrier, its sysctls and the routes to its own addresses, in the current
    namespace. Raises OSError.

    The kernel removes those routes when the link is deleted, goes down or loses its address.
    """
    own_routes = {KernelRoute(cidr, _KERNEL, has_carrier=True) for cidr in _OWN}
    if not own_routes <= set(routes()):
        return False
    return all((_SYSCTL_DIR / name).read_text().strip() == value for name, value in _SETTINGS.items())


def has_routes(cidrs: Iterable[IPv4Network]) -> bool:
    """Return whether the current namespace has the routes through `juneau0` and the ip rules for these CIDRs
    and for the link's own addresses. Raises OSError.
    """
    wanted = set(cidrs)
    routed = {route.cidr for route in routes()}
    return {*_OWN, *wanted} <= routed and {*_SOURCES, *wanted} <= set(ip_rules.present())


def routes(table: int = _MAIN) -> list[KernelRoute]:
    """Return the routes of a table that go through `juneau0`, in the current namespace. Raises OSError."""
    try:
        index = socket.if_nametoindex(IFNAME)
    except OSError:
        return []
    request = _ROUTE.pack(socket.AF_INET, 0, 0, 0)
    filters = {_RTA_OIF: struct.pack("=I", index), _RTA_TABLE: struct.pack("=I", table)}
    return list(map(_route, netlink_dumps.dump(socket.NETLINK_ROUTE, _GET_ROUTES, request, filters)))


@lru_cache(maxsize=1024)
def _route(entry: netlink_dumps.Message) -> KernelRoute:
    _, length, origin, flags = _ROUTE.unpack(entry.header)
    return KernelRoute(
        IPv4Network((entry.attributes().get(_RTA_DST, 0), length)), origin, not flags & _NO_CARRIER
    )


def _take_over(name: str, peer: Any) -> int | None:
    """Return the ifindex of the existing interface `name` if its veth peer is `peer`, the netlink description
    of `juneau0`.

    If `juneau0` does not exist (`peer` is None), delete any leftover `name` and return None. Raises
    PlaneError if `juneau0` is connected to another interface.
    """
    found = _find(name)
    if found and peer and (found["index"], found.get("link")) == (peer.get("link"), peer["index"]):
        return int(found["index"])
    if peer is not None:
        # To delete the link of a running daemon would cut that daemon's Pods off from the host network.
        remedy = f"stop the other node daemon, if one runs here; then try: ip link delete {IFNAME}"
        raise PlaneError(f"connect {IFNAME}: it is connected elsewhere ({remedy})")
    veth.remove([name])  # the namespace of its other end is not the node's any more
    return None


def _make(name: str, netns: Path | None, mtu: int) -> int:
    from pyroute2 import IPRoute

    peer: dict[str, Any] = {"ifname": IFNAME, "address": str(_MAC), "mtu": mtu}
    with ExitStack() as stack:
        if netns is not None:
            namespace = os.open(netns, os.O_RDONLY | os.O_CLOEXEC)
            stack.callback(os.close, namespace)
            peer["net_ns_fd"] = namespace
        ipr = stack.enter_context(IPRoute())
        ipr.link("add", ifname=name, kind="veth", mtu=mtu, peer=peer)
        return int(ipr.link_lookup(ifname=name)[0])


def _configure(mtu: int) -> None:
    """Set up `juneau0` and our table of rules, and change nothing else. Call it in the node's namespace."""
    from pyroute2 import IPRoute

    veth.disable_ipv6(IFNAME)
    for name, value in _SETTINGS.items():
        (_SYSCTL_DIR / name).write_text(value)
    # Scope "link": the kernel never uses this address as the source on another interface.
    address = {"address": str(HOST_LINK_ADDRESS), "scope": _LINK}
    with IPRoute() as ipr:
        index = ipr.link_lookup(ifname=IFNAME)[0]
        ipr.addr("replace", index=index, **address)
        ipr.link("set", index=index, mtu=mtu, flags=_UP | _NOARP, change=_UP | _NOARP)
        for cidr in _OWN:  # the first may have been flushed
            own = {"dst": str(cidr), "prefsrc": str(HOST_LINK_ADDRESS.ip)}
            ipr.route("replace", oif=index, scope=_LINK, proto=_KERNEL, **own)
    write_rules()


def _set_routes(wanted: set[IPv4Network]) -> None:
    from pyroute2 import IPRoute

    with IPRoute() as ipr:
        index = next(iter(ipr.link_lookup(ifname=IFNAME)), None)
        if index is None:
            raise PlaneError(
                f"set the routes through {IFNAME}: there is no {IFNAME} (restart the node daemon)"
            )
        found = {route.cidr for route in routes() if route.origin == _STATIC}
        for verb, cidrs in (("del", found - wanted), ("add", wanted - found)):
            for cidr in cidrs:  # adding fails if the node has another route to the same CIDR
                with failing(f"{verb} route {cidr} dev {IFNAME}", f"ip route show {cidr}"):
                    ipr.route(verb, dst=str(cidr), oif=index, scope=_LINK, proto=_STATIC)
    ip_rules.keep({*_SOURCES, *wanted})


def _remove_rules() -> None:
    if _find(IFNAME) is None:  # otherwise it belongs to another packet plane, which needs them
        TABLE.remove()
        ip_rules.keep(())


def _find(name: str) -> Any:
    """Return the interface as netlink describes it, or None."""
    from pyroute2 import IPRoute

    with IPRoute() as ipr:
        found = ipr.link_lookup(ifname=name)
        return ipr.link("get", index=found[0])[0] if found else None


@contextmanager
def failing(what: str, hint: str = "juneau doctor") -> Iterator[None]:
    """Turn a NetlinkError or OSError in this block into a PlaneError.

    The message starts with `what`, the attempted action, and suggests the command `hint`.
    """
    from pyroute2.netlink.exceptions import NetlinkError

    try:
        yield
    except (NetlinkError, OSError) as error:
        raise PlaneError(f"{what}: {error} (try: {hint})") from error
