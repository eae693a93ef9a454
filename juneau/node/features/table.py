"""All features of a node."""

from __future__ import annotations

from typing import Any, Final

from juneau.node.features import (
    api_server,
    endpoints,
    gateway,
    names,
    neighbours,
    node_addresses,
    node_port_causes,
    node_port_ranges,
    node_ports,
    policies,
    routes,
    services,
    subnets,
    transit,
)
from juneau.node.features.base import Feature

FEATURES: Final[tuple[type[Feature[Any]], ...]] = (
    node_port_causes.NodePortCauses,
    policies.Policies,
    neighbours.Nodes,
    node_addresses.NodeAddresses,
    gateway.Gateways,
    transit.TransitTables,
    routes.ConnectedRoutes,
    routes.RouteTables,
    subnets.Subnets,
    neighbours.Neighbours,
    services.Services,
    endpoints.Endpoints,
    api_server.ApiServer,
    node_port_ranges.SourceRanges,
    node_ports.NodePorts,
    node_ports.OwnNodePorts,
    names.PrivateNames,
)
"""Entries are written in this order and removed in reverse, so a packet finds what an entry refers to."""

KINDS: Final = tuple(kind for feature in FEATURES for kind in feature.kinds)
