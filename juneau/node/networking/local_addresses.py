"""Lists the IPv4 addresses of the current network namespace. It blocks."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from ipaddress import IPv4Address
from typing import Final, NamedTuple

from juneau.linux import netlink_dumps
from juneau.model.egress_addresses import is_supported_interface

# From linux/rtnetlink.h and linux/if_addr.h
_GET_ADDRESSES: Final = 22
_HEADER: Final = struct.Struct("=B7x")  # family
_CREATED: Final = struct.Struct("=8xI4x")  # in struct ifa_cacheinfo
_IFA_LOCAL = 2
_IFA_LABEL = 3
_IFA_CACHEINFO = 6


class LocalAddress(NamedTuple):
    interface: str
    added_at: int
    """A timestamp of the kernel. It changes if the address is removed and added again."""


def read(internal_ip: IPv4Address | None) -> dict[IPv4Address, LocalAddress]:
    """Return where each address is. Raises OSError.

    An address can be on several interfaces. Then one that can hold an egress address is returned, which
    depends on where the node has its `internal_ip`.
    """
    assigned = list(_dump())
    addresses = dict(assigned)
    if internal_ip is None or internal_ip not in addresses:
        return addresses

    main_interface = addresses[internal_ip].interface
    for address, local in assigned:
        if is_supported_interface(local.interface, main_interface):
            addresses[address] = local
    return addresses


def _dump() -> Iterator[tuple[IPv4Address, LocalAddress]]:
    for entry in netlink_dumps.dump(socket.NETLINK_ROUTE, _GET_ADDRESSES, _HEADER.pack(socket.AF_INET), {}):
        attributes = entry.attributes()
        label = attributes[_IFA_LABEL].rstrip(b"\0").decode(errors="replace")
        interface = label.partition(":")[0]  # an alias is labelled eth0:1
        [added_at] = _CREATED.unpack(attributes[_IFA_CACHEINFO])
        yield IPv4Address(attributes[_IFA_LOCAL]), LocalAddress(interface, added_at)
