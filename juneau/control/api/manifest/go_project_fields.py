"""Fields of the Go project that our kinds lack, each with what to write instead.

Both projects use the same API group and kinds, so users apply manifests from that project's guides.
docs/reference/networks.md#differences-from-the-go-project lists the differences.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, Literal, NamedTuple


class GoProjectField(NamedTuple):
    kind: str
    path: str
    """The names that lead to the field, joined by dots. Positions in lists are left out."""
    json_type: Literal["object", "boolean", "string"]
    remedy: str

    @property
    def refusal(self) -> str:
        return f"not supported ({self.remedy})"


_NAME_BOTH_VPCS: Final = "name both Vpcs in spec.vpcs, as in [shop, bank]"

GO_PROJECT_FIELDS: Final = (
    GoProjectField("VpcPeering", "spec.requester", "object", _NAME_BOTH_VPCS),
    GoProjectField("VpcPeering", "spec.accepter", "object", _NAME_BOTH_VPCS),
    GoProjectField(
        "TransitGatewayRouteTable",
        "spec.routes.blackhole",
        "boolean",
        "remove it: a route without the field attachment drops its packets",
    ),
    GoProjectField(
        "NATGateway",
        "spec.externalNetwork",
        "string",
        "remove it: packets leave with the address of the Pod's node, or with spec.egressAddress",
    ),
)


def find_remedy(kind: str, location: Iterable[int | str]) -> str:
    """Return what to write instead of the field at these keys and indexes, or "" if it is none of these."""
    path = ".".join(step for step in location if isinstance(step, str))
    for field in GO_PROJECT_FIELDS:
        if (field.kind, field.path) == (kind, path):
            return field.remedy
    return ""


def find_field_in(received: Mapping[str, Any]) -> GoProjectField | None:
    """Return the first of these fields that the JSON of an object has, or None."""
    for field in GO_PROJECT_FIELDS:
        if field.kind == received.get("kind") and _values_at(received, field.path):
            return field
    return None


def _values_at(received: Mapping[str, Any], path: str) -> list[Any]:
    """Return the values at `path`. Where the path leads through a list, it continues in each item."""
    values: list[Any] = [received]
    for name in path.split("."):
        parents = []
        for value in values:
            parents += value if isinstance(value, list) else [value]
        values = [parent[name] for parent in parents if isinstance(parent, dict) and name in parent]
    return values
