"""The CustomResourceDefinitions of juneau's kinds, generated from their models.

The API server accepts only structural schemas: every field has one type, and there is no `$ref`.
"""

from __future__ import annotations

import ast
import inspect
import sys
from collections.abc import Mapping
from functools import cache
from itertools import pairwise, takewhile
from typing import Any, Final

import yaml
from pydantic import BaseModel
from pydantic.json_schema import GenerateJsonSchema
from pydantic_core import core_schema

from juneau.control.api.resources import ALL, API_VERSION, GROUP, Column, CustomResource
from juneau.model.virtual_service_settings import ServiceSettings

CUSTOM_KINDS: Final = tuple(model for model in ALL if issubclass(model, CustomResource))
_HEADER: Final = "# Made by `juneau crds` from the models in juneau/control/api/resources.\n"


def crd_files() -> dict[str, str]:
    """Return the CRD of each kind as YAML, keyed by its file name, such as `vpcs.yaml`."""
    return {
        f"{kind.plural}.yaml": _HEADER + yaml.safe_dump(crd(kind), sort_keys=False, width=110)
        for kind in CUSTOM_KINDS
    }


def crd(kind: type[CustomResource]) -> dict[str, Any]:
    """Return the CustomResourceDefinition of `kind`."""
    structure = schema(kind)
    # Helm 4 and Flux take an object without a status for ready. Their wait would end too early, or fail
    # when the controller's first status says otherwise.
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
    fields = [name for name in ("vpc", "nodeName") if name in structure["properties"]["spec"]["properties"]]
    if fields:
        version["selectableFields"] = [{"jsonPath": f".spec.{name}"} for name in fields]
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
    found = model.model_json_schema(schema_generator=generator)
    structure: dict[str, Any] = _inline_references(found, found.pop("$defs", {}))
    return structure


def _without_empty_properties(part: Any) -> Any:
    """Leave out empty `properties`. The API server drops them, so Argo CD would report a difference."""
    if not isinstance(part, dict):
        return part
    return {
        key: _without_empty_properties(value)
        for key, value in part.items()
        if (key, value) != ("properties", {})
    }


def _printer_column(column: Column) -> dict[str, Any]:
    found = {"name": column.title, "type": column.type, "jsonPath": column.path}
    return found | {"priority": 1} if column.wide else found


class _Structural(GenerateJsonSchema):
    """A generator of schemas that the API server accepts. It describes each field with the docstring below
    it.
    """

    def model_schema(self, schema: core_schema.ModelSchema) -> dict[str, Any]:
        model = schema["cls"]
        found = super().model_schema(schema)
        for name, field in model.model_fields.items():
            part = found["properties"][field.alias or name]
            # CelRules have put these descriptions on the field and on its items.
            of_field = part.pop("description", "")
            of_items = part.get("items", {}).pop("description", "")
            part["description"] = " ".join(filter(None, (_field_docstring(model, name), of_field, of_items)))
        if "description" in found:
            found["description"] = _one_line(found["description"])
        return {key: value for key, value in found.items() if key not in ("title", "additionalProperties")}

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
        found = self.generate_inner(schema["schema"])
        default = schema.get("default")
        return found | {"default": default} if default else found


class _Described(_Structural):
    """A generator of schemas for people. The API server never sees them, so they may use any type."""

    literal_schema = GenerateJsonSchema.literal_schema
    default_schema = GenerateJsonSchema.default_schema


def _inline_references(part: Any, definitions: Mapping[str, Any]) -> Any:
    """Replace each `$ref` by what it refers to."""
    if isinstance(part, list):
        return [_inline_references(each, definitions) for each in part]
    if not isinstance(part, dict):
        return part
    reference = part.get("$ref")
    if reference:
        definition = definitions[reference.rpartition("/")[2]]
        part = part | {key: value for key, value in definition.items() if key not in part}
    return {key: _inline_references(value, definitions) for key, value in part.items() if key != "$ref"}


def _field_docstring(model: type[Any], field: str) -> str:
    """Return the docstring of a field of `model`, which may be inherited from a base class, or "" if it has
    none.
    """
    classes = takewhile(lambda each: each is not BaseModel, model.__mro__)
    texts = (_field_docstrings_in(each.__module__).get((each.__name__, field)) for each in classes)
    return next(filter(None, texts), "")


@cache
def _field_docstrings_in(module: str) -> dict[tuple[str, str], str]:
    """Return the docstring of each field in a module, by the name of its class and its own name."""
    try:
        source = ast.parse(inspect.getsource(sys.modules[module]))
    except OSError:  # a third-party package without its source
        return {}
    found = {}
    for part in ast.walk(source):
        if not isinstance(part, ast.ClassDef):
            continue
        for lines in pairwise(part.body):
            match lines:
                case ast.AnnAssign(target=ast.Name(id=field)), ast.Expr(value=ast.Constant(value=str(text))):
                    found[part.name, field] = _one_line(text)
    return found


def _one_line(text: str) -> str:
    return " ".join(text.split())
