"""The order in which the objects of manifests are created."""

from __future__ import annotations

from collections.abc import Sequence

from juneau.control.api import resources as res
from juneau.control.api.manifest import exported_object_cleanup
from juneau.control.api.manifest.manifest_errors import Manifest


def in_creation_order(manifests: Sequence[Manifest]) -> list[Manifest]:
    """Return the manifests in creation order.

    Services with a fixed ClusterIP precede the other Services, so that none of those is allocated that
    address.
    """

    def sort_key(manifest: Manifest) -> tuple[int, bool]:
        resource = manifest.resource
        needs_cluster_ip = (
            isinstance(resource, res.Service)
            and not exported_object_cleanup.as_written(resource).has_cluster_ip
        )
        return res.creation_order(resource), needs_cluster_ip

    return sorted(manifests, key=sort_key)
