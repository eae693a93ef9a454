"""Compares what a release has stored with what is there afterwards."""

from collections.abc import Iterator
from copy import deepcopy
from typing import Any

_REWRITTEN = ("message", "lastTransitionTime")
"""Of conditions. A message is for people, and may get better words."""


def by_name(items: list[dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return the objects of a list, without what changes at every write."""
    found = {}
    for item in items:
        metadata = {
            k: v for k, v in item["metadata"].items() if k not in ("resourceVersion", "managedFields")
        }
        name = f"{item['kind']}/{metadata.get('namespace', '')}/{metadata['name']}"
        found[name] = item | {"metadata": metadata}
    return found


def without_rollback_guards(items: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Leave out the placeholder claims of NATGateways and their leases, which the controller deletes.

    Their pool's count of allocated ids is left out too, because it falls.
    """
    guards = {
        item["metadata"]["name"]
        for item in items
        if item["kind"] == "AllocationClaim" and item["spec"]["attribute"] == "rollbackGuard"
    }

    def is_of_a_guard(item: dict[str, Any]) -> bool:
        if item["kind"] == "AllocationLease":
            return item["spec"]["claimRef"]["name"] in guards
        return item["kind"] == "AllocationClaim" and item["metadata"]["name"] in guards

    kept = deepcopy([item for item in items if not is_of_a_guard(item)])
    for item in kept:
        if guards and (item["kind"], item["metadata"]["name"]) == ("AllocationPool", "route-table-id"):
            del item["status"]["allocated"]
    return kept


def lost(old: Any, new: Any, path: str = "", *, exactly: bool = False) -> Iterator[str]:
    """Yield each value of `old` that `new` lacks or has changed. `new` may have more fields."""
    if path.endswith(".conditions") and isinstance(old, list) and isinstance(new, list):
        skipped = () if exactly else _REWRITTEN
        old = {each["type"]: {k: v for k, v in each.items() if k not in skipped} for each in old}
        new = {each["type"]: each for each in new}
    if isinstance(old, dict) and isinstance(new, dict):
        for key, value in old.items():
            yield from lost(value, new.get(key), f"{path}.{key}", exactly=exactly)
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for index, pair in enumerate(zip(old, new, strict=True)):
            yield from lost(*pair, f"{path}[{index}]", exactly=exactly)
    elif old != new:
        yield f"{path}: was {old!r}, is {new!r}"
