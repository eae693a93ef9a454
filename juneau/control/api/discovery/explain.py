"""Describes a kind or one of its fields, as `kubectl explain` does."""

from __future__ import annotations

import json
import textwrap
from collections.abc import Iterator, Sequence
from typing import Any, Final

from pydantic import PydanticUserError

from juneau.control.api.discovery.crds import schema, settings_schema
from juneau.control.api.discovery.kind_names import find_kind
from juneau.control.api.resources import API_VERSION, GROUP, CustomResource
from juneau.model.addressing import InstalledService
from juneau.model.virtual_service_settings import ServiceSettings

_WIDTH: Final = 80
_METADATA: Final = "Name, labels and annotations, as in all objects of Kubernetes."


def explain(path: str, services: Sequence[InstalledService] = ()) -> str:
    """Return a description of one of juneau's kinds, such as `vpcendpoint`, or of a field, such as
    `vpcendpoint.spec.service`.

    The settings of `services` can be described too, as in `vpc.spec.virtualServices.dns`. Raise ValueError if
    there is no such kind or field, or if the kind belongs to Kubernetes, as Pod does.
    """
    name, *fields = path.split(".")
    kind = find_kind(name)
    if not issubclass(kind, CustomResource):
        raise ValueError(f"{kind.__name__} is a kind of Kubernetes (try: kubectl explain {path})")
    part = schema(kind)
    part["properties"]["metadata"]["description"] = _METADATA
    settings = _properties(_properties(part)["spec"]).get("virtualServices")
    if settings:
        wanted = fields[2:3]
        settings["properties"] = {
            service.name: _service_settings_schema(service, wanted) for service in services
        }
    for depth, field in enumerate(fields):
        known = _properties(part)
        if field not in known:
            raise ValueError(_unknown_field_message(kind, fields[:depth], field, list(known)))
        part = known[field]
    return "\n".join(_output_lines(kind, fields, part))


def _service_settings_schema(service: InstalledService, wanted: Sequence[str]) -> dict[str, Any]:
    """Return the JSON schema of a virtual service's settings. `wanted` has the name of the service that the
    user asks about, if any. The schema of any other service has only a description, and no fields.
    """
    found: dict[str, Any] = {"type": "object", "description": f"Settings of the service {service.name}."}
    if service.name not in wanted:
        return found
    try:
        return settings_schema(service.settings or ServiceSettings) | found
    except (PydanticUserError, RecursionError) as error:
        raise ValueError(f"the settings of {service.name} cannot be described: {error}") from None


def _unknown_field_message(
    kind: type[CustomResource], parents: list[str], field: str, known: list[str]
) -> str:
    parent = ".".join((kind.__name__, *parents))
    return f"{parent} has no field {field} (known: {', '.join(known) or 'none'})"


def _output_lines(kind: type[CustomResource], fields: list[str], part: dict[str, Any]) -> Iterator[str]:
    yield f"GROUP:      {GROUP}"
    yield f"KIND:       {kind.__name__}"
    yield f"VERSION:    {API_VERSION.removeprefix(f'{GROUP}/')}"
    if fields:
        yield f"\nFIELD: {fields[-1]} {_type_label(part)}"
    yield "\nDESCRIPTION:"
    yield from _description_lines(part)
    known = _properties(part)
    if known:
        yield "\nFIELDS:"
        required = _item_schema(part).get("required", ())
        for name, field in known.items():
            yield f"  {name}  {_type_label(field)}{' -required-' if name in required else ''}"
            yield from _description_lines(field)
            yield ""


def _description_lines(part: dict[str, Any]) -> Iterator[str]:
    if "enum" in part:
        yield f"    One of: {', '.join(map(str, part['enum']))}."
    text = part.get("description", "")
    limits = [
        f"{word} {part[key]}"
        for key, word in (("minimum", "at least"), ("maximum", "at most"))
        if key in part
    ]
    if limits:
        text = f"{text} {' and '.join(limits).capitalize()}."
    if part.get("default") is not None:
        text = f"{text} Default: {json.dumps(part['default'])}.".lstrip()
    yield from textwrap.wrap(text, _WIDTH, initial_indent="    ", subsequent_indent="    ")


def _type_label(part: dict[str, Any]) -> str:
    kinds = {each["type"]: None for each in _alternatives(_item_schema(part)) if each.get("type") != "null"}
    names = " or ".join("Object" if kind == "object" else kind for kind in kinds)
    return f"<{'[]' if 'items' in part else ''}{names}>"


def _alternatives(part: dict[str, Any]) -> Iterator[dict[str, Any]]:
    for each in part.get("anyOf", [part]):
        yield {"type": "value"} | each


def _item_schema(part: dict[str, Any]) -> dict[str, Any]:
    """Return the schema of a field or, if it is a list, of its items."""
    found: dict[str, Any] = part.get("items", part)
    return found


def _properties(part: dict[str, Any]) -> dict[str, Any]:
    found: dict[str, Any] = _item_schema(part).get("properties", {})
    return found
