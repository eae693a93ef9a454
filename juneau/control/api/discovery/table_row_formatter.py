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
    documents = (resource.model_dump(mode="json", by_alias=True) for resource in objects)
    return [header, *(tuple(_format_cell(column, document) for column in columns) for document in documents)]


def values_at_path(data: Any, path: str) -> list[Any]:
    """Return the values at a JSON path, such as `.spec.ports[*].port` or
    `.conditions[?(@.type=="Ready")]`.
    """
    values = [data]
    for step in STEP.finditer(path):
        field, filter_key, filter_value = step.groups()
        if field:  # .field
            values = [value[field] for value in values if isinstance(value, dict) and field in value]
            continue
        values = [item for value in values for item in value or ()]  # [*]
        if filter_key is not None:  # [?(@.key=="value")]
            values = [item for item in values if item.get(filter_key) == filter_value]
    return values


def _format_cell(column: Column, data: dict[str, Any]) -> str:
    """Return the text of a column for one object's JSON. Empty values and 0 are left out, unless the column
    is a count.
    """
    texts = [str(value) for value in _flatten(values_at_path(data, column.path)) if value or column.is_count]
    if column.type == "date":
        texts = [_format_age(datetime.fromisoformat(text)) for text in texts]
    return ",".join(texts) or NONE


def _flatten(values: list[Any]) -> Iterator[Any]:
    """Yield the values, with each list replaced by its items, and each map by texts of the form
    `key=value`.
    """
    for value in values:
        if isinstance(value, list):
            yield from value
        elif isinstance(value, dict):
            yield from (f"{key}={member}" for key, member in value.items())
        else:
            yield value


def _format_age(since: datetime) -> str:
    """Return the time since then, such as `90s` or `3d`, in the largest unit of which at least two have
    passed.
    """
    seconds = max(0, int((now() - since).total_seconds()))
    for unit_seconds, unit in ((86400, "d"), (3600, "h"), (60, "m")):
        if seconds >= 2 * unit_seconds:
            return f"{seconds // unit_seconds}{unit}"
    return f"{seconds}s"
