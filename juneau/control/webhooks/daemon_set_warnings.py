"""Warns of a DaemonSet that cannot serve a Service with caller addresses. juneau caches no DaemonSets."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from juneau.control.api.admission import Refusal, caller_addresses
from juneau.control.api.admission.refusal_and_common_rules import truncate_refusals
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import ObjectMeta, Pod, PodSpec

_SPEC_FIELDS: Final = ("hostNetwork", "nodeName", "nodeSelector", "affinity", "tolerations")


def is_daemon_set(request: Mapping[str, Any]) -> bool:
    return bool((request["object"] or {}).get("kind") == "DaemonSet")


def warnings(objects: Objects, request: Mapping[str, Any]) -> list[Refusal]:
    return truncate_refusals(_warnings(objects, pod_of(request), request["object"].get("spec", {})))


def _warnings(objects: Objects, pod: Pod, spec: Mapping[str, Any]) -> Iterator[Refusal]:
    yield from caller_addresses.backend_warnings(objects, pod, "its Pods are")
    max_surge = spec.get("updateStrategy", {}).get("rollingUpdate", {}).get("maxSurge", 0)
    if max_surge not in (0, "0%"):
        return
    for service in caller_addresses.services_selecting(objects, pod):
        if service.spec.internal_traffic_policy == "Local":
            cause = f"{service} uses only the backend on the caller's node, so each update refuses requests"
            yield Refusal(cause, "set updateStrategy.rollingUpdate to {maxSurge: 1, maxUnavailable: 0}")


def pod_of(request: Mapping[str, Any]) -> Pod:
    """Return a stand-in for the Pods of the request's DaemonSet. It has only the fields that decide its Vpc,
    its nodes and the Services that select it.
    """
    template = request["object"].get("spec", {}).get("template", {})
    given = template.get("metadata", {})
    metadata = ObjectMeta.model_construct(
        name="template",
        namespace=str(request.get("namespace", "")),
        labels=given.get("labels", {}),
        annotations=given.get("annotations", {}),
    )

    fields = template.get("spec", {})
    spec = PodSpec.model_construct(**{name: fields[name] for name in _SPEC_FIELDS if name in fields})
    return Pod.model_construct(metadata=metadata, spec=spec)
