"""Label and field selectors for lists and watches, so that a node receives only the objects that it needs."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from juneau.control.api.resources import GROUP, Resource

VPC_LABEL: Final = f"{GROUP}/in-vpc"
"""The label that names the Vpc of a NetworkInterface, a ServiceNATAttachment, a Service or its
EndpointSlices. Objects without it are sent to all nodes.
"""
_LABEL_LENGTH: Final = 63


def vpc_label_value(vpc: str) -> str:
    """Return the value of VPC_LABEL for a Vpc: its name, cut to 63 characters. Two long names may get the
    same value, and nodes then receive the objects of both Vpcs.
    """
    return vpc[:_LABEL_LENGTH].rstrip("-.")


class Selector(NamedTuple):
    node: str = ""
    """The `spec.nodeName` that objects must have, or "" for any."""
    labels: frozenset[str] | None = None
    """The values that selected objects may have in the label `juneau.loutres.me/in-vpc`, which names their
    Vpc. An empty set selects the objects without the label, and None selects all.
    """

    def matches(self, resource: Resource) -> bool:
        """Return whether the object is on the selected node, if any, and has a selected Vpc label."""
        if self.node and resource.spec.node_name != self.node:  # type: ignore[attr-defined]
            return False
        if self.labels is None:
            return True
        vpc_label = resource.metadata.labels.get(VPC_LABEL)
        if not self.labels:  # an empty set selects the objects without the label
            return vpc_label is None
        return vpc_label in self.labels

    def query(self) -> dict[str, str]:
        """Return the query parameters that make a Kubernetes API server apply this selector."""
        parameters = {"fieldSelector": f"spec.nodeName={self.node}"} if self.node else {}
        if self.labels is not None:
            values = ",".join(sorted(self.labels))
            parameters["labelSelector"] = f"{VPC_LABEL} in ({values})" if values else f"!{VPC_LABEL}"
        return parameters

    @classmethod
    def from_query(cls, query: Mapping[str, str]) -> Selector:
        """Return the selector that these query parameters stand for. This is the reverse of the method
        `query`, and ignores selectors which that method cannot produce.
        """
        on_node = re.fullmatch(r"spec\.nodeName=([\w.-]+)", query.get("fieldSelector", ""))
        node = on_node[1] if on_node else ""

        by_label = query.get("labelSelector", "")
        if by_label == f"!{VPC_LABEL}":
            return cls(node, frozenset())
        in_vpcs = re.fullmatch(rf"{re.escape(VPC_LABEL)} in \(([\w.,-]+)\)", by_label)
        return cls(node, frozenset(in_vpcs[1].split(",")) if in_vpcs else None)


EVERYTHING: Final = Selector()
UNLABELLED: Final = Selector(labels=frozenset())
