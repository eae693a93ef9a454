"""Policy routing rules (ip rule) that apply our routes through `juneau0` to every sender.

Some CNI plugins route a Pod's packets by a table of their own, which lacks our routes: that of EKS has a rule
`from POD lookup ENI`. Replies to connections from VPCs, and connections to VpcEndpoints, would leave the
node.

Everything here blocks and works in the current network namespace: that of the node.
"""

from __future__ import annotations

import socket
import struct
import sys
from collections.abc import Collection, Iterator
from ipaddress import IPv4Network
from typing import Final, NamedTuple

from juneau.linux import netlink_dumps

_PRIORITY: Final = 89
"""The priority of our rules, which puts them before those of other CNI plugins."""
_MAIN: Final = 254
KERNEL: Final = 2
"""The rtm_protocol of our rules (rtnetlink(7)): systemd-networkd removes rules with any other."""
# From linux/rtnetlink.h and linux/fib_rules.h
_GET_RULES: Final = 34
_HEADER: Final = struct.Struct("=BBB9x")  # family, prefix lengths of the destination and the source
_FRA_DST = 1
_FRA_SRC = 2
_FRA_PRIORITY = 6
_FRA_TABLE = 15
_FRA_PROTOCOL = 21


def keep(cidrs: Collection[IPv4Network]) -> None:
    """Keep rules for exactly these CIDRs. Raises NetlinkError or OSError."""
    from pyroute2 import IPRoute

    wanted = set(cidrs)
    found = set(present())
    with IPRoute() as ipr:
        for verb, changed in (("add", wanted - found), ("del", found - wanted)):
            for cidr in changed:
                to = {"dst": str(cidr.network_address), "dst_len": cidr.prefixlen}
                ipr.rule(verb, priority=_PRIORITY, table=_MAIN, protocol=KERNEL, **to)


def present() -> Iterator[IPv4Network]:
    """Yield the destinations that have a rule. Raises OSError."""
    for entry, found in _our_rules(_PRIORITY, _MAIN):
        if _FRA_DST in found:
            yield IPv4Network((found[_FRA_DST], _HEADER.unpack(entry.header)[1]), strict=False)


def sources(priority: int, table: int) -> Iterator[IPv4Network | None]:
    """Yield the source of each of our rules for `table`, or None if it has none. Raises OSError."""
    for entry, found in _our_rules(priority, table):
        if _FRA_SRC in found:
            yield IPv4Network((found[_FRA_SRC], _HEADER.unpack(entry.header)[2]), strict=False)
        else:
            yield None


class Blackhole(NamedTuple):
    """A rule that drops the packets from `source` that have the bit `mark`."""

    source: IPv4Network
    mark: int

    def is_there(self) -> bool:
        ours = {_FRA_SRC: self.source.network_address.packed, _FRA_PRIORITY: struct.pack("=I", _PRIORITY - 1)}
        return any(ours.items() <= entry.attributes().items() for entry in _all_rules())

    def set(self, *, is_wanted: bool) -> None:
        """Add or delete the rule, if needed. Raises NetlinkError or OSError."""
        if self.is_there() == is_wanted:
            return

        from pyroute2 import IPRoute

        with IPRoute() as ipr:
            ipr.rule(
                "add" if is_wanted else "del",
                action="blackhole",
                priority=_PRIORITY - 1,
                protocol=KERNEL,
                src=str(self.source.network_address),
                src_len=self.source.prefixlen,
                fwmark=self.mark,
                fwmask=self.mark,
            )


def _our_rules(priority: int, table: int) -> Iterator[tuple[netlink_dumps.Message, dict[int, bytes]]]:
    """Yield each rule with its attributes."""
    ours = {_FRA_PRIORITY: priority, _FRA_TABLE: table, _FRA_PROTOCOL: KERNEL}
    for entry in _all_rules():
        found = entry.attributes()
        if {key: int.from_bytes(found.get(key, b""), sys.byteorder) for key in ours} == ours:
            yield entry, found


def _all_rules() -> Iterator[netlink_dumps.Message]:
    return netlink_dumps.dump(socket.NETLINK_ROUTE, _GET_RULES, _HEADER.pack(socket.AF_INET, 0, 0), {})
