"""Policy routing for the `routedCIDRs` of Vpc `default`: only ordinary Pods and the node itself have a route.

With a route in the main table, a firewall rule would have to keep other senders out, and a reload of the
firewall removes it. So the routes are in a table of their own, which ip rules select by the sender. Every
rule allows something, so one that is missing can only deny. See decision 0113.

Everything here blocks and works in the current network namespace: that of the node.
"""

from __future__ import annotations

import socket
from collections.abc import Collection
from ipaddress import IPv4Network
from typing import Any, Final

from juneau.node.networking import host_link, ip_rules

LAST_NODE_UID: Final = 1_999_999_998
"""Above it are the users of the built-in services and of workers, which connect on behalf of tenants."""

_TABLE: Final = 6976878
_PRIORITY: Final = 92
"""After the rules for probes, and before those of other CNI plugins."""
_UNIVERSE: Final = 0
"""The scope of the routes (rtnetlink(7)). With the scope `link`, the node's sockets would get the address of
`juneau0`, by which BPF recognizes the kubelet. Any user could then reach the probe ports.
"""


def keep(routed: Collection[IPv4Network], pod_cidrs: Collection[IPv4Network]) -> None:
    """Route exactly the CIDRs `routed`, for the node and for senders in `pod_cidrs`. Raises PlaneError."""
    with host_link.failing("route the routedCIDRs of Vpc default"):
        _write_table(set(routed), _senders(routed, pod_cidrs))


def are_there(routed: Collection[IPv4Network], pod_cidrs: Collection[IPv4Network]) -> bool:
    """Return whether the node has exactly the routes and rules of `keep`. Raises OSError."""
    senders = set(ip_rules.sources(_PRIORITY, _TABLE))
    return senders == _senders(routed, pod_cidrs) and _routes() == set(routed)


def _write_table(wanted_routes: set[IPv4Network], wanted_senders: set[IPv4Network | None]) -> None:
    """Set our routes in our table, and our rules that select it. Those of other programs stay."""
    senders = set(ip_rules.sources(_PRIORITY, _TABLE))
    routes = _routes()
    if senders == wanted_senders and routes == wanted_routes:
        return

    from pyroute2 import IPRoute

    with IPRoute() as ipr:
        for sender in senders - wanted_senders:
            ipr.rule("del", **_rule(sender))
        for cidr in routes - wanted_routes:
            ipr.route("del", **_route(cidr))

        for cidr in wanted_routes - routes:
            ipr.route("add", **_route(cidr))
        for sender in wanted_senders - senders:
            ipr.rule("add", **_rule(sender))


def _senders(routed: Collection[IPv4Network], pod_cidrs: Collection[IPv4Network]) -> set[IPv4Network | None]:
    """Return the source of each rule. None stands for the node itself."""
    return {None, *pod_cidrs} if routed else set()


def _routes() -> set[IPv4Network]:
    return {route.cidr for route in host_link.routes(_TABLE)}


def _route(cidr: IPv4Network) -> dict[str, Any]:
    index = socket.if_nametoindex(host_link.IFNAME)
    return {"table": _TABLE, "dst": str(cidr), "oif": index, "scope": _UNIVERSE}


def _rule(sender: IPv4Network | None) -> dict[str, Any]:
    fields = {"priority": _PRIORITY, "table": _TABLE, "protocol": ip_rules.KERNEL}
    if sender is None:
        return fields | {"iifname": "lo", "uid_range": f"0:{LAST_NODE_UID}"}
    return fields | {"src": str(sender.network_address), "src_len": sender.prefixlen}
