"""The JSON Schema with which a cluster checks a service's settings, without running the service's code.

The schema must accept whatever the class accepts, because the controller stops a service whose settings it
refuses. So it says nothing about a value that a validator gets first. The worker checks the rest.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any, Final

from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue
from pydantic_core import SchemaError, SchemaValidator, core_schema

from juneau.model.service_declaration import without_keywords
from juneau.model.virtual_service_settings import ServiceSettings

_EXACT_FORMATS: Final = ("ipv4",)
"""For other formats, such as `date-time`, pydantic accepts more than the standard does."""
_CHARACTER_CLASS: Final = re.compile(r"\\[bdsw]", re.IGNORECASE)
_OR_UNUSUAL_TEXT: Final = "|[^ -~]"
"""Dialects of patterns disagree only about other characters than printable ASCII."""
_GET_INPUT_FIRST: Final = ("function-before", "function-plain", "function-wrap")


def schema_of(model: type[ServiceSettings]) -> str:
    schema = model.model_json_schema(schema_generator=_Tolerant)
    return json.dumps(without_keywords(schema, _is_too_strict), indent=1, ensure_ascii=False)


def _is_too_strict(key: str, value: object) -> bool:
    if not isinstance(value, str):
        return False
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


def _without(schema: Mapping[str, Any], *keys: str) -> dict[str, Any]:
    return {key: value for key, value in schema.items() if key not in keys}


class _Tolerant(GenerateJsonSchema):
    def generate_inner(self, schema: Any) -> JsonSchemaValue:
        """Leave out what annotations say about the result of a validator."""
        if schema["type"] in _GET_INPUT_FIRST:
            schema = _without(schema, "metadata")
        elif schema["type"] == "function-after":
            schema = {**schema, "metadata": _without(schema.get("metadata", {}), "pydantic_js_updates")}
        return super().generate_inner(schema)

    def str_schema(self, schema: core_schema.StringSchema) -> JsonSchemaValue:
        found = super().str_schema(schema)
        if schema.get("strip_whitespace", self._config.str_strip_whitespace):
            return _without(found, "maxLength", "pattern")

        pattern = schema.get("pattern", "")
        if not isinstance(pattern, str) and pattern.flags != re.UNICODE:
            del found["pattern"]
        elif not isinstance(pattern, str) or _CHARACTER_CLASS.search(pattern):
            found["pattern"] += _OR_UNUSUAL_TEXT
        return found

    def float_schema(self, schema: core_schema.FloatSchema) -> JsonSchemaValue:
        return _without(super().float_schema(schema), "multipleOf")  # pydantic allows for rounding errors

    def bytes_schema(self, schema: core_schema.BytesSchema) -> JsonSchemaValue:
        return _without(super().bytes_schema(schema), "minLength")  # a character may have several bytes

    def set_schema(self, schema: Any) -> JsonSchemaValue:
        return _without(super().set_schema(schema), "uniqueItems", "maxItems")  # it takes repeated items

    frozenset_schema = set_schema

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
            return _without(found, "additionalProperties", "required")  # it lacks some names of fields
        return found

    def field_title_should_be_set(self, schema: Any) -> bool:
        return False
