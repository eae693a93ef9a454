"""Warnings about allowlists: fields whose absence allows everything, such as a NATGateway's `allowedDomains`.

YAML reads a list whose last entry is commented out as null, and null counts as absent.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from typing import Any, Final, NamedTuple, TypeAlias

from pydantic import BaseModel

from juneau.control.api.manifest.exported_object_cleanup import LAST_APPLIED
from juneau.control.api.resources import ANNOTATION, Resource

_Path: TypeAlias = tuple[int | str, ...]
_ABSENT: Final = object()
_EACH: Final = "*"


class _Allowlist(NamedTuple):
    path: tuple[str, ...]
    effect: str
    can_be_empty: bool = False
    """Whether an empty list in this field allows nothing. In other fields, an empty list acts like null."""


def _spec_allowlist(path: str, effect: str, *, can_be_empty: bool = False) -> _Allowlist:
    return _Allowlist(("spec", *path.split(".")), effect, can_be_empty)


_OF_NETWORKS: Final = (
    _spec_allowlist("virtualServices.dns.allow", "every name resolves", can_be_empty=True),
    _spec_allowlist(
        "virtualServices.dns.upstreams", "queries go to the node's nameservers", can_be_empty=True
    ),
    _spec_allowlist("allowedNamespaces", "it excludes no namespace"),
)
_RULES: Final = {"ingress.*": "from", "egress.*": "to"}
_ALLOWLISTS: Final[Mapping[str, tuple[_Allowlist, ...]]] = {
    "Vpc": _OF_NETWORKS,
    "Subnet": _OF_NETWORKS,
    "NATGateway": (
        _spec_allowlist("allowedDomains", "Pods reach every public address", can_be_empty=True),
        _spec_allowlist("egressAddress", "servers see the address of each Pod's node"),
    ),
    "Service": (
        _spec_allowlist("loadBalancerSourceRanges", "it excludes no client"),
        _Allowlist(
            ("metadata", "annotations", f"{ANNOTATION}shared-service-allowed-consumer-vpcs"),
            "a shared Service is open to every Vpc with consume",
        ),
    ),
    "NetworkPolicy": tuple(
        _spec_allowlist(f"{rule}.{field}", f"the rule excludes no {what}")
        for rule, peers in _RULES.items()
        for field, what in (
            (peers, "peer"),
            ("ports", "port"),
            (f"{peers}.*.podSelector", "Pod by its labels"),
            (f"{peers}.*.namespaceSelector.matchLabels", "namespace by these labels"),
        )
    ),
    "ClusterNetworkPolicy": tuple(
        _spec_allowlist(f"{rule}.protocols", "the rule matches every port") for rule in _RULES
    ),
}


class Opened(NamedTuple):
    path: _Path
    how: str
    field: _Allowlist

    def __str__(self) -> str:
        hint = " (to allow nothing, write [])" if self.field.can_be_empty else ""
        return f"{'.'.join(map(str, self.path))} {self.how}, so {self.field.effect}{hint}"


def find_null_allowlists(kind: str, written: object) -> Iterator[Opened]:
    """Yield a warning for each allowlist that is null in `written`, the unvalidated JSON of a manifest of
    `kind`.

    For a field that repeats, such as `ports` in the ingress rules of a policy, only the first null is
    reported. A selector that has only nulls counts as null.
    """
    for field in _ALLOWLISTS.get(kind, ()):
        for path, value in _values_at(written, field.path):
            if value is None or (
                isinstance(value, dict) and None in value.values() and _allows_everything(field, value)
            ):
                yield Opened(path, "has no value", field)
                break


def find_received_null_allowlists(
    received: Mapping[str, Any], new: Resource, old: Resource | None
) -> list[Opened]:
    """Return the allowlists that allow everything because they are null, in an object that a webhook has
    received. `received` is its JSON, and `new` is the parsed object. An update that keeps the spec gives [].

    The API server prunes most nulls, but `kubectl apply` keeps them in its annotation.
    """
    if new.kind not in _ALLOWLISTS or (old and getattr(old, "spec", None) == getattr(new, "spec", None)):
        return []
    applied = new.metadata.annotations.get(LAST_APPLIED, "")
    if "null" in applied and not (old and old.metadata.annotations.get(LAST_APPLIED) == applied):
        with suppress(ValueError, RecursionError):
            received = json.loads(applied)
    elif "null" not in json.dumps(received.get("spec")):
        received = {"metadata": received.get("metadata")}  # spares the walk through thousands of peers
    return list(find_null_allowlists(new.kind, received))


def find_removed_allowlists(
    new: Resource, old: Resource | None, inherited: Resource | None = None
) -> Iterator[Opened]:
    """Yield the allowlists that an update removes, so that their field then allows everything.

    For a Subnet, `inherited` is its Vpc. The removal of a DNS list is not reported if the Vpc has that list
    too, because it then applies.
    """
    if old is None:
        return
    for field in _ALLOWLISTS.get(new.kind, ()):
        if field.path.count(_EACH) > 1:  # a peer may have changed its type instead
            continue
        was_open, was_set = _open_paths_and_restricted_count(old, field)
        now_open, now_set = _open_paths_and_restricted_count(new, field)
        is_inherited = field.can_be_empty and _open_paths_and_restricted_count(inherited, field)[1]
        # The places are counted, because rules have no names, and may have moved.
        if len(now_open) > len(was_open) and now_set < was_set and not is_inherited:
            yield Opened(min(now_open - was_open), "is removed", field)


def _open_paths_and_restricted_count(resource: Resource | None, field: _Allowlist) -> tuple[set[_Path], int]:
    """Return the JSON paths in `resource` at which the allowlist `field` allows everything, and the number of
    paths at which it restricts. A field may occur several times, as `ports` does in each rule of a policy.
    """
    values = dict(_values_at(resource, field.path))
    opened = {path for path, value in values.items() if _allows_everything(field, value)}
    return opened, len(values) - len(opened)


def _allows_everything(field: _Allowlist, value: object) -> bool:
    if isinstance(value, BaseModel | dict):
        return not any(dict(value).values())
    return value is _ABSENT or value is None or not (value or field.can_be_empty)


def _values_at(value: object, rest: tuple[str, ...], path: _Path = ()) -> Iterator[tuple[_Path, object]]:
    """Yield the JSON path and the value of each field that the steps in `rest` select in `value`. A step is a
    field's name, or "*" for each item of a list. `path` leads to `value`, and begins each yielded path. A
    missing field has the value `_ABSENT`.

    `value` may be JSON or a model, because converting a large model to JSON would be slow.
    """
    if not rest:
        yield path, value
    elif rest[0] == _EACH:
        for index, item in enumerate(value if isinstance(value, list | tuple) else ()):
            yield from _values_at(item, rest[1:], (*path, index))
    else:
        if isinstance(value, BaseModel):
            value = getattr(value, _python_names(type(value))[rest[0]])
        else:
            value = value.get(rest[0], _ABSENT) if isinstance(value, dict) else _ABSENT
        yield from _values_at(value, rest[1:], (*path, rest[0]))


@cache
def _python_names(model: type[BaseModel]) -> dict[str, str]:
    return {field.alias or name: name for name, field in model.model_fields.items()}
