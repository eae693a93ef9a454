"""Makes a node's view of the cluster from resources, with the kinds that the features declare."""

from __future__ import annotations

import logging
from typing import Final

from juneau.base.interruptible_work import Steps
from juneau.base.time_slices import checkpoint
from juneau.control.api import resources as res
from juneau.control.api.graph.object_index import Objects
from juneau.model.cluster import ClusterView
from juneau.node.features import registry

log = logging.getLogger(__name__)

KINDS: Final[tuple[type[res.Resource], ...]] = tuple(
    dict.fromkeys([*(kind.resource for kind in registry.KINDS), res.Pod, res.Namespace])
)
"""The kinds of resources that a view is made of."""


async def fill(empty: ClusterView, objects: Objects) -> None:
    """Add all objects to the view `empty`, in time slices. The caller must afterwards apply the objects that
    change meanwhile.
    """
    for _ in fill_in_steps(empty, objects):
        await checkpoint()


def fill_in_steps(found: ClusterView, objects: Objects) -> Steps[None]:
    """Add all objects to the view `found`, one in each step. An object that raises an error is skipped."""
    found.namespaces = namespaces(objects)
    # Vpcs come first, because a Subnet or RouteTable is left out while the view lacks its Vpc.
    for kind in sorted(registry.KINDS, key=lambda kind: kind.resource is not res.Vpc):
        for resource in objects.all(kind.resource):
            try:
                made = kind.make(resource, objects, found)
            except Exception:
                log.exception("%s is left out", resource)
            else:
                if made:
                    found.put(made)
            yield


def namespaces(objects: Objects) -> frozenset[str]:
    return frozenset(namespace.name for namespace in objects.all(res.Namespace))
