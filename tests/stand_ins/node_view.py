"""Builds a node's view of the cluster synchronously."""

from ipaddress import IPv4Network
from typing import Any

from juneau.base.interruptible_work import finish
from juneau.control.api.graph.object_index import Objects
from juneau.model.cluster import ClusterView
from juneau.node.sync.view_builder import fill_in_steps


def view(
    objects: Objects, node: str = "", service_cidr: IPv4Network | None = None, **options: Any
) -> ClusterView:
    """`options`: as in ClusterView."""
    found = ClusterView(node=node, service_cidr=service_cidr, **options)
    finish(fill_in_steps(found, objects))
    return found
