"""API discovery documents and `Table` responses, which kubectl needs from a lab's API server."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Any, Final

from juneau.control.api.discovery.table_row_formatter import table_rows
from juneau.control.api.resources import ALL, Resource
from juneau.control.store import paths

_VERBS: Final = ("create", "delete", "get", "list", "update", "watch")


def discovery(served_kinds: Iterable[type[Resource]] = ALL) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each URL path of API discovery, with the document that is served there."""
    groups = []
    for name, kinds in groupby(sorted(served_kinds, key=paths.api_version), paths.api_version):
        yield paths.version(name), _resources(name, kinds)
        group, _, version = name.rpartition("/")
        if group:
            served = {"groupVersion": name, "version": version}
            groups.append({"name": group, "versions": [served], "preferredVersion": served})
    yield "/api", {"kind": "APIVersions", "versions": ["v1"]}
    yield "/apis", {"apiVersion": "v1", "kind": "APIGroupList", "groups": groups}


def table(kind: type[Resource], objects: Iterable[Resource], version: str) -> dict[str, Any]:
    objects = list(objects)
    header, *cells = table_rows(kind, objects, wide=True)
    wide = (False, *(column.wide for column in kind.columns))
    return {
        "apiVersion": "meta.k8s.io/v1",
        "kind": "Table",
        "metadata": {"resourceVersion": version},
        "columnDefinitions": [
            {"name": title, "type": "string", "priority": int(is_wide)}
            for title, is_wide in zip(header, wide, strict=True)
        ],
        "rows": [{"cells": row, "object": _metadata(each)} for row, each in zip(cells, objects, strict=True)],
    }


def _metadata(resource: Resource) -> dict[str, Any]:
    metadata = resource.to_json()["metadata"]
    return {"apiVersion": "meta.k8s.io/v1", "kind": "PartialObjectMetadata", "metadata": metadata}


def _resources(version: str, kinds: Iterable[type[Resource]]) -> dict[str, Any]:
    resources = [
        {
            "name": kind.plural,
            "singularName": kind.__name__.lower(),
            "namespaced": kind.namespaced,
            "kind": kind.__name__,
            "verbs": _VERBS,
            "shortNames": kind.short_names,
        }
        for kind in kinds
    ]
    return {"apiVersion": "v1", "kind": "APIResourceList", "groupVersion": version, "resources": resources}
