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
    group, _, number = str(version).rpartition("/")
    if _VERSION.fullmatch(number) and (
        kind in _UNREAD_KINDS_BY_GROUP.get(group, "").split() or _is_third_party_group(group)
    ):
        return None
    if "juneau" in group and kind in ("SecurityGroup", "NetworkACL"):
        return f"{kind} is not supported", "use a NetworkPolicy or a ClusterNetworkPolicy"
    return _diagnose_typo(version, group, kind)


def _diagnose_typo(version: object, group: str, kind: object) -> tuple[str, str]:
    """Return a cause and a hint that suggests the right apiVersion, or else a similar kind."""
    right = [v for v, k in READ if k == kind]
    if right:
        return f"apiVersion {version} has no kind {kind}", f"write apiVersion: {right[0]}"
    groups = [name for name, kinds in _UNREAD_KINDS_BY_GROUP.items() if kind in kinds.split()]
    if groups:
        wanted = f"{groups[-1]}/v1".removeprefix("/")
        return f"apiVersion {version} has no kind {kind}", f"write apiVersion: {wanted}"
    near = [k for v, k in READ if v == version or (v == API_VERSION and "juneau" in group)]
    known = [*near, *_UNREAD_KINDS_BY_GROUP.get(group, "").split()] or [k for _, k in READ]
    return f"unknown kind {kind} of {version}", did_you_mean(str(kind).capitalize(), known)


def _is_third_party_group(group: str) -> bool:
    """Return whether `group` looks like the API group of an extension: it has a dot, does not contain
    "juneau", and is neither one of the known groups nor a likely misspelling of one.
    """
    if "." not in group or "juneau" in group.lower():
        return False
    return not difflib.get_close_matches(group, [GROUP, *_UNREAD_KINDS_BY_GROUP], cutoff=0.9)
