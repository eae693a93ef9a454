"""Enumerations to which a later release may add values.

During an upgrade or after a rollback, stored objects can have such values. A reader that skipped the object
would keep its previous version, with routes and permissions that were removed since. So the value is read as
it is, and the code that uses the field must fail closed for one that it does not know. Manifests and
admission still refuse it in a new or changed spec.
"""

from __future__ import annotations

from typing import Final

from pydantic import ValidationError, ValidationInfo, ValidatorFunctionWrapHandler, WrapValidator
from pydantic.alias_generators import to_camel


class UnknownValues(set[str]):
    """As the context of a validation, it allows unknown values, and collects each as `field 'value'`."""


def _keep_unknown(value: object, validate: ValidatorFunctionWrapHandler, info: ValidationInfo) -> object:
    """Validate the value of an enumeration. If the validation's context is an `UnknownValues`, accept an
    unknown string too, and record it there. A later release may have stored such a value.
    """
    try:
        return validate(value)
    except ValidationError:
        if not isinstance(info.context, UnknownValues) or not isinstance(value, str):
            raise
    info.context.add(f"{to_camel(info.field_name or '')} {value!r}")
    return value


EXTENSIBLE: Final = WrapValidator(_keep_unknown)
"""Put it into the `Annotated` of each enumeration that nodes read."""

UNKNOWN_TYPE: Final = "UnknownType"
"""The reason of a route whose type the controller does not know. The status lists it as a blackhole."""


def unknown_value_message(field: str, value: str) -> str:
    return f"its {field} {value!r} is unknown to this release: upgrade juneau"
