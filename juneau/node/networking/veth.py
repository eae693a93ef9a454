"""The interfaces of Pods: a veth pair for each, one end in the Pod's network namespace.

Everything here blocks: call it in a thread, never on the event loop.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any, Final, NamedTuple

from juneau.model.ids import Mac
from juneau.node.networking import netns

POD_IFNAME: Final = "eth0"
_NO_SUCH_DEVICE: Final = 19
_ALIAS_MAX: Final = 255
_TEMPORARY_GROUPS: Final = range(2**30, 2**31)
"""Numbers of interface groups, far above those that administrators choose."""


class PodLink(NamedTuple):
    """The interface that one Pod gets."""

    netns: Path
    """The Pod's network namespace; it must exist."""
    host_ifname: str
    alias: str
    """The alias of the host end, which `ip link` shows. It names the Pod, because `host_ifname` is a hash."""
    ip: IPv4Address
    prefix_len: int
    mac: Mac
    gateway: IPv4Address
    mtu: int
    host_netns: Path | None = None
    """The network namespace of the host end, or None for the current one."""
    bridge: str = ""
    """A bridge in `host_netns` that gets the host end."""


def make(link: PodLink) -> None:
    """Create the veth pair, and give the Pod's end its address and default route. After a failure, call
    `remove`.
    """
    netns.run_inside(link.host_netns, lambda: _make_pair(link))
    netns.run_inside(link.netns, lambda: _configure(link))


def remove(host_ifnames: Iterable[str], host_netns: Path | None = None) -> list[str]:
    """Delete those of the host interfaces that exist, and return their names."""
    from pyroute2 import IPRoute

    def delete() -> list[str]:
        with IPRoute() as ipr:
            return _delete_together(ipr, host_ifnames)

    return netns.run_inside(host_netns, delete)


def _make_pair(link: PodLink) -> None:
    from pyroute2 import IPRoute

    namespace = os.open(link.netns, os.O_RDONLY | os.O_CLOEXEC)
    peer = {"ifname": POD_IFNAME, "net_ns_fd": namespace, "address": str(link.mac), "mtu": link.mtu}
    with IPRoute() as ipr:
        try:
            ipr.link("add", ifname=link.host_ifname, kind="veth", mtu=link.mtu, peer=peer)
        finally:
            os.close(namespace)
        disable_ipv6(link.host_ifname)
        index = ipr.link_lookup(ifname=link.host_ifname)[0]
        if link.bridge:
            ipr.link("set", index=index, master=ipr.link_lookup(ifname=link.bridge)[0])
        ipr.link("set", index=index, state="up", ifalias=link.alias[:_ALIAS_MAX])


def _configure(link: PodLink) -> None:
    """Give the Pod's interface its address and default route. Call it in the Pod's namespace."""
    from pyroute2 import IPRoute

    disable_ipv6(POD_IFNAME)  # lo keeps ::1, which /etc/hosts lists
    with IPRoute() as ipr:
        lo = ipr.link_lookup(ifname="lo")[0]
        eth0 = ipr.link_lookup(ifname=POD_IFNAME)[0]
        ipr.link("set", index=lo, state="up")
        ipr.addr("add", index=eth0, address=str(link.ip), prefixlen=link.prefix_len)
        ipr.link("set", index=eth0, state="up")
        ipr.route("add", dst="default", gateway=str(link.gateway), oif=eth0)


def disable_ipv6(ifname: str) -> None:
    """Turn IPv6 off on an interface: Subnets have only IPv4, and the kernel would solicit routers."""
    with suppress(FileNotFoundError):  # a kernel without IPv6
        Path(f"/proc/sys/net/ipv6/conf/{ifname}/disable_ipv6").write_text("1")


def _delete_together(ipr: Any, ifnames: Iterable[str]) -> list[str]:
    """Delete the interfaces that exist with one request, and return their names.

    After each request to delete, the kernel waits tens of milliseconds until no CPU uses the interfaces. One
    request can delete a group of interfaces, so they are first moved into a group of their own.
    """
    group = secrets.choice(_TEMPORARY_GROUPS)
    found = []
    for ifname in ifnames:
        with _unless_gone():
            for index in ipr.link_lookup(ifname=ifname):
                found.append(ifname)
                ipr.link("set", index=index, group=group)

    if found:
        with _unless_gone():
            ipr.link("del", group=group)
    return found


@contextmanager
def _unless_gone() -> Iterator[None]:
    """Ignore that an interface is gone: the kernel deletes it together with the Pod's namespace."""
    from pyroute2.netlink.exceptions import NetlinkError

    try:
        yield
    except NetlinkError as error:
        if error.code != _NO_SUCH_DEVICE:
            raise
