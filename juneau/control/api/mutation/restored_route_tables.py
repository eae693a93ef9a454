"""Keeps the routes of a main route table that is restored from a backup.

Its owner reference has the uid of the earlier Vpc or TransitGateway, so Kubernetes' garbage collector would
delete it at once. Without an owner, the table is adopted.
"""

from __future__ import annotations

from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Key, Resource, RouteTable, TransitGatewayRouteTable


def without_earlier_owner(objects: Objects, new: Resource, old: Resource | None) -> Resource:
    """Return a main route table that is restored from a backup without its stale owner reference, for which
    the garbage collector would delete it. In an update, it gets the owner references of `old` instead. Any
    other object is returned unchanged.
    """
    if not isinstance(new, RouteTable | TransitGatewayRouteTable):
        return new

    # A webhook's cache may lack an owner that is new, and a valid reference would then look stale. So the
    # changes that controllers make are left alone.
    if old is None and not new.spec.routes:
        return new  # a controller creates a main table without routes
    if old is not None and (not old.owners or old.owners == new.owners):
        return new  # a controller adopts a table that had no owner, or the owners do not change

    for reference in new.owners:
        is_main_table = reference.kind in ("Vpc", "TransitGateway") and reference.name == new.name
        if is_main_table:
            owner = objects.at(Key(reference.kind, reference.name))
            is_stale = owner is None or owner.metadata.uid != reference.uid
            if is_stale:
                return new.with_metadata(owner_references=old.owners if old else ())
    return new
