"""Warns of an Ingress that names a Service of a Vpc. juneau reads nothing else of Ingresses."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from juneau.control.api.admission import Refusal, node_port_and_ingress
from juneau.control.api.admission.refusal_and_common_rules import truncate_refusals
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Key


def is_ingress(request: Mapping[str, Any]) -> bool:
    return bool((request["object"] or {}).get("kind") == "Ingress")


def warnings(objects: Objects, request: Mapping[str, Any]) -> list[Refusal]:
    ports: dict[Key, set[int | str]] = {}
    for name, port in _services(request["object"].get("spec")):
        ports.setdefault(Key("Service", name, str(request.get("namespace", ""))), set()).add(port)
    refusals = (
        node_port_and_ingress.ingress_backend_warning(objects, key, used) for key, used in ports.items()
    )
    return truncate_refusals(each for each in refusals if each is not None)


def _services(part: object) -> Iterator[tuple[str, int | str]]:
    """Yield the name and port of each Service in an Ingress's default backend and in all of its rules."""
    match part:
        case {"service": {"name": str(name), "port": {"number": int(port)} | {"name": str(port)}}}:
            yield name, port
        case {"service": {"name": str(name)}}:
            yield name, 0
        case dict() | list():
            for inner in part.values() if isinstance(part, dict) else part:
                yield from _services(inner)
