"""Makes a node's view of the cluster from resources, with the kinds that the features declare."""

from __future__ import annotations

import logging
from ipaddress import IPv4Network
from typing import Final

from juneau.control.api import resources as res
from juneau.control.api.graph.objects import Objects
from juneau.model.cluster import CLUSTER_DOMAIN, ClusterView
from juneau.model.steps import Steps
from juneau.model.tenancy import TRUSTING, Tenancy
from juneau.model.time_slices import checkpoint
from juneau.node.features import registry

log = logging.getLogger(__name__)

KINDS: Final[tuple[type[res.Resource], ...]] = tuple(
    dict.fromkeys([*(kind.resource for kind in registry.KINDS), res.Pod, res.Namespace])
)
"""The kinds of resources that a view is made of."""


def view(
    objects: Objects,
    node: str = "",
    service_cidr: IPv4Network | None = None,
    *,
    only_used: bool = False,
    domain: str = CLUSTER_DOMAIN,
    tenancy: Tenancy = TRUSTING,
) -> ClusterView:
    """Return the view of `node`, in one step. The other arguments: as in ClusterView."""
    found = ClusterView(
        node=node, service_cidr=service_cidr, only_used=only_used, domain=domain, tenancy=tenancy
    )
    for _ in fill_in_steps(found, objects):
        pass
    return found


async def fill(empty: ClusterView, objects: Objects) -> None:
    """Add all objects to a view, in time slices. Those that change meanwhile must be applied afterwards."""
    for _ in fill_in_steps(empty, objects):
        await checkpoint()


def fill_in_steps(found: ClusterView, objects: Objects) -> Steps[None]:
    """One step for each object. One that causes an error is skipped: it must not fail the others."""
    found.namespaces = namespaces(objects)
    for kind in registry.KINDS:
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
