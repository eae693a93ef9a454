"""Converts exported objects, as `kubectl get` and `juneau get` print them, back into manifests."""

from __future__ import annotations

import json
from collections.abc import Container
from typing import Any, Final

from juneau.control.api.resources import (
    ALL,
    DEFAULT_NAMESPACE,
    USER_KINDS,
    EndpointSlice,
    Key,
    Pod,
    R,
    Resource,
    Service,
)

LAST_APPLIED: Final = "kubectl.kubernetes.io/last-applied-configuration"
_METADATA_SET_BY_STORE: Final = (
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "managedFields",
    "selfLink",
    "ownerReferences",
    "finalizers",
)
_TOKEN_VOLUME: Final = "kube-api-access-"
"""The name prefix of the token volume that Kubernetes adds to each Pod."""


def is_export(resource: Resource) -> bool:
    """Return whether the object was read from a cluster or lab: it has metadata that only a store sets."""
    metadata = resource.metadata
    return bool(metadata.uid or metadata.resource_version or metadata.creation_timestamp)


def as_written(resource: R) -> R:
    """Return an exported object without the fields that are specific to the cluster or lab it came from: its
    status, metadata such as uid, owners and finalizers, an allocated ClusterIP, and a Pod's token volume.

    Any object, exported or not, loses kubectl's annotation `last-applied-configuration`.
    """
    if not is_export(resource) and LAST_APPLIED not in resource.metadata.annotations:
        return resource
    data = resource.to_json()
    metadata = data["metadata"]
    last_applied = metadata.get("annotations", {}).pop(LAST_APPLIED, "")
    if not metadata.get("annotations"):
        metadata.pop("annotations", None)
    if is_export(resource):
        data.pop("status", None)
        data["metadata"] = {
            key: value for key, value in metadata.items() if key not in _METADATA_SET_BY_STORE
        }
        if isinstance(resource, Service):
            _remove_allocated_cluster_ip(data.get("spec", {}), last_applied)
        elif isinstance(resource, Pod):
            _remove_token_volume(data.get("spec", {}))
    return type(resource).model_validate(data)


def _remove_allocated_cluster_ip(spec: dict[str, Any], last_applied: str) -> None:
    """Remove the ClusterIP from `spec`, because elsewhere it may be taken or out of range. It stays if the
    Service is headless, or if the author chose it in `last_applied`, the JSON that `kubectl apply` recorded.
    """
    try:
        chosen_ip = json.loads(last_applied)["spec"]["clusterIP"]
    except (ValueError, LookupError, TypeError, RecursionError):  # no valid JSON with a ClusterIP
        chosen_ip = ""
    spec.pop("clusterIPs", None)
    if not chosen_ip and spec.get("clusterIP") != "None":
        spec.pop("clusterIP", None)


def _remove_token_volume(spec: dict[str, Any]) -> None:
    """Remove the ServiceAccount token that Kubernetes has added from a Pod's spec: its volume and mounts."""

    def without_token(entries: list[dict[str, Any]]) -> list[dict[str, Any]]:
        return [entry for entry in entries if not entry["name"].startswith(_TOKEN_VOLUME)]

    if "volumes" in spec:
        spec["volumes"] = without_token(spec["volumes"])
    for container in (*spec.get("initContainers", ()), *spec.get("containers", ())):
        if "volumeMounts" in container:
            container["volumeMounts"] = without_token(container["volumeMounts"])


def is_recreated_by_controller(resource: Resource, applied_keys: Container[Key]) -> bool:
    """Return whether `resource` is an export of an object that a controller creates.

    `applied_keys` are the keys of the objects that are applied together with it. A Pod counts only if its
    workload, such as its Deployment, is among them.
    """
    if not is_export(resource):
        return False
    if isinstance(resource, Service | EndpointSlice):
        if (resource.namespace, resource.name) == (DEFAULT_NAMESPACE, "kubernetes"):
            return True  # the API server creates its own Service and EndpointSlice
        # An EndpointSlice without an owner was written by a user.
        return isinstance(resource, EndpointSlice) and bool(resource.owners)
    if isinstance(resource, Pod):
        return any(
            _workload_key(resource, owner.kind, owner.name) in applied_keys for owner in resource.owners
        )

    # Of the other kinds that juneau watches, controllers and nodes create those that users do not write.
    return type(resource) in ALL and type(resource) not in USER_KINDS


def _workload_key(pod: Pod, kind: str, name: str) -> Key:
    """Return the key of the workload that a Pod's owner stands for.

    On a cluster, a Deployment creates its Pods through a ReplicaSet, whose name is that of the Deployment and
    a hash.
    """
    if kind == "ReplicaSet":
        return Key("Deployment", name.rpartition("-")[0], pod.namespace)
    return Key(kind, name, pod.namespace)
