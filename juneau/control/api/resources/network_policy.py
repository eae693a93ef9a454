"""Kubernetes' NetworkPolicy.

These models take every value that an API server may have stored: one tenant's policy must not stop a node
from reading the others. A lab checks the values in `admission/network_policy_limits.py`.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

from pydantic import Field, StrictInt, StrictStr

from juneau.control.api.resources.meta import AGE, BuiltinResource, Column, ObjectMeta, StrictModel


class PolicyRequirement(StrictModel):
    key: str = ""
    """The name of a label."""
    operator: str = ""
    """In, NotIn, Exists or DoesNotExist."""
    values: tuple[str, ...] = ()
    """Values for In and NotIn."""


class PolicySelector(StrictModel):
    match_labels: dict[str, str] = Field(default_factory=dict)
    """Labels that the objects have."""
    match_expressions: tuple[PolicyRequirement, ...] = ()
    """Further conditions. All must be true."""


class IpBlock(StrictModel):
    cidr: str = ""
    """The addresses."""
    without: Annotated[tuple[str, ...], Field(alias="except")] = ()
    """Parts of `cidr` that this block leaves out."""


class PolicyPeer(StrictModel):
    pod_selector: PolicySelector | None = None
    """Pods; without `namespaceSelector`, those of the policy's namespace."""
    namespace_selector: PolicySelector | None = None
    """The Pods of these namespaces."""
    ip_block: IpBlock | None = None
    """Addresses, as the selected Pod sees them."""


class PolicyPort(StrictModel):
    protocol: str = "TCP"
    """TCP, UDP or SCTP."""
    port: StrictInt | StrictStr | None = None
    """A number, or the name of a port of the destination Pod. Without it: all ports."""
    end_port: int | None = None
    """The last port of a range that begins with `port`."""


class IngressRule(StrictModel):
    peers: Annotated[tuple[PolicyPeer, ...], Field(alias="from")] = ()
    """The allowed sources. Empty: all."""
    ports: tuple[PolicyPort, ...] = ()
    """Empty: all ports and protocols."""


class EgressRule(StrictModel):
    peers: Annotated[tuple[PolicyPeer, ...], Field(alias="to")] = ()
    """The allowed destinations. Empty: all."""
    ports: tuple[PolicyPort, ...] = ()
    """Empty: all ports and protocols."""


class NetworkPolicySpec(StrictModel):
    pod_selector: PolicySelector = Field(default_factory=PolicySelector)
    """The Pods of the namespace that the policy isolates. Empty: all."""
    policy_types: tuple[str, ...] = ()
    """Ingress, Egress or both. Empty: Ingress, and Egress if there is an egress rule."""
    ingress: tuple[IngressRule, ...] = ()
    """The allowed incoming connections."""
    egress: tuple[EgressRule, ...] = ()
    """The allowed outgoing connections."""

    @property
    def directions(self) -> tuple[str, ...]:
        """`policyTypes`, with Kubernetes' default."""
        return self.policy_types or (("Ingress", "Egress") if self.egress else ("Ingress",))


class NetworkPolicy(BuiltinResource):
    """Limits the connections of some Pods of a namespace."""

    plural: ClassVar[str] = "networkpolicies"
    columns: ClassVar[tuple[Column, ...]] = (Column("Pod-Selector", ".spec.podSelector.matchLabels"), AGE)
    short_names: ClassVar[tuple[str, ...]] = ("netpol",)
    namespaced: ClassVar[bool] = True
    api_version: Literal["networking.k8s.io/v1"] = "networking.k8s.io/v1"  # type: ignore[assignment]
    kind: Literal["NetworkPolicy"] = "NetworkPolicy"
    metadata: ObjectMeta
    spec: NetworkPolicySpec = Field(default_factory=NetworkPolicySpec)
    """Which Pods are isolated, and what is allowed."""
