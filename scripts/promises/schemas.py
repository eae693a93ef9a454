"""The schemas of resources, charts and `rules.toml`, and the rule for when a schema got narrower.

Commands and metrics are described with the same keywords, so the same rule judges them.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import yaml
from juneau_credential_proxy import rules_file

from juneau.control.api.resources import ANNOTATIONS
from juneau.worker.load import own_services
from scripts.promises import ROOT, Entries

_CHART: Final = ROOT / "deploy/chart"
_TENANT_CHART: Final = ROOT / "deploy/tenant"
_CHOICES: Final = ("type", "enum")
"""Keywords whose lists may grow compatibly. If the keyword is absent, every value is allowed."""
_DEMANDS: Final = ("required", "rules")
"""Keywords whose lists may shrink compatibly."""
_OFFERS: Final = ("shortNames", "categories", "selectableFields", "subresources", "envvar", "labels")
"""Keywords whose lists may grow compatibly. If the keyword is absent, the list is empty."""
_PERMISSIONS: Final = ("nullable", "multiple", "x-kubernetes-preserve-unknown-fields")
"""Keywords that relax a schema, so adding one is compatible."""
_RESTRICTIONS: Final = ("pattern", "format", "const", "anyOf", "oneOf", "allOf", "not", "propertyNames")
"""Keywords that restrict a schema, so removing one is compatible."""
_TEXTS: Final = ("description", "title", "$schema", "definitions", "$defs")


def breaks(promised: Entries, today: Entries) -> Iterator[str]:
    for name, old in promised.items():
        if name not in today:
            yield f"{name}: removed"
            continue
        new = today[name]
        for key in sorted(old.keys() | new.keys()):
            if change := _narrowed(key, old.get(key), new.get(key)):
                yield f"{name}: {change}"


def _narrowed(key: str, old: Any, new: Any) -> str:
    """Return why the new value of a keyword may reject data that the old one accepted, or "" if it cannot."""
    if key in _DEMANDS:
        added = [each for each in new or () if each not in (old or ())]
        return f"{key} now has {', '.join(added)}" if added else ""
    if key in _OFFERS or (key in _CHOICES and old is not None and new is not None):
        lost = [each for each in old or () if each not in (new or ())]
        return f"{key} lost {', '.join(map(str, lost))}" if lost else ""
    if key in _PERMISSIONS:
        is_kept = new or not old
    elif key == "pattern" and isinstance(old, str) and isinstance(new, str):
        is_kept = new == old or new.startswith(f"{old}|")  # a further alternative only accepts more
    elif key.startswith(("max", "exclusiveMax")):
        is_kept = new is None or (old is not None and new >= old)
    elif key.startswith(("min", "exclusiveMin")):
        is_kept = new is None or (old is not None and new <= old)
    else:
        is_kept = new == old or (new is None and key in (*_CHOICES, *_RESTRICTIONS, "additionalProperties"))
    return "" if is_kept else f"{key} was {json.dumps(old)}, is {json.dumps(new)}"


def observe() -> tuple[dict[str, Entries], Entries]:
    """Return the schemas without their defaults, and the defaults."""
    sections = {
        "charts": _values("values", _CHART) | _values("tenant", _TENANT_CHART),
        "credential-proxy": _rules_file(),
        "resources": _resources(),
    }
    defaults = {
        name: {"default": entry.pop("default")}
        for entries in sections.values()
        for name, entry in entries.items()
        if "default" in entry
    }
    return sections, defaults


def _rules_file() -> Entries:
    found: Entries = {}
    for table in (rules_file.RulesFile, rules_file.RuleEntry, rules_file.HostEntry, rules_file.Limits):
        found |= fields(f"rules.toml {table.__name__}", table.model_json_schema(), {})
    return found


def _values(prefix: str, folder: Path) -> Entries:
    schema = json.loads((folder / "values.schema.json").read_text())
    found = dict(fields(prefix, schema, schema.get("definitions", {})))
    templates = "".join(path.read_text() for path in (folder / "templates").iterdir())
    values = _read(folder / "values.yaml")
    for name, entry in found.items():
        default = _at(values, name.split(".")[1:])
        if default is not None and not any(other.startswith(f"{name}.") for other in found):
            entry["default"] = default
            entry["used"] = f".{name.rpartition('.')[2]}" in templates
    return found


def _at(values: Any, path: list[str]) -> Any:
    for key in path:
        values = values.get(key) if isinstance(values, dict) else None
    return values


def _resources() -> Entries:
    """Return the CRD schemas, and what they do not cover: annotations and the built-in services' settings."""
    found: Entries = {
        f"annotation {key} of a {kind}": {} for kind in ANNOTATIONS for key in ANNOTATIONS[kind]
    }
    for service in own_services():
        if service.settings_class is not None:
            schema = service.settings_class.model_json_schema()
            found |= fields(f"virtualServices.{service.name}", schema, schema.get("$defs", {}))
    for path in sorted((_CHART / "definitions").glob("*.yaml")):
        spec = _read(path)["spec"]
        for version in (each for each in spec["versions"] if each["served"]):
            name = f"{spec['group']}/{version['name']} {spec['names']['kind']}"
            found |= fields(name, version["schema"]["openAPIV3Schema"], {})
            found[name] |= spec["names"] | {
                "scope": spec["scope"],
                "subresources": sorted(version.get("subresources", ())),
                "selectableFields": [each["jsonPath"] for each in version.get("selectableFields", ())],
            }
    return found


def _read(path: Path) -> Any:
    return yaml.load(path.read_text(), getattr(yaml, "CSafeLoader", yaml.SafeLoader))


def fields(name: str, schema: Entries, definitions: Entries) -> Iterator[tuple[str, Entries]]:
    """Yield a schema without its subschemas, then each subschema. `[]` is a list item, `.*` any key."""
    entry = {key: value for key, value in schema.items() if key not in _TEXTS}
    if reference := entry.pop("$ref", None):
        yield from fields(name, definitions[reference.rpartition("/")[2]] | entry, definitions)
        return
    parts = {f"{name}.{key}": part for key, part in entry.pop("properties", {}).items()}
    if "items" in entry:
        parts[f"{name}[]"] = entry.pop("items")
    if isinstance(entry.get("additionalProperties"), dict):
        parts[f"{name}.*"] = entry.pop("additionalProperties")
    if isinstance(entry.get("type"), str):
        entry["type"] = [entry["type"]]
    if rules := entry.pop("x-kubernetes-validations", None):
        entry["rules"] = [each["rule"] for each in rules]
    yield name, entry
    for part_name, part in parts.items():
        yield from fields(part_name, part, definitions)
