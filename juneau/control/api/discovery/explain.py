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
    kind_name, *fields = path.split(".")
    kind = find_kind(kind_name)
    if not issubclass(kind, CustomResource):
        raise ValueError(f"{kind.__name__} is a kind of Kubernetes (try: kubectl explain {path})")

    # The CRD describes neither the metadata nor the settings of each virtual service, so add both.
    kind_schema = schema(kind)
    kind_schema["properties"]["metadata"]["description"] = _METADATA
    spec_schema = _properties(kind_schema)["spec"]
    services_schema = _properties(spec_schema).get("virtualServices")
    if services_schema:
        requested_service = fields[2] if len(fields) > 2 else None  # NAME in spec.virtualServices.NAME
        services_schema["properties"] = {
            service.name: _service_settings_schema(service, requested_service) for service in services
        }

    # Descend along the path to the requested field.
    field_schema = kind_schema
    for depth, field in enumerate(fields):
        children = _properties(field_schema)
        if field not in children:
            raise ValueError(_unknown_field_message(kind, fields[:depth], field, list(children)))
        field_schema = children[field]
    return "\n".join(_output_lines(kind, fields, field_schema))


def _service_settings_schema(service: InstalledService, requested_service: str | None) -> dict[str, Any]:
    """Return the JSON schema of a virtual service's settings. Unless the user asks about this service, the
    schema has only a description, and no fields.
    """
    summary: dict[str, Any] = {"type": "object", "description": f"Settings of the service {service.name}."}
    if service.name != requested_service:
        return summary
    try:
        return settings_schema(service.settings or ServiceSettings) | summary
    except (PydanticUserError, RecursionError) as error:
        raise ValueError(f"the settings of {service.name} cannot be described: {error}") from None


def _unknown_field_message(
    kind: type[CustomResource], parents: list[str], field: str, known: list[str]
) -> str:
    parent = ".".join((kind.__name__, *parents))
    return f"{parent} has no field {field} (known: {', '.join(known) or 'none'})"


def _output_lines(
    kind: type[CustomResource], fields: list[str], field_schema: dict[str, Any]
) -> Iterator[str]:
    """Yield the lines that describe a kind, or its field at the path `fields`, as `kubectl explain` does."""
    yield f"GROUP:      {GROUP}"
    yield f"KIND:       {kind.__name__}"
    yield f"VERSION:    {API_VERSION.removeprefix(f'{GROUP}/')}"
    if fields:
        yield f"\nFIELD: {fields[-1]} {_type_label(field_schema)}"
    yield "\nDESCRIPTION:"
    yield from _description_lines(field_schema)
    children = _properties(field_schema)
    if children:
        yield "\nFIELDS:"
        required = _item_schema(field_schema).get("required", ())
        for name, child in children.items():
            yield f"  {name}  {_type_label(child)}{' -required-' if name in required else ''}"
            yield from _description_lines(child)
            yield ""


def _description_lines(field_schema: dict[str, Any]) -> Iterator[str]:
    """Yield the indented lines that describe a field: its values, description, limits and default."""
    if "enum" in field_schema:
        yield f"    One of: {', '.join(map(str, field_schema['enum']))}."
    text = field_schema.get("description", "")
    limits = [
        f"{word} {field_schema[key]}"
        for key, word in (("minimum", "at least"), ("maximum", "at most"))
        if key in field_schema
    ]
    if limits:
        text = f"{text} {' and '.join(limits).capitalize()}."
    if field_schema.get("default") is not None:
        text = f"{text} Default: {json.dumps(field_schema['default'])}.".lstrip()
    yield from textwrap.wrap(text, _WIDTH, initial_indent="    ", subsequent_indent="    ")


def _type_label(field_schema: dict[str, Any]) -> str:
    """Return a field's type as `kubectl explain` shows it, such as `<[]Object>` or `<integer or string>`."""
    type_names = []
    for alternative in _alternatives(_item_schema(field_schema)):
        json_type = alternative["type"]
        name = "Object" if json_type == "object" else json_type
        if json_type != "null" and name not in type_names:
            type_names.append(name)
    list_marker = "[]" if "items" in field_schema else ""
    return f"<{list_marker}{' or '.join(type_names)}>"


def _alternatives(field_schema: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield each schema in `anyOf`, or else the schema itself. One without a type gets the type "value"."""
    for alternative in field_schema.get("anyOf", [field_schema]):
        yield {"type": "value"} | alternative


def _item_schema(field_schema: dict[str, Any]) -> dict[str, Any]:
    """Return the schema of a field or, if it is a list, of its items."""
    item_schema: dict[str, Any] = field_schema.get("items", field_schema)
    return item_schema


def _properties(field_schema: dict[str, Any]) -> dict[str, Any]:
    """Return the schemas of the fields of an object, or of a list's items, by their names."""
    properties: dict[str, Any] = _item_schema(field_schema).get("properties", {})
    return properties
