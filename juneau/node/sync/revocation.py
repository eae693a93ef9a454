"""Decides whether a running Pod is revoked: whether its namespace may no longer use its Subnet.

The node applies the rule itself, so that a revocation needs no controller.
"""

from __future__ import annotations

from contextlib import suppress

from juneau.control.api import resources as res
from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.admission.tenancy import check_subnet_access, namespace_of
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources.core import REVOKED
from juneau.control.store.interface import NotFound, Store
from juneau.model.tenant_trust import Tenancy


def find_refusal(objects: Objects, namespace: str, subnet: str, tenancy: Tenancy) -> Refusal | None:
    """Return why Pods of a namespace may not use a Subnet according to `objects`, or None if they may."""
    found = objects.get(res.Namespace, namespace) or res.Namespace(metadata=res.ObjectMeta(name=namespace))
    return check_subnet_access(objects, found, subnet, tenancy)


async def is_revoked_now(
    store: Store, cached: Objects, endpoint: res.NetworkEndpoint, tenancy: Tenancy
) -> bool:
    """Return whether the endpoint's Pod is revoked according to the store. Raises StoreError.

    Each kind has a watch of its own, which may lag. So the cache may combine a Namespace and a Vpc in
    versions that never existed together, and only the store can tell. The label `Revoked` needs no other
    object, so it takes effect without a request.
    """
    if namespace_of(cached, endpoint).subnet == REVOKED:
        return True

    current = Objects()

    async def read(kind: type[res.Resource], name: str) -> None:
        with suppress(NotFound):
            current.put(await store.get(kind, name))

    await read(res.Namespace, endpoint.namespace)
    for name in {endpoint.spec.subnet, namespace_of(current, endpoint).subnet} - {"", REVOKED}:
        await read(res.Subnet, name)
    subnet = current.get(res.Subnet, endpoint.spec.subnet)
    if subnet is not None:
        await read(res.Vpc, subnet.spec.vpc)
    return find_refusal(current, endpoint.namespace, endpoint.spec.subnet, tenancy) is not None
