"""The flag `--setting` of `juneau serve` and `juneau fuzz`."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from juneau.services import ServiceError, VirtualService


def vpc_settings(service: VirtualService, texts: Sequence[str]) -> dict[str, dict[str, object]]:
    """Return `spec.virtualServices` of a Vpc that enables the service. Raise ServiceError for a bad setting.

    Each of `texts` has the form FIELD=VALUE. The value is YAML, except for a field that takes text. For a
    service without a settings class, the result is empty.
    """
    model = service.settings_class
    if model is None:
        if texts:
            raise ServiceError(
                f"--setting: service {service.name} has no settings (it has no settings_class)"
            )
        return {}
    from juneau.model.virtual_service_settings import InvalidSettings, read

    def accepts(name: str, value: object) -> bool:
        try:
            read(model, {name: value})
        except InvalidSettings:
            return False
        return True

    types = {field.alias or name: field.annotation for name, field in model.model_fields.items()}
    given: dict[str, object] = {"enabled": True}
    for text in texts:
        name, equals, value = text.partition("=")
        if not equals:
            raise ServiceError(f"--setting {text}: not of the form FIELD=VALUE")
        if types.get(name) in (str, str | None):
            given[name] = value
            continue
        if not accepts(name, value):
            given[name] = _parse(name, value)
            continue
        given[name] = value  # as for a SecretStr, where YAML would cut off what looks like a comment
        with suppress(ServiceError):
            parsed = _parse(name, value)
            is_text = isinstance(parsed, str) or (parsed is None and value not in ("null", "~", ""))
            if not is_text and accepts(name, parsed):
                given[name] = parsed
    try:
        read(model, given)
    except InvalidSettings as error:
        raise ServiceError(f"--setting {error} (fields: {', '.join(types)})") from None
    return {service.name: given}


def _parse(name: str, text: str) -> object:
    import json

    import yaml

    with suppress(ValueError):
        return json.loads(text)  # PyYAML takes 1e3 for text
    try:
        return json.loads(json.dumps(yaml.safe_load(text), default=str))  # a date stays text, as in a Vpc
    except yaml.YAMLError:
        raise ServiceError(f"--setting {name}: {text!r} is not YAML (write a list as [a, b])") from None
