"""Formats objects as table rows for `juneau get`, with the printer columns of their kind."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import Any, Final

from juneau.control.api.resources import Column, Resource, now

NONE: Final = "<none>"
STEP: Final = re.compile(r'\.(\w+)|\[\*\]|\[\?\(@\.(\w+)=="([^"]*)"\)\]')
"""One step of a JSON path: a field, all items of a list, or the items with a given value."""


def table_rows(
    kind: type[Resource], objects: Iterable[Resource], wide: bool = False, namespaces: bool = False
) -> list[tuple[str, ...]]:
    """Return the header and a row for each object. `wide` adds the columns of `-o wide`. With `namespaces`,
    the rows of a namespaced kind begin with the namespace.
    """
    columns = [Column("Name", ".metadata.name"), *(c for c in kind.columns if wide or not c.wide)]
    if namespaces and kind.namespaced:
        columns.insert(0, Column("Namespace", ".metadata.namespace"))
    header = tuple(column.title.upper() for column in columns)
    found = (each.model_dump(mode="json", by_alias=True) for each in objects)
    return [header, *(tuple(_format_cell(column, data) for column in columns) for data in found)]


def values_at_path(data: Any, path: str) -> list[Any]:
    """Return the values at a JSON path."""
    found = [data]
    for step in STEP.finditer(path):
        field, key, wanted = step.groups()
        if field:
            found = [each[field] for each in found if isinstance(each, dict) and field in each]
        else:
            found = [item for each in found for item in each or () if key is None or item.get(key) == wanted]
    return found


def _format_cell(column: Column, data: dict[str, Any]) -> str:
    texts = [str(value) for value in _flatten(values_at_path(data, column.path)) if value or column.is_count]
    if column.type == "date":
        texts = [_format_age(datetime.fromisoformat(text)) for text in texts]
    return ",".join(texts) or NONE


def _flatten(found: list[Any]) -> Iterator[Any]:
    for value in found:
        if isinstance(value, list):
            yield from value
        elif isinstance(value, dict):
            yield from (f"{key}={each}" for key, each in value.items())
        else:
            yield value


def _format_age(since: datetime) -> str:
    seconds = max(0, int((now() - since).total_seconds()))
    for size, unit in ((86400, "d"), (3600, "h"), (60, "m")):
        if seconds >= 2 * size:
            return f"{seconds // size}{unit}"
    return f"{seconds}s"
