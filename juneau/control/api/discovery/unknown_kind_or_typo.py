"""Distinguishes kinds that juneau does not read, such as Ingress, from typos."""

from __future__ import annotations

import difflib
import re
from typing import Final

from juneau.control.api.manifest.manifest_errors import did_you_mean
from juneau.control.api.resources import API_VERSION, GROUP, LAB_KINDS, Resource

READ: Final[dict[tuple[str, str], type[Resource]]] = {
    (version, model.__name__): model
    for model in LAB_KINDS
    for version in model.optional_versions or [model.model_fields["api_version"].default]
}
"""The kinds that juneau reads from manifests, by apiVersion and kind."""

_UNREAD_KINDS_BY_GROUP: Final = {
    "": "Binding ComponentStatus Endpoints Event LimitRange PersistentVolume PersistentVolumeClaim"
    " PodTemplate ReplicationController ResourceQuota ServiceAccount",
    "apps": "ControllerRevision DaemonSet ReplicaSet",
    "autoscaling": "HorizontalPodAutoscaler",
    "batch": "CronJob",
    "discovery.k8s.io": "",
    "extensions": "DaemonSet Ingress PodSecurityPolicy ReplicaSet",
    "networking.k8s.io": "IPAddress Ingress IngressClass ServiceCIDR",
    "policy": "Eviction PodDisruptionBudget PodSecurityPolicy",
    "policy.networking.k8s.io": "AdminNetworkPolicy BaselineAdminNetworkPolicy",
    "rbac.authorization.k8s.io": "ClusterRole ClusterRoleBinding Role RoleBinding",
}
"""The kinds that juneau does not read, separated by spaces, for each common API group. "" is the core group.
In a group that looks like that of a third-party extension, any kind is taken to exist.
"""
_VERSION: Final = re.compile(r"v[0-9]+((alpha|beta)[0-9]+)?")


def diagnose_unknown_kind(version: object, kind: object) -> tuple[str, str] | None:
    """Return a cause and a hint if an apiVersion and kind that juneau does not read are a mistake, such as a
    typo.

    Return None if a cluster may have this kind.
    """
    if not kind or not version:
        return f"no {'kind' if not kind else 'apiVersion'}", "every resource needs apiVersion and kind"
    group, _, group_version = str(version).rpartition("/")
    is_kind_of_kubernetes = kind in _UNREAD_KINDS_BY_GROUP.get(group, "").split()
    if _VERSION.fullmatch(group_version) and (is_kind_of_kubernetes or _is_third_party_group(group)):
        return None
    # These two kinds are no typos, but features that juneau lacks, so name their replacement.
    if "juneau" in group and kind in ("SecurityGroup", "NetworkACL"):
        return f"{kind} is not supported", "use a NetworkPolicy or a ClusterNetworkPolicy"
    return _diagnose_typo(version, group, kind)


def _diagnose_typo(version: object, group: str, kind: object) -> tuple[str, str]:
    """Return a cause and a hint that suggests the right apiVersion, or else a similar kind."""
    # The kind exists, but with another apiVersion.
    right_versions = [read_version for read_version, read_kind in READ if read_kind == kind]
    if right_versions:
        return f"apiVersion {version} has no kind {kind}", f"write apiVersion: {right_versions[0]}"
    # The same holds for a kind of Kubernetes that juneau does not read.
    right_groups = [name for name, kinds in _UNREAD_KINDS_BY_GROUP.items() if kind in kinds.split()]
    if right_groups:
        right_version = f"{right_groups[-1]}/v1".removeprefix("/")  # the core group has no name
        return f"apiVersion {version} has no kind {kind}", f"write apiVersion: {right_version}"

    # The kind is misspelt. Suggest one of the same group or, if the group is unknown, any that juneau reads.
    candidates = [
        read_kind
        for read_version, read_kind in READ
        if read_version == version or (read_version == API_VERSION and "juneau" in group)
    ]
    candidates += _UNREAD_KINDS_BY_GROUP.get(group, "").split()
    if not candidates:
        candidates = [read_kind for _, read_kind in READ]
    return f"unknown kind {kind} of {version}", did_you_mean(str(kind).capitalize(), candidates)


def _is_third_party_group(group: str) -> bool:
    """Return whether `group` looks like the API group of an extension: it has a dot, does not contain
    "juneau", and is neither one of the known groups nor a likely misspelling of one.
    """
    if "." not in group or "juneau" in group.lower():
        return False
    return not difflib.get_close_matches(group, [GROUP, *_UNREAD_KINDS_BY_GROUP], cutoff=0.9)
