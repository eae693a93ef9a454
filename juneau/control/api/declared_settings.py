"""Checks the settings of a service against the JSON Schema in its ServicePackage."""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import lru_cache
from itertools import islice
from typing import Any, Final

import jsonschema_rs
from pydantic import ValidationInfo, model_validator

from juneau.model.service_declaration import without_keywords
from juneau.model.virtual_service_settings import (
    SERVER_KEYWORD,
    InvalidSettings,
    Problem,
    Reading,
    ServiceSettings,
    unknown_field,
)

_MOST_PROBLEMS: Final = 64


@lru_cache(256)
def settings_class(schema: str, is_enabled: bool) -> type[ServiceSettings]:
    """Return a class that stands for the service's own, and has only the field `enabled`. `is_enabled` is
    the default of that field. Raises ValueError if `schema` is no JSON Schema.
    """
    exact = json.loads(schema) if schema else ServiceSettings.model_json_schema()
    lenient = without_keywords(exact, lambda key, value: key == "additionalProperties" and value is False)
    by_ignores_unknown = {False: _validator(exact), True: _validator(lenient)}

    class DeclaredSettings(ServiceSettings):
        @model_validator(mode="before")
        @classmethod
        def check(cls, given: Any, info: ValidationInfo) -> dict[str, Any]:
            assert isinstance(info.context, Reading)
            validator = by_ignores_unknown[info.context.ignores_unknown]
            problems = (each for error in validator.iter_errors(given) for each in _problems(error))
            found = list(islice(problems, _MOST_PROBLEMS))
            if not found and SERVER_KEYWORD in schema:
                found = list(islice(_note_servers(validator, given, info.context), _MOST_PROBLEMS))
            if found:
                raise InvalidSettings(found)
            return {"enabled": given.get("enabled", is_enabled)}

    return DeclaredSettings


def _validator(schema: Any) -> jsonschema_rs.Draft202012Validator:
    """Its patterns take linear time, whatever a tenant writes, and it fetches no `$ref`."""
    return jsonschema_rs.Draft202012Validator(
        schema, validate_formats=True, pattern_options=jsonschema_rs.RegexOptions(), offline=True
    )


def _problems(error: jsonschema_rs.ValidationError) -> Iterator[Problem]:
    path = list(map(str, error.instance_path))
    match error.kind:
        case jsonschema_rs.ValidationErrorKind.AdditionalProperties(unexpected=names):
            yield from (unknown_field(".".join([*path, name])) for name in names)
        case jsonschema_rs.ValidationErrorKind.AnyOf(context=[first, *_]):
            # In an optional field, the first alternative is the type, and the second is null.
            yield from (each for inner in first for each in _problems(inner))
        case _:
            yield Problem(".".join(path), f"{error.message:.300}")


def _note_servers(
    validator: jsonschema_rs.Draft202012Validator, given: Any, reading: Reading
) -> Iterator[Problem]:
    """Give `reading` each value that the schema marks as a server. Yield a problem for each that is none."""
    for entry in validator.evaluate(given).annotations():
        keywords = entry["annotations"]
        if not (isinstance(keywords, dict) and keywords.get(SERVER_KEYWORD)):
            continue

        pointer = entry["instanceLocation"].split("/")[1:]
        path = [step.replace("~1", "/").replace("~0", "~") for step in pointer]
        value = given
        for step in path:
            value = value[int(step) if isinstance(value, list) else step]
        try:
            if isinstance(value, str):  # otherwise a key is marked, which only the worker checks
                reading.add_server(".".join(path), value)
        except ValueError as error:
            yield Problem(".".join(path), str(error))
