"""Warns of an Ingress that names a Service of a Vpc. juneau reads nothing else of Ingresses."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from juneau.control.api.admission import Refusal, node_port_and_ingress
from juneau.control.api.admission.refusal_and_common_rules import first_of
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Key


def is_ingress(request: Mapping[str, Any]) -> bool:
    return bool((request["object"] or {}).get("kind") == "Ingress")


def warnings(objects: Objects, request: Mapping[str, Any]) -> list[Refusal]:
    names = dict.fromkeys(_services(request["object"].get("spec")))
    keys = (Key("Service", name, str(request.get("namespace", ""))) for name in names)
    return first_of(found for key in keys if (found := node_port_and_ingress.of_backend(objects, key)))


def _services(part: object) -> Iterator[str]:
    """Yield the names in the default backend, and in those of all rules."""
    match part:
        case {"service": {"name": str(name)}}:
            yield name
        case dict() | list():
            for inner in part.values() if isinstance(part, dict) else part:
                yield from _services(inner)
