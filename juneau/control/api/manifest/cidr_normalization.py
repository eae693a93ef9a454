"""Finds CIDRs that juneau stores in another form than they were written, such as 10.80.0.5/24."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from juneau.control.api.resources import CustomResource, Resource


class NormalizedCidr(NamedTuple):
    path: tuple[int | str, ...]
    written: str
    stored: str

    def __str__(self) -> str:
        field = ".".join(map(str, self.path))
        return f"{field}: {self.written} is stored as {self.stored}"


def find_normalized_cidrs(written: Mapping[str, Any], resource: Resource) -> Iterator[NormalizedCidr]:
    """Yield each CIDR whose text in the manifest `written` differs from its form in the parsed `resource`.
    Only the specs of juneau's own kinds are compared.
    """
    if isinstance(resource, CustomResource):
        yield from _find_changed_strings(written.get("spec"), resource.to_json().get("spec"), ("spec",))


def _find_changed_strings(written: Any, stored: Any, path: tuple[int | str, ...]) -> Iterator[NormalizedCidr]:
    """Walk two JSON values in parallel, and yield each string that differs. Parsing changes no strings other
    than CIDRs. `path` leads to both values.
    """
    if isinstance(written, dict) and isinstance(stored, dict):
        for key in written.keys() & stored.keys():
            yield from _find_changed_strings(written[key], stored[key], (*path, key))
    elif isinstance(written, list) and isinstance(stored, list):
        for index, pair in enumerate(zip(written, stored, strict=False)):
            yield from _find_changed_strings(*pair, (*path, index))
    elif isinstance(written, str) and written != stored:
        yield NormalizedCidr(path, written, stored)
