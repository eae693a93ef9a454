"""Parses the JSON of stored objects. It imports no HTTP client, which `kubectl juneau` would not use."""

from __future__ import annotations

import logging
from typing import Any, Literal

from pydantic import ValidationError

from juneau.control.api.manifest.go_project_fields import find_remedy
from juneau.control.api.resources import BuiltinResource, R, Resource
from juneau.control.api.resources.unknown_values import UnknownValues
from juneau.control.store import nonblocking_decoding
from juneau.control.store.interface import StoreError

log = logging.getLogger(__name__)


def read(kind: type[R], found: dict[str, Any], *, lean: bool = False) -> R:
    """Parse a stored object, or raise StoreError.

    A newer version may have written it. So unknown fields of juneau's kinds are ignored, and with `lean`
    those of all kinds. Unknown values of enumerations are logged and kept: see `unknown_values`.
    """
    unknown = UnknownValues()
    try:
        parsed = kind.model_validate(found, extra=_extra(kind, lean=lean), context=unknown)
    except ValidationError as error:
        raise _unreadable(kind, found, error) from error
    _log_unknown(parsed, unknown)
    return parsed


async def read_in_time_slices(
    kind: type[R], found: dict[str, Any], *, lean: bool = False, is_stored: bool = False
) -> R:
    """As `read`, but without blocking the event loop, even if the object is large.

    Unknown values of enumerations are errors unless the object `is_stored`.
    """
    unknown = UnknownValues() if is_stored else None
    try:
        parsed = await nonblocking_decoding.validate(kind, found, _extra(kind, lean=lean), unknown)
    except ValidationError as error:
        raise _unreadable(kind, found, error) from error
    _log_unknown(parsed, unknown)
    return parsed


def _log_unknown(resource: Resource, unknown: UnknownValues | None) -> None:
    if unknown:
        log.warning(
            "read %s: this release does not know %.300s, so entries with that fail closed (upgrade juneau)",
            resource,
            ", ".join(sorted(unknown)),
        )


def _extra(kind: type[Resource], *, lean: bool) -> Literal["ignore"] | None:
    return None if issubclass(kind, BuiltinResource) and not lean else "ignore"


def _unreadable(kind: type[Resource], found: dict[str, Any], error: ValidationError) -> StoreError:
    metadata = found.get("metadata") or {}
    name = "/".join(filter(None, (metadata.get("namespace"), metadata.get("name"))))
    return StoreError(f"read {kind.__name__} {name}: {invalid_fields(error)}")


def invalid_fields(error: ValidationError) -> str:
    """Return a text that names each invalid field, with its cause."""
    texts = []
    for each in error.errors(include_url=False):
        text = f"{'.'.join(map(str, each['loc']))}: {each['msg'].removeprefix('Value error, ')}"
        remedy = find_remedy(error.title, each["loc"])  # the title is the name of the model
        texts.append(f"{text} ({remedy})" if remedy else text)
    return "; ".join(texts)
