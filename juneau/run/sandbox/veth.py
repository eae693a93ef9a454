"""The command's link: a veth pair whose far end belongs to a packet socket.

An ordinary user may make these in a user namespace, but often may not open /dev/net/tun. This uses netlink
directly, because `pip install .` brings no pyroute2, and a machine may lack `ip`.
"""

from __future__ import annotations

import ctypes
import fcntl
import socket
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final

from juneau.linux.netlink_dumps import attribute, change, text
from juneau.run import CIDR, COMMAND, GATEWAY

NEAR = "eth0"
FAR = "far0"
# linux/rtnetlink.h, linux/if_link.h, linux/if.h
_NEW_LINK = 16
_NEW_ADDRESS = 20
_NEW_ROUTE = 24
_IFNAME = 3
_LINK_INFO = 18
_AF_SPEC = 26
_KIND = 1
_DATA = 2
_PEER = 1
_LOCAL = 2
_VIA = 5
_ADDRESS_MODE = 8
_UP = 0x1
_NO_ARP = 0x80
_MAIN_TABLE = 254
_BOOT = 3
_UNICAST = 1
_ETHTOOL = 0x8946
_SET_TX_CHECKSUM = 0x17
_SOL_PACKET = 263
_VNET_HEADER = 15
_IPV4 = 0x800
_RCVBUFFORCE: Final = 33
_RECEIVE_BYTES: Final = 16 << 20
_FIN_TIMEOUT_S: Final = 3
"""The number of seconds after which the sandbox's kernel forgets a closed socket whose data was acknowledged
(`tcp_fin_timeout`). It then answers juneau's keepalive probe with a RST, which shows that the command has
closed the socket.
"""


def make(*, offload: bool) -> socket.socket:
    """Create the veth pair in this network namespace, with the command's address and default route at the
    near end. Return a packet socket that is bound to the far end. `offload` enables checksum and segmentation
    offloads. Raises OSError.

    Without ARP, frames are addressed to the near end's own MAC, so the kernel ignores them at the far end.
    """
    peer = attribute(_PEER, _link(0) + attribute(_IFNAME, text(FAR)))
    kind = attribute(_LINK_INFO, attribute(_KIND, text("veth")) + attribute(_DATA, peer))
    change(_NEW_LINK, _link(0) + attribute(_IFNAME, text(NEAR)) + kind, creates=True)
    near = socket.if_nametoindex(NEAR)
    far = socket.if_nametoindex(FAR)
    for index in (near, far):
        if socket.has_ipv6:
            _without_link_local(index)
        change(_NEW_LINK, _link(index, _UP | _NO_ARP))
    address = struct.pack("=BBBBI", socket.AF_INET, CIDR.prefixlen, 0, 0, near)
    change(_NEW_ADDRESS, address + attribute(_LOCAL, COMMAND.packed), creates=True)
    route = struct.pack("=8BI", socket.AF_INET, 0, 0, 0, _MAIN_TABLE, _BOOT, 0, _UNICAST, 0)
    change(_NEW_ROUTE, route + attribute(_VIA, GATEWAY.packed), creates=True)
    with suppress(OSError):  # a container may have mounted it read-only
        Path("/proc/sys/net/ipv4/tcp_fin_timeout").write_text(str(_FIN_TIMEOUT_S))

    sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    if offload:
        sock.setsockopt(_SOL_PACKET, _VNET_HEADER, 1)
    else:  # that turns off TSO too
        setting = ctypes.create_string_buffer(struct.pack("=II", _SET_TX_CHECKSUM, 0))
        fcntl.ioctl(sock, _ETHTOOL, struct.pack("16sP16x", NEAR.encode(), ctypes.addressof(setting)))
    try:
        sock.setsockopt(socket.SOL_SOCKET, _RCVBUFFORCE, _RECEIVE_BYTES)
    except PermissionError:  # then net.core.rmem_max limits it
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BYTES)
    sock.bind((FAR, _IPV4))
    return sock


def _link(index: int, flags: int = 0) -> bytes:
    return struct.pack("=BxHiII", socket.AF_UNSPEC, 0, index, flags, flags)


def _without_link_local(index: int) -> None:
    """Keep the interface from getting a link-local IPv6 address. With one, getaddrinfo would return IPv6
    addresses, which have no route.
    """
    try:
        no_address = attribute(socket.AF_INET6, attribute(_ADDRESS_MODE, b"\1"))
        change(_NEW_LINK, _link(index) + attribute(_AF_SPEC, no_address))
    except OSError:  # the kernel has no IPv6
        return
