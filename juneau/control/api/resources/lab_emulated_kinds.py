"""The workload and configuration kinds of Kubernetes, which a lab emulates.

On a cluster, juneau neither watches them nor has RBAC permissions to read them.
"""

from __future__ import annotations

import base64
from typing import Annotated, Any, ClassVar, Final, Literal, TypeAlias

from pydantic import AfterValidator, Field

from juneau.control.api.resources.core import CoreCondition, PodSpec
from juneau.control.api.resources.meta import AGE, BuiltinResource, Column, LenientModel, ObjectMeta


def _validate_base64(text: str) -> str:
    try:
        _decode_base64(text)
    except ValueError:
        raise ValueError("not base64 (a Secret takes plain text in stringData)") from None
    return text


def _decode_base64(text: str) -> bytes:
    return base64.b64decode(text.replace("\n", "").replace("\r", ""), validate=True)


Base64: TypeAlias = Annotated[str, AfterValidator(_validate_base64)]
Count: TypeAlias = Annotated[int, Field(ge=0)]


class ConfigMap(BuiltinResource):
    plural: ClassVar[str] = "configmaps"
    short_names: ClassVar[tuple[str, ...]] = ("cm",)
    namespaced: ClassVar[bool] = True
    kind: Literal["ConfigMap"] = "ConfigMap"
    metadata: ObjectMeta
    data: dict[str, str] = Field(default_factory=dict)
    binary_data: dict[str, Base64] = Field(default_factory=dict)

    @property
    def content(self) -> dict[str, bytes]:
        return _merge_as_bytes(self.binary_data, self.data)


class Secret(BuiltinResource):
    plural: ClassVar[str] = "secrets"
    columns: ClassVar[tuple[Column, ...]] = (Column("Type", ".type"), AGE)
    namespaced: ClassVar[bool] = True
    kind: Literal["Secret"] = "Secret"
    metadata: ObjectMeta
    type: str = "Opaque"
    data: dict[str, Base64] = Field(default_factory=dict)
    string_data: dict[str, str] = Field(default_factory=dict)

    @property
    def content(self) -> dict[str, bytes]:
        return _merge_as_bytes(self.data, self.string_data)


def _merge_as_bytes(encoded: dict[str, str], plain: dict[str, str]) -> dict[str, bytes]:
    """Return the entries of both maps as bytes. For a key that both have, `plain` takes precedence."""
    content = {key: _decode_base64(text) for key, text in encoded.items()}
    return content | {key: text.encode() for key, text in plain.items()}


class TemplateMeta(LenientModel):
    labels: dict[str, str] = Field(default_factory=dict)
    annotations: dict[str, str] = Field(default_factory=dict)


class PodTemplate(LenientModel):
    metadata: TemplateMeta = Field(default_factory=TemplateMeta)
    spec: PodSpec


class Selector(LenientModel):
    match_labels: dict[str, str] = Field(default_factory=dict)
    match_expressions: list[dict[str, Any]] = Field(default_factory=list)


class ReplicasSpec(LenientModel):
    replicas: Count = 1
    selector: Selector
    template: PodTemplate


class ReplicasStatus(LenientModel):
    observed_generation: int = 0
    replicas: int = 0
    ready_replicas: int = 0
    conditions: list[CoreCondition] = Field(default_factory=list)


_REPLICAS: Final = (Column("Replicas", ".spec.replicas"), Column("Ready", ".status.readyReplicas"), AGE)


class Deployment(BuiltinResource):
    plural: ClassVar[str] = "deployments"
    short_names: ClassVar[tuple[str, ...]] = ("deploy",)
    columns: ClassVar[tuple[Column, ...]] = _REPLICAS
    namespaced: ClassVar[bool] = True
    api_version: Literal["apps/v1"] = "apps/v1"  # type: ignore[assignment]
    kind: Literal["Deployment"] = "Deployment"
    metadata: ObjectMeta
    spec: ReplicasSpec
    status: ReplicasStatus = Field(default_factory=ReplicasStatus)


class ClaimTemplate(LenientModel):
    metadata: ObjectMeta


class Ordinals(LenientModel):
    start: Count = 0


class StatefulSetSpec(ReplicasSpec):
    service_name: str = ""
    pod_management_policy: Literal["OrderedReady", "Parallel"] = "OrderedReady"
    volume_claim_templates: list[ClaimTemplate] = Field(default_factory=list)
    ordinals: Ordinals = Field(default_factory=Ordinals)


class StatefulSet(BuiltinResource):
    plural: ClassVar[str] = "statefulsets"
    short_names: ClassVar[tuple[str, ...]] = ("sts",)
    columns: ClassVar[tuple[Column, ...]] = _REPLICAS
    namespaced: ClassVar[bool] = True
    api_version: Literal["apps/v1"] = "apps/v1"  # type: ignore[assignment]
    kind: Literal["StatefulSet"] = "StatefulSet"
    metadata: ObjectMeta
    spec: StatefulSetSpec
    status: ReplicasStatus = Field(default_factory=ReplicasStatus)


class JobSpec(LenientModel):
    template: PodTemplate
    completions: Count | None = None
    """The number of Pods that must succeed. If it is None, the Job is complete when its Pods have exited and
    one of them has succeeded.
    """
    parallelism: Count = 1
    backoff_limit: Count = 6
    suspend: bool = False


class JobStatus(LenientModel):
    active: int = 0
    succeeded: int = 0
    failed: int = 0
    conditions: list[CoreCondition] = Field(default_factory=list)


class Job(BuiltinResource):
    plural: ClassVar[str] = "jobs"
    columns: ClassVar[tuple[Column, ...]] = (
        Column("Status", '.status.conditions[?(@.status=="True")].type'),
        Column("Succeeded", ".status.succeeded"),
        Column("Failed", ".status.failed"),
        AGE,
    )
    namespaced: ClassVar[bool] = True
    api_version: Literal["batch/v1"] = "batch/v1"  # type: ignore[assignment]
    kind: Literal["Job"] = "Job"
    metadata: ObjectMeta
    spec: JobSpec
    status: JobStatus = Field(default_factory=JobStatus)


Workload: TypeAlias = Deployment | StatefulSet | Job
"""The kinds that create Pods."""
