"""The VXLAN overlay to other nodes: one interface for all Subnets, whose ids are the VNIs.

BPF chooses the remote node for each packet, so the kernel keeps no forwarding database, and floods nothing.

All functions block, as those of `tc_filters`.
"""

from __future__ import annotations

from typing import Any

from juneau.packetplane import tc_filters
from juneau.packetplane.types import PlaneError, PlaneSettings

HEADER_BYTES = 50
"""The number of bytes that the overlay adds to an IPv4 packet: Ethernet, IPv4, UDP and VXLAN headers."""


def filter_name(settings: PlaneSettings) -> str:
    return f"{settings.tap_name}:node_ingress"


def link_options(port: int) -> dict[str, Any]:
    """Return pyroute2's arguments for a VXLAN interface whose packets BPF addresses."""
    return {"kind": "vxlan", "vxlan_collect_metadata": 1, "vxlan_port": port, "vxlan_learning": 0}


def open_interface(settings: PlaneSettings, program_fd: int) -> int:
    """Make the VXLAN interface, or take over an existing one, and attach the BPF program `program_fd` to its
    ingress.

    Return the interface's ifindex. Raises PlaneError if the kernel refuses, for example because the UDP port
    is in use.
    """
    from pyroute2.netlink.exceptions import NetlinkError

    try:
        return _open(settings, program_fd)
    except NetlinkError as err:
        hint = f"is UDP port {settings.tunnel_port} in use? does the kernel have VXLAN?"
        raise PlaneError(f"make interface {settings.tunnel_name}: {err} ({hint})") from err


@tc_filters.off_loop
def _open(settings: PlaneSettings, program_fd: int) -> int:
    from pyroute2 import IPRoute

    name = settings.tunnel_name
    with IPRoute() as ipr:
        found = ipr.link_lookup(ifname=name)
        if found and _port(ipr.link("get", index=found[0])[0]) != settings.tunnel_port:
            ipr.link("del", index=found.pop())
        if not found:
            ipr.link("add", ifname=name, **link_options(settings.tunnel_port))
            found = ipr.link_lookup(ifname=name)
        ipr.link("set", index=found[0], mtu=settings.mtu, state="up")
    tc_filters.attach_program(settings, tc_filters.Hook(found[0], program_fd, filter_name(settings)))
    return int(found[0])


def port_and_mtu(name: str) -> tuple[int | None, int]:
    from pyroute2 import IPRoute

    with IPRoute() as ipr:
        link = ipr.link("get", ifname=name)[0]
    return _port(link), int(link.get("mtu"))


def _port(link: Any) -> int | None:
    """Return the UDP port of a VXLAN interface, or None if the interface is of another type."""
    info = link.get("linkinfo")
    data = info.get("data") if info else None
    return data.get("vxlan_port") if data else None
