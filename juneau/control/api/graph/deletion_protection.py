"""Deletion protection: a finalizer keeps an object while other objects refer to it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from juneau.control.api.graph.object_index import Objects
from juneau.control.api.graph.references import PROTECTED, REFERENCES, Reference
from juneau.control.api.resources import (
    BY_KIND,
    GROUP,
    AllocationClaim,
    Key,
    Resource,
    RouteTable,
    is_namespaced,
)

FINALIZER: Final = f"{GROUP}/in-use"
"""The finalizer on each object of a kind with deletion protection, such as Vpc or Subnet. Once such an object
is being deleted, the finalizer is removed as soon as no other object uses it.
"""
DELETING: Final = "Deleting"
"""The reason in the condition Ready of an object that is being deleted, but that `FINALIZER` keeps because it
is still in use.
"""
_MAX_OWNER_DEPTH: Final = 8
"""How many owner references are followed. juneau's own chains have 4; tenants can write longer ones, and
cycles.
"""
_HELM_RELEASE: Final = ("meta.helm.sh/release-name", "meta.helm.sh/release-namespace")
_FLUX_LABELS: Final = ("kustomize.toolkit.fluxcd.io/name", "helm.toolkit.fluxcd.io/name")
_ARGO_LABEL: Final = "argocd.argoproj.io/instance"
_ARGO_ID: Final = "argocd.argoproj.io/tracking-id"
"""The annotation with Argo CD's tracking id, which has the form APPLICATION:GROUP/KIND:NAMESPACE/NAME."""
_ARGO_OPTIONS: Final = "argocd.argoproj.io/sync-options"
_ARGO_KEEPS: Final = frozenset({"prune=false", "delete=false"})
_FLUX_KEEPS: Final = ("kustomize.toolkit.fluxcd.io/prune", "kustomize.toolkit.fluxcd.io/reconcile")
"""The labels or annotations that keep Flux from pruning an object if their value is `disabled`."""
_HELM_POLICY: Final = "helm.sh/resource-policy"


def blocking_users(objects: Objects, target: Resource) -> Iterator[tuple[Reference, Resource]]:
    """Yield each object whose reference keeps `target` from being deleted, preceded by that reference.
    Objects that `target` owns are left out.
    """
    if type(target) not in PROTECTED:
        return
    for reference in REFERENCES:
        # Only a reference with the effect "refuse" forbids the deletion of its target.
        if reference.effect == "refuse" and isinstance(target, reference.target):
            for user in objects.referring(reference.kind, target):
                if not user.is_owned_by(target):
                    yield reference, user


def find_blocking_user(objects: Objects, deleted: Resource) -> tuple[Reference, Resource] | None:
    """Return an object that still uses `deleted`, preceded by the reference through which it does. Return
    None if there is none, so that the finalizer may be removed.
    """
    for reference, user in blocking_users(objects, deleted):
        is_pruned_last = "PruneLast=true" in user.metadata.annotations.get(_ARGO_OPTIONS, "")
        if isinstance(user, RouteTable) and is_pruned_last:
            # Argo CD prunes this table only after its Vpc is gone, so the Vpc must not wait for the table.
            # Without Subnets, the table routes nothing.
            continue
        return reference, user
    return None


def helm_release(resource: Resource) -> tuple[str, ...]:
    """Return the name and namespace of the object's Helm release, or () if it has none."""
    name_and_namespace = tuple(resource.metadata.annotations.get(key, "") for key in _HELM_RELEASE)
    return name_and_namespace if all(name_and_namespace) else ()


def is_from_git(resource: Resource) -> bool:
    """Return whether Argo CD or Flux manages the object.

    As in Argo CD, a tracking id that names another object was only copied, and does not count.
    """
    if any(key in resource.metadata.labels for key in (*_FLUX_LABELS, _ARGO_LABEL)):
        return True
    # Argo CD's tracking id has the form APPLICATION:GROUP/KIND:NAMESPACE/NAME.
    tracking_id = resource.metadata.annotations.get(_ARGO_ID, "")
    return f":{GROUP}/{resource.kind}:" in tracking_id and tracking_id.endswith(f"/{resource.name}")


def opts_out_of_pruning(resource: Resource) -> bool:
    """Return whether the object tells Argo CD, Flux or Helm not to delete it."""
    annotations = resource.metadata.annotations
    argo_options = {option.strip().lower() for option in annotations.get(_ARGO_OPTIONS, "").split(",")}
    if argo_options & _ARGO_KEEPS:
        return True
    if annotations.get(_HELM_POLICY, "").strip().lower() == "keep":
        return True

    # Flux reads its keys from both the annotations and the labels.
    for mapping in (annotations, resource.metadata.labels):
        if any(mapping.get(key, "").lower() == "disabled" for key in _FLUX_KEEPS):
            return True
    return False


def may_be_deleted_in_use(resource: Resource) -> bool:
    """Return whether Argo CD, Flux or Helm manages the object. These tools delete objects in an order of
    their own, so admission may let them delete one that is still in use.
    """
    return is_from_git(resource) or bool(helm_release(resource))


def live_root_owner(objects: Objects, resource: Resource) -> Resource | None:
    """Return the topmost controlling owner of `resource`, or `resource` itself if it has no such owner. The
    search ends below an owner whose kind juneau does not watch, so the Pod of a ReplicaSet is its own result.

    Return None if `resource` or one of its owners is being deleted, or if an owner is gone.
    """
    for _ in range(_MAX_OWNER_DEPTH):
        if resource.is_deleted:
            return None
        reference = next((o for o in resource.owners if o.controller), None)
        if reference is None or reference.kind not in BY_KIND:
            return resource

        # A claim has no namespace, but the object that it is made for may have one.
        namespace = resource.namespace
        if isinstance(resource, AllocationClaim):
            namespace = resource.spec.resource_ref.namespace
        stored_owner = objects.at(
            Key(reference.kind, reference.name, namespace if is_namespaced(reference.kind) else "")
        )
        if stored_owner is None or stored_owner.metadata.uid != reference.uid:
            return None  # the owner is gone, even if another object now has its name
        resource = stored_owner
    return resource  # tenants can write very long chains of owners, or cycles, so the search stops here
