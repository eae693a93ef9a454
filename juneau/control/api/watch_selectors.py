"""Label and field selectors for lists and watches, so that a node receives only the objects that it needs."""

from __future__ import annotations

from typing import Final, NamedTuple

from juneau.control.api.resources import GROUP, Resource

VPC_LABEL: Final = f"{GROUP}/in-vpc"
"""Set on NetworkInterfaces, ServiceNATAttachments, Services and their EndpointSlices. Objects without it are
sent to all nodes.
"""
_LABEL_LENGTH: Final = 63


def label_of(vpc: str) -> str:
    """Return the value of VPC_LABEL. Long names may share one; nodes then get the objects of both Vpcs."""
    return vpc[:_LABEL_LENGTH].rstrip("-.")


class Selector(NamedTuple):
    node: str = ""
    """Only objects with this `spec.nodeName`."""
    labels: frozenset[str] | None = None
    """Only objects with one of these values of VPC_LABEL. Empty: only objects without the label."""

    def matches(self, resource: Resource) -> bool:
        if self.node and resource.spec.node_name != self.node:  # type: ignore[attr-defined]
            return False
        if self.labels is None:
            return True
        value = resource.metadata.labels.get(VPC_LABEL)
        return value in self.labels if self.labels else value is None

    def query(self) -> dict[str, str]:
        """Return the parameters for a Kubernetes API server."""
        found = {"fieldSelector": f"spec.nodeName={self.node}"} if self.node else {}
        if self.labels is not None:
            values = ",".join(sorted(self.labels))
            found["labelSelector"] = f"{VPC_LABEL} in ({values})" if values else f"!{VPC_LABEL}"
        return found


EVERYTHING: Final = Selector()
UNLABELLED: Final = Selector(labels=frozenset())
