"""Deletion protection: a finalizer keeps an object while other objects refer to it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from juneau.control.api.graph.object_index import Objects
from juneau.control.api.graph.references import PROTECTED, REFERENCES, Reference
from juneau.control.api.resources import BY_KIND, GROUP, AllocationClaim, Key, Resource, is_namespaced

FINALIZER: Final = f"{GROUP}/in-use"
"""On each object of a protected kind. It is removed when no object uses this one."""
_MAX_OWNER_DEPTH: Final = 8
"""How many owner references are followed. juneau's own chains have 4; tenants can write longer ones, and
cycles.
"""


def users(objects: Objects, target: Resource) -> Iterator[tuple[Reference, Resource]]:
    """Yield the objects that need `target`, and how they refer to it."""
    if type(target) not in PROTECTED:
        return
    for reference in REFERENCES:
        if reference.effect == "refuse" and isinstance(target, reference.target):
            for user in objects.referring(reference.kind, target):
                if not user.is_owned_by(target):
                    yield reference, user


def live_root_owner(objects: Objects, resource: Resource) -> Resource | None:
    """Return the top controlling owner of `resource`, or itself. None: one of them is being deleted."""
    for _ in range(_MAX_OWNER_DEPTH):
        if resource.is_deleted:
            return None
        owner = next((o for o in resource.owners if o.controller), None)
        if owner is None or owner.kind not in BY_KIND:
            return resource
        namespace = resource.namespace
        if isinstance(resource, AllocationClaim):
            namespace = resource.spec.resource_ref.namespace
        found = objects.at(Key(owner.kind, owner.name, namespace if is_namespaced(owner.kind) else ""))
        if found is None or found.metadata.uid != owner.uid:
            return None
        resource = found
    return resource
