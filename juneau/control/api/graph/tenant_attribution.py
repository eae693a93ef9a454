"""Which tenant is charged for the work on an object: its Vpc, or else its namespace."""

from __future__ import annotations

from typing import Final

from juneau.control.api import resources as res
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.graph.references import referenced_keys
from juneau.control.api.resources import Key, Resource
from juneau.model.cluster import DEFAULT_VPC

CLUSTER: Final = Key("", "")
"""The tenant of objects that lead to no Vpc, TransitGateway or namespace, such as Nodes."""
_MAX_DEPTH: Final = 6
"""The most references that are followed. Users choose owner references, which may form a cycle."""
_KINDS: Final = frozenset(kind.__name__ for kind in res.LAB_KINDS)


def tenant_of(objects: Objects, key: Key) -> Key:
    """Return the tenant that is charged for the object at `key`, which need not exist any more.

    The tenant is the key of a Vpc, a Namespace or a TransitGateway, or CLUSTER. Each namespace in Vpc
    `default` is a tenant of its own.
    """
    namespace = key.name if key.kind == "Namespace" else key.namespace
    tenant = _find_vpc_or_gateway(objects, key)

    # An object that leads to no Vpc belongs to the Vpc of its namespace.
    if tenant is None and namespace:
        tenant = _find_vpc_or_gateway(objects, Key("Namespace", namespace))

    # All ordinary workloads share Vpc `default`, so there each namespace is charged separately.
    if namespace and tenant in (None, Key("Vpc", DEFAULT_VPC)):
        return Key("Namespace", namespace)
    return tenant or CLUSTER


def _find_vpc_or_gateway(objects: Objects, key: Key) -> Key | None:
    """Follow the chain of parents from `key` up to a Vpc or TransitGateway, and return its key. Return None
    if the chain ends elsewhere or is too long.
    """
    for _ in range(_MAX_DEPTH):
        if key.kind in ("Vpc", "TransitGateway"):
            return key
        resource = objects.at(key) if key.kind in _KINDS else None
        if resource is None and key.kind == "Pod":
            # A node does not watch the Pods of other nodes, but their NetworkInterfaces name the Subnet too.
            resource = next(iter(objects.referring(res.NetworkInterface, key)), None)
        parent = _parent_key(resource) if resource else None
        if parent is None:
            return None
        key = parent
    return None


def _parent_key(resource: Resource) -> Key | None:
    """Return the key of the next object on the way from `resource` to its tenant, or None if there
    is none.
    """
    match resource:
        case res.Pod() | res.Namespace():
            return Key("Subnet", resource.subnet)
        case res.NetworkInterface() | res.NetworkEndpoint():
            return Key("Subnet", resource.spec.subnet)
        case res.Service():
            if resource.awaited_subnet:  # its Vpc is unknown until that Subnet exists
                return None
            return Key("Vpc", resource.vpc)
        case res.EndpointSlice():
            return Key("Service", resource.service, resource.namespace)
        case res.AllocationClaim():
            user = resource.spec.resource_ref
            return Key(user.kind, user.name, user.namespace)

    # For other kinds, try `spec.vpc`, then the first required reference, and then the owner.
    vpc = getattr(getattr(resource, "spec", None), "vpc", "")
    if vpc:
        return Key("Vpc", vpc)
    required_target = next((key for reference, key in referenced_keys(resource) if reference.required), None)
    if required_target:
        return required_target
    # Owners are followed only for juneau's own kinds.
    owner = next(iter(resource.owners), None)
    if owner is None or not isinstance(resource, res.CustomResource):
        return None
    return Key(owner.kind, owner.name, resource.namespace if res.is_namespaced(owner.kind) else "")
