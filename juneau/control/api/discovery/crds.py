"""The CustomResourceDefinitions of juneau's kinds, generated from their models.

The API server accepts only structural schemas: every field has one type, and there is no `$ref`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import yaml
from pydantic import BaseModel
from pydantic.json_schema import GenerateJsonSchema
from pydantic_core import core_schema

from juneau.control.api.manifest.allowlists import nullable_paths
from juneau.control.api.manifest.go_project_fields import GO_PROJECT_FIELDS, GoProjectField
from juneau.control.api.resources import ALL, API_VERSION, GROUP, Column, CustomResource
from juneau.model.virtual_service_settings import ServiceSettings

CUSTOM_KINDS: Final = tuple(model for model in ALL if issubclass(model, CustomResource))
_HEADER: Final = "# Made by `juneau crds` from the models in juneau/control/api/resources.\n"
_NOTE: Final = "x-note"
"""The key that keeps a rule's note on a field while pydantic overwrites `description` with the docstring."""


def crd_files() -> dict[str, str]:
    """Return the CRD of each kind as YAML, keyed by its file name, such as `vpcs.yaml`."""
    return {
        f"{kind.plural}.yaml": _HEADER + yaml.safe_dump(crd(kind), sort_keys=False, width=110)
        for kind in CUSTOM_KINDS
    }


def crd(kind: type[CustomResource]) -> dict[str, Any]:
    """Return the CustomResourceDefinition of `kind`."""
    structure = schema(kind)
    for path in nullable_paths(kind.__name__):
        _keep_null(structure, path)
    for field in GO_PROJECT_FIELDS:
        if field.kind == kind.__name__:
            _declare_as_refused(structure, field)
    # Helm 4 and Flux take an object without a status for ready, so they would stop waiting too early, or fail
    # when the controller's first status says otherwise. So each kind that reports readiness gets a default
    # status, which shows that no controller has seen the object yet.
    if any(column.title == "Ready" for column in kind.columns):
        structure["properties"]["status"]["default"] = {"observedGeneration": 0}

    version = {
        "name": API_VERSION.removeprefix(f"{GROUP}/"),
        "served": True,
        "storage": True,
        "subresources": {"status": {}},
        "additionalPrinterColumns": [_printer_column(column) for column in kind.columns],
        "schema": {"openAPIV3Schema": _without_empty_properties(structure)},
    }
    # Let clients filter lists and watches by these fields, if the kind has them.
    selectable_fields = [
        name for name in ("vpc", "nodeName") if name in structure["properties"]["spec"]["properties"]
    ]
    if selectable_fields:
        version["selectableFields"] = [{"jsonPath": f".spec.{name}"} for name in selectable_fields]
    singular = kind.__name__.lower()
    names = {"kind": kind.__name__, "plural": kind.plural, "singular": singular, "categories": ["juneau"]}
    if kind.short_names:
        names["shortNames"] = list(kind.short_names)
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{kind.plural}.{GROUP}"},
        "spec": {
            "group": GROUP,
            "names": names,
            "scope": "Namespaced" if kind.namespaced else "Cluster",
            "versions": [version],
        },
    }


def _keep_null(node: dict[str, Any], path: tuple[str, ...]) -> None:
    """Let a null in the field at `path`, or in one of that field's own fields, reach the webhook."""
    for step in path:
        if step not in node.get("properties", {}):
            return  # the settings of services have no schema, so their nulls are kept anyway
        node = node["properties"][step]
    for field in (node, *node.get("properties", {}).values()):
        field["nullable"] = True


def _declare_as_refused(node: dict[str, Any], field: GoProjectField) -> None:
    """Add a field that no object may have, so that the API server's refusal says what to write instead.

    The API server removes an undeclared field before any webhook sees it. It then only calls the field
    unknown, or even stores the rest of the object, if the client does not ask for strict validation.
    """
    *parents, name = field.path.split(".")
    for parent in parents:
        node = node["properties"][parent]
        node = node.get("items", node)

    declared: dict[str, Any] = {
        "type": field.json_type,
        "description": f"This field of the Go project is {field.refusal}.",
        "x-kubernetes-validations": [{"rule": "false", "message": field.refusal}],
    }
    if field.json_type == "object":
        declared["x-kubernetes-preserve-unknown-fields"] = True
    node["properties"][name] = declared


def schema(kind: type[CustomResource]) -> dict[str, Any]:
    """Return the structural schema of `kind`."""
    structure = _inlined_schema(kind, _Structural)
    structure["properties"] |= {
        "apiVersion": {"type": "string", "description": f"Always {API_VERSION}."},
        "kind": {"type": "string", "description": f"Always {kind.__name__}."},
        "metadata": {"type": "object"},  # the API server adds the rest
    }
    return structure


def settings_schema(model: type[ServiceSettings]) -> dict[str, Any]:
    """Return a JSON schema of a virtual service's settings, for help texts. It need not be structural."""
    return _inlined_schema(model, _Described)


def _inlined_schema(model: type[BaseModel], generator: type[GenerateJsonSchema]) -> dict[str, Any]:
    """Return the JSON schema of a model, with each `$ref` replaced by its definition."""
    with_references = model.model_json_schema(schema_generator=generator)
    structure: dict[str, Any] = _inline_references(with_references, with_references.pop("$defs", {}))
    return structure


def _without_empty_properties(node: Any) -> Any:
    """Leave out empty `properties`. The API server drops them, so Argo CD would report a difference."""
    if not isinstance(node, dict):
        return node
    return {
        key: _without_empty_properties(value)
        for key, value in node.items()
        if (key, value) != ("properties", {})
    }


def _printer_column(column: Column) -> dict[str, Any]:
    """Return the entry of a CRD's `additionalPrinterColumns` for a column."""
    entry: dict[str, Any] = {"name": column.title, "type": column.type, "jsonPath": column.path}
    if column.wide:
        entry["priority"] = 1  # kubectl then shows the column only with `-o wide`
    return entry


class _Structural(GenerateJsonSchema):
    """A generator of schemas that the API server accepts. It describes each field with the docstring below
    it.
    """

    def model_schema(self, schema: core_schema.ModelSchema) -> dict[str, Any]:
        """Return the schema of a model, in which each field is described by its docstring."""
        model = schema["cls"]
        json_schema = super().model_schema(schema)
        for name, field in model.model_fields.items():
            field_schema = json_schema["properties"][field.alias or name]
            # A validation rule (CelRule) may have put a note on the field or on its items. Append these notes
            # to the field's docstring.
            field_note = field_schema.pop(_NOTE, "")
            items_note = field_schema.get("items", {}).pop("description", "")
            docstring = _field_docstring(model, name)
            field_schema["description"] = _one_line(f"{docstring} {field_note} {items_note}")
        if "description" in json_schema:
            json_schema["description"] = _one_line(json_schema["description"])
        # A CRD may not have `additionalProperties` beside `properties`. The title is just the class name.
        return {
            key: value for key, value in json_schema.items() if key not in ("title", "additionalProperties")
        }

    def model_field_schema(self, schema: core_schema.ModelField) -> dict[str, Any]:
        json_schema = super().model_field_schema(schema)
        return json_schema | {_NOTE: json_schema.get("description", "")}

    def field_title_should_be_set(self, schema: Any) -> bool:
        return False

    def nullable_schema(self, schema: core_schema.NullableSchema) -> dict[str, Any]:
        """Describe an optional field without null, because the API server drops a null there."""
        return self.generate_inner(schema["schema"])

    def literal_schema(self, schema: core_schema.LiteralSchema) -> dict[str, Any]:
        return {"type": "string", "enum": list(schema["expected"])}

    def default_schema(self, schema: core_schema.WithDefaultSchema) -> dict[str, Any]:
        """Describe a field that has a default. A default that is empty, 0 or false is left out, because `get
        -o yaml` would show it in every object.
        """
        json_schema = self.generate_inner(schema["schema"])
        default = schema.get("default")
        return json_schema | {"default": default} if default else json_schema


class _Described(_Structural):
    """A generator of schemas for people. The API server never sees them, so they may use any type."""

    literal_schema = GenerateJsonSchema.literal_schema
    default_schema = GenerateJsonSchema.default_schema


def _inline_references(node: Any, definitions: Mapping[str, Any]) -> Any:
    """Return a part of a JSON schema in which each `$ref` is replaced by its entry of `definitions`."""
    if isinstance(node, list):
        return [_inline_references(item, definitions) for item in node]
    if not isinstance(node, dict):
        return node
    reference = node.get("$ref")
    if reference:
        # A reference has the form `#/$defs/NAME`. Keys beside it take precedence over the definition's.
        definition = definitions[reference.rpartition("/")[2]]
        node = node | {key: value for key, value in definition.items() if key not in node}
    return {key: _inline_references(value, definitions) for key, value in node.items() if key != "$ref"}


def _field_docstring(model: type[BaseModel], name: str) -> str:
    """Return the docstring of a field, or "". A field that overrides another inherits its docstring."""
    fields = (getattr(cls, "model_fields", {}).get(name) for cls in model.__mro__)
    return next((field.description for field in fields if field and field.description), "")


def _one_line(text: str) -> str:
    return " ".join(text.split())
