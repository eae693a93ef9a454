"""The JSON Schema with which a cluster checks a service's settings, without running the service's code.

The schema must accept whatever the class accepts, because the controller stops a service whose settings it
refuses. So it says nothing about a value that a validator gets first. The worker checks the rest.
"""

from __future__ import annotations

import json
from typing import Any, Final

from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue
from pydantic_core import SchemaError, SchemaValidator, core_schema

from juneau.model.service_declaration import without_keywords
from juneau.model.virtual_service_settings import ServiceSettings

_EXACT_FORMATS: Final = ("ipv4",)
"""For other formats, such as `date-time`, pydantic accepts more than the standard does."""


def schema_of(model: type[ServiceSettings]) -> str:
    schema = model.model_json_schema(schema_generator=_Tolerant)
    return json.dumps(without_keywords(schema, _is_too_strict), indent=1, ensure_ascii=False)


def _is_too_strict(key: str, value: object) -> bool:
    if not isinstance(value, str):
        return key == "uniqueItems" and value is True  # a set takes repeated items
    if key == "pattern":
        return not _is_linear(value)
    return key == "format" and value not in _EXACT_FORMATS


def _is_linear(pattern: str) -> bool:
    """Return whether a pattern runs without backtracking, with which a tenant could block the webhook."""
    try:
        SchemaValidator(core_schema.str_schema(pattern=pattern))
    except SchemaError:
        return False
    return True


class _Tolerant(GenerateJsonSchema):
    def _unless_declared(self, schema: Any) -> JsonSchemaValue:
        """Accept any value, unless the validator has a `json_schema_input_type`."""
        declared = schema.get("json_schema_input_schema")
        return self.generate_inner(declared) if declared else {}

    function_before_schema = function_plain_schema = function_wrap_schema = _unless_declared

    def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> JsonSchemaValue:
        return {}

    def model_schema(self, schema: core_schema.ModelSchema) -> JsonSchemaValue:
        found = super().model_schema(schema)
        aliases = (field.validation_alias for field in schema["cls"].model_fields.values())
        if "properties" not in found or not all(isinstance(alias, str | None) for alias in aliases):
            found.pop("additionalProperties", None)  # the schema does not have all names of fields
        return found

    def field_title_should_be_set(self, schema: Any) -> bool:
        return False
