"""The rules for routers on which nodes and the control plane must agree. See decision 0122."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network
from typing import Final

MAX_ROUTER_ENDPOINTS: Final = 32
"""The most endpoints, and EndpointSlices, of a router's Service. A node reads all of them for each route.
Above the limit, no Pod is the router.
"""
NEVER_ROUTED: Final = tuple(map(IPv4Network, ("127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3")))
"""Loopback, link-local, multicast and caller addresses. Even a default route gives none to a router."""


def preference(address: IPv4Address, *, is_ready: bool) -> tuple[bool, IPv4Address]:
    """Return the sort key of a ready or draining Pod. The first is the router, so all nodes choose alike."""
    return not is_ready, address
