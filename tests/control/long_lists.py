"""Objects with a list of any length, for each list that has a limit."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import BY_KIND, Resource
from tests.manifests.large_objects import Document

NAMESPACE = {"apiVersion": "v1", "kind": "Namespace"}
NAMESPACE |= {"metadata": {"name": "shop", "labels": {"juneau.loutres.me/subnet": "a"}}}
_TERM = {"key": "k", "operator": "In", "values": ["v"]}
ITEMS: dict[str, Callable[[int], Any]] = {
    "containers": lambda n: {"name": f"c{n}"},
    "initContainers": lambda n: {"name": f"i{n}"},
    "env": lambda n: {"name": f"V{n}"},
    "ports": lambda n: {"name": f"p{n}", "port": n + 1, "containerPort": n + 1},
    "volumeMounts": lambda n: {"name": "v", "mountPath": f"/{n}"},
    "volumes": lambda n: {"name": f"v{n}"},
    "options": lambda n: {"name": f"o{n}"},
    "matchExpressions": lambda _: _TERM,
    "upstreams": lambda n: f"192.0.2.1:{n + 1}",
    "values": str,
    "except": lambda n: f"10.{n >> 8}.{n & 255}.0/24",
    "loadBalancerSourceRanges": lambda n: f"10.{n >> 8}.{n & 255}.0/24",
}


def with_list(kind: str, path: str, count: int, namespace: str = "shop") -> Document:
    """Return JSON that has `count` entries at `path`. It need not be valid otherwise."""
    if path.startswith("annotation "):
        found = with_list(kind, "spec.ports", 0, namespace)
        found["metadata"]["annotations"] = {path.partition(" ")[2]: ",".join(["a"] * count)}
        return found
    *outer, last = path.replace("**", "other.list").split(".")
    count -= 2 * path.endswith("**")
    items = [ITEMS.get(last, lambda _: {})(number) for number in range(count)]
    found = {last: {f"k{n}": "v" for n in range(count)} if last == "matchLabels" else items}
    for step in reversed(outer):
        found = {step[:-2]: [found]} if step.endswith("[]") else {step: found}
    version = BY_KIND[kind].model_fields["api_version"].default
    return {
        "apiVersion": version,
        "kind": kind,
        "metadata": {"name": "large", "namespace": namespace},
    } | found


def resource(document: Document) -> Resource:
    return BY_KIND[document["kind"]].model_validate(document)


def having(*documents: Document) -> Objects:
    objects = Objects()
    for each in documents:
        objects.put(resource(each))
    return objects
