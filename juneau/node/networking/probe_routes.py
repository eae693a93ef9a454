"""Policy routing for the kubelet's probes and hooks of Pods in VPCs: see juneau/model/probe_ports.py.

The routes are in a separate table. An ip rule for each address and probe port selects it for root's TCP
connections. So all other host traffic still reaches the ordinary Pod or the machine that has the same
address.

Everything here blocks and works in the current network namespace: that of the node.
"""

from __future__ import annotations

import errno
import socket
import struct
import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import lru_cache
from ipaddress import IPv4Address
from typing import Any, Final, NamedTuple, TypeAlias

from juneau.linux import netlink_dumps
from juneau.model import probe_ports
from juneau.node.networking import host_link, nftables
from juneau.packetplane.types import HOST_LINK_ADDRESS

Target: TypeAlias = tuple[IPv4Address, int]
"""The address of a Pod, and one of its probe ports: a port to which the kubelet sends probes or hooks."""

RULES: Final = nftables.Rules(
    host_link.TABLE,
    (
        nftables.Chain(
            "probes",
            "filter hook output priority raw",
            (
                f"ip saddr {HOST_LINK_ADDRESS.ip} oifname != {host_link.IFNAME} oifname != lo"
                f" tcp dport {probe_ports.ALL[0]}-{probe_ports.ALL[-1]} counter name probe_unrouted drop",
            ),
        ),
    ),
    counters=("probe_unrouted",),
)
"""The rule that drops probes without a route. A probe's socket retransmits for minutes after its Pod was
deleted, and once the Pod's route is removed, these packets would take the node's default route.
"""

_TABLE: Final = 6976877
"""Not a small number, because other programs use those. For example, kube-router uses 77 and 78."""
_PRIORITY: Final = 90
"""The priority of our ip rules, which puts them before those of other CNI plugins."""
_KERNEL: Final = 2
"""The rtm_protocol of our rules (rtnetlink(7)): systemd-networkd removes rules with any other."""
# From linux/rtnetlink.h and linux/fib_rules.h
_GET_RULES: Final = 34
_FRA_DST = 1
_FRA_SRC = 2
_FRA_PRIORITY = 6
_FRA_TABLE = 15
_FRA_DPORT_RANGE = 24


class _Rule(NamedTuple):
    pod: IPv4Address | None = None
    """The destination Pod's address, or None if the rule matches any destination. That is so for the rule
    that lets replies pass the reverse path filter.
    """
    ports: tuple[int, int] | None = None
    """The first and the last destination port, or None in the rule that lets the replies to probes pass the
    reverse path filter (rp_filter). A node without a default route would otherwise drop them.
    """

    def fields(self) -> dict[str, Any]:
        """Return the rule as keyword arguments for pyroute2."""
        fields = {
            "table": _TABLE,
            "iifname": "lo",  # packets from the node itself
        }
        if self.ports is None:
            return fields | {"priority": _PRIORITY + 1, "src": str(HOST_LINK_ADDRESS.ip)}
        fields |= {"priority": _PRIORITY, "ip_proto": socket.IPPROTO_TCP, "uid_range": "0:0"}
        fields["dport_range"] = "{}:{}".format(*self.ports)
        return fields | ({"dst": str(self.pod), "dst_len": 32} if self.pod else {})


def add(targets: Collection[Target]) -> None:
    """Add rules and routes for these targets. Raises PlaneError."""
    with _changing() as ipr:
        _add(ipr, {pod for pod, _ in targets}, _rules_for(targets) - {_Rule()})


def keep(targets: Collection[Target]) -> None:
    """Keep rules and routes for exactly these targets, without interrupting probes. Raises PlaneError."""
    pods = {pod for pod, _ in targets}
    rules = _rules_for(targets)
    with _changing() as ipr:
        routed = _routed()
        found = _rules()
        _add(ipr, pods - routed, rules.difference(found))

        for rule in found:
            if rule not in rules:
                _delete(ipr, rule)
        _delete_routes(ipr, routed - pods)


def are_there(targets: Collection[Target]) -> bool:
    """Return whether the node has all rules and routes for these targets. Raises OSError."""
    return _rules_for(targets) <= set(_rules()) and {pod for pod, _ in targets} <= _routed()


def remove() -> None:
    """Remove the rules.

    The kernel removes the routes with `juneau0`. Raises PlaneError.
    """
    with _changing() as ipr:
        for rule in _rules():
            _delete(ipr, rule)


def _rules_for(targets: Collection[Target]) -> set[_Rule]:
    return {_Rule(), *(_Rule(pod, (port, port)) for pod, port in targets)}


def _rules() -> list[_Rule]:
    entries = netlink_dumps.dump(socket.NETLINK_ROUTE, _GET_RULES, bytes([socket.AF_INET]) + bytes(11), {})
    return [rule for rule in map(_rule, entries) if rule is not None]


@lru_cache(maxsize=2048)
def _rule(entry: netlink_dumps.Message) -> _Rule | None:
    """Parse one of our ip rules. Return None for that of another program, which may use the same table."""
    found = entry.attributes()
    table = int.from_bytes(found.get(_FRA_TABLE, b""), sys.byteorder)
    if table != _TABLE:
        return None

    priority = int.from_bytes(found.get(_FRA_PRIORITY, b""), sys.byteorder)
    first, last = struct.unpack("=HH", found.get(_FRA_DPORT_RANGE, bytes(4)))
    if priority == _PRIORITY and first in probe_ports.ALL and last in probe_ports.ALL:
        pod = found.get(_FRA_DST)
        return _Rule(IPv4Address(pod) if pod else None, (first, last))
    if priority == _PRIORITY + 1 and found.get(_FRA_SRC) == HOST_LINK_ADDRESS.ip.packed:
        return _Rule()
    return None


def _routed() -> set[IPv4Address]:
    return {route.cidr.network_address for route in host_link.routes(_TABLE) if route.cidr.prefixlen == 32}


def _add(ipr: Any, pods: Collection[IPv4Address], rules: Collection[_Rule]) -> None:
    index = socket.if_nametoindex(host_link.IFNAME)
    for pod in pods:
        ipr.route("replace", table=_TABLE, dst=f"{pod}/32", oif=index, prefsrc=str(HOST_LINK_ADDRESS.ip))
    for rule in rules:
        with _ignoring(errno.EEXIST):
            ipr.rule("add", protocol=_KERNEL, **rule.fields())


def _delete(ipr: Any, rule: _Rule) -> None:
    with _ignoring(errno.ENOENT):
        ipr.rule("del", **rule.fields())


def _delete_routes(ipr: Any, pods: Collection[IPv4Address]) -> None:
    index = socket.if_nametoindex(host_link.IFNAME)
    for pod in pods:
        with _ignoring(errno.ESRCH):
            ipr.route("del", table=_TABLE, dst=f"{pod}/32", oif=index)


@contextmanager
def _changing() -> Iterator[Any]:
    from pyroute2 import IPRoute

    with host_link.failing("let the kubelet probe Pods"), IPRoute() as ipr:
        yield ipr


@contextmanager
def _ignoring(code: int) -> Iterator[None]:
    from pyroute2.netlink.exceptions import NetlinkError

    try:
        yield
    except NetlinkError as error:
        if error.code != code:
            raise
