"""`python -m scripts.reference`: write pages of docs/ from the models, the services and the docstrings."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, TypeAlias

from juneau.control.api.discovery.crds import schema, settings_schema
from juneau.control.api.graph.references import REFERENCES, Reference
from juneau.control.api.resources import ALL, API_VERSION, USER_KINDS, CustomResource, Resource
from juneau.node.observe.counter_help import SERVICE, explain
from juneau.node.observe.metrics import _SUMS
from juneau.services import ServiceSettings, VirtualService
from juneau.services.metrics import Family
from juneau.testing.services import ServiceNetwork
from juneau.worker.load import own_services
from scripts.api_reference import pages as api

DOCS: Final = Path(__file__).parents[1] / "docs/reference"
API: Final = DOCS.parent / "api"
_NOTICE: Final = "<!-- Do not edit: `python -m scripts.reference` writes this page. -->"
_IN_EVERY_STATUS: Final = ("conditions", "observedGeneration")
_ONE_CODE: Final = re.compile(r".*\.([A-Z]+|\dxx)")
"""A counter of one response code. The row of its family, such as `dns.*`, stands for it."""

Schema: TypeAlias = dict[str, Any]


def pages() -> dict[Path, str]:
    paragraphs = {DOCS / "resources.md": _resources(), DOCS / "service-settings.md": _services()}
    paragraphs |= {API / f"{module}.md": api.page(module) for module in api.MODULES}
    return {path: "\n\n".join((_NOTICE, *parts)) + "\n" for path, parts in paragraphs.items()}


def _resources() -> Iterator[str]:
    yield "# Reference of the resources"
    yield (
        f"This page lists the fields of the kinds of `{API_VERSION}` that you write. All of these kinds are"
        " cluster-scoped, and [the guide](../operate/networks.md) has examples."
        " Each `status` also has `conditions`:"
        " the condition `Ready` says whether the object works, and its message says why not."
        " `juneau explain KIND.FIELD` also describes the fields inside the lists of a `status`."
    )
    ours = [kind for kind in ALL if issubclass(kind, CustomResource)]
    for kind in ours:
        if kind in USER_KINDS:
            yield from _kind(kind)
    yield "## Kinds that controllers create"
    yield "Read them to find a cause; do not change them."
    made = {kind.__name__: _text(schema(kind)) for kind in ours if kind not in USER_KINDS}
    yield "\n".join(
        f"- **{name}:** {text.removesuffix(' Created by controllers.')}" for name, text in made.items()
    )
    yield "## Deletion"
    yield (
        "The table says what happens to the objects that refer to a deleted one. For example, a Subnet cannot"
        " be deleted while it has a Pod. If a Vpc names the deleted Subnet as its `natSourceSubnet`, that Vpc"
        " stays, and reports `ProviderSubnetMissing`."
    )
    targets = (kind for kind in ALL if any(row.target is kind for row in REFERENCES))
    head = ("deleting a", "is refused while it has a", "also deletes", "leaves in place")
    yield _table(head, map(_deletion, targets))


def _kind(kind: type[CustomResource]) -> Iterator[str]:
    described = schema(kind)
    parts = described["properties"]
    status = [
        (f"`status.{name}`", _type(field), _text(field))
        for name, field in parts["status"]["properties"].items()
        if name not in _IN_EVERY_STATUS
    ]
    yield f"## {kind.__name__}"
    yield _text(described)
    if rows := [*_fields(parts.get("spec", {}), "spec."), *status]:
        yield _table(("field", "values", "meaning"), rows)


def _fields(part: Schema, prefix: str) -> Iterator[tuple[str, str, str]]:
    for name, field in part.get("properties", {}).items():
        values = [_type(field)]
        if name in part.get("required", ()):
            values.append("required")
        elif field.get("default") not in (None, "", [], {}):
            default = field["default"]
            values.append(f"default `{default if isinstance(default, str) else json.dumps(default)}`")
        yield f"`{prefix}{name}`", ", ".join(values), _text(field)
        inner = field.get("items", field)
        if not _is_selector(inner):
            yield from _fields(inner, f"{prefix}{name}{'[]' if 'items' in field else ''}.")


def _is_selector(part: Schema) -> bool:
    return "matchLabels" in part.get("properties", {})


def _type(field: Schema) -> str:
    if "enum" in field:
        return " or ".join(f"`{value}`" for value in field["enum"])
    if "maximum" in field:
        return _range(field.get("minimum", 0), field["maximum"])
    if "maxItems" in field:
        return f"list ({_range(field.get('minItems', 0), field['maxItems'])})"
    return "selector" if _is_selector(field) else str(field["type"]).replace("array", "list")


def _range(least: int, most: int) -> str:
    return f"{most:,}" if least == most else f"{least:,}–{most:,}"


def _text(part: Schema) -> str:
    """Return the description on one line, with what Markdown would take for emphasis escaped."""
    pieces = " ".join(part.get("description", "").split()).split("`")
    return "`".join(
        each if place % 2 else re.sub(r"[*<]", r"\\\g<0>", each) for place, each in enumerate(pieces)
    )


def _deletion(target: type[Resource]) -> list[str]:
    def users(effect: str) -> Iterable[Reference]:
        return (row for row in REFERENCES if row.target is target and row.effect == effect)

    refusing, deleted = (
        ", ".join(dict.fromkeys(row.kind.__name__ for row in users(effect)))
        for effect in ("refuse", "delete")
    )
    staying = "; ".join(f"{row.kind.__name__}: {row.reported}" for row in users("report"))
    return [target.__name__, refusing, deleted, staying]


def _services() -> Iterator[str]:
    yield "# Settings and metrics of the built-in services"
    yield (
        "Write the settings of a service into `spec.virtualServices.NAME` of a Vpc or a Subnet. Changes apply"
        " at once. A Subnet inherits each setting that it does not set from its Vpc. A list in a Subnet"
        " replaces the Vpc's whole list. For example, this turns on NTP and shortens DNS caching:"
    )
    yield "```yaml\nspec:\n  virtualServices:\n    ntp: {enabled: true}\n    dns: {cacheSeconds: 60}\n```"
    yield (
        "In the tables, a name without a dot is a Prometheus metric, shown without its prefix `juneau_`. A"
        " name with a dot is a counter: `juneau drops --all` shows it, and Prometheus has it as a label, as"
        ' in `juneau_service_events_total{event="dns.denied"}`. [Monitoring](monitoring.md#metrics) says'
        " where to scrape them, and has the metrics that all services share. A *DNS grant* is the permission"
        " to connect to an address that [a DNS answer gives](../operate/egress.md#egress-by-domain-name)."
    )
    services = own_services()
    with ServiceNetwork(*services) as net:
        families = {name: list(collect()) for name, collect in net.metrics.collectors.items()}
    for service in services:
        yield from _service(service, families.get(service.name, []))


def _service(service: VirtualService, families: list[Family]) -> Iterator[str]:
    name = service.name
    yield f"## {name}"
    settings = settings_schema(service.settings_class or ServiceSettings)
    yield _table(("setting", "values", "meaning"), _fields(settings, ""))
    sums = [
        Family(metric, text, ("vpc", "subnet", "service"), {})
        for metric, (text, _) in _SUMS.items()
        if metric.startswith(f"{name}_")
    ]
    metrics = [(_metric(family), family.help) for family in sorted(families + sums, key=_metric)]
    own = (key for key in sorted(SERVICE) if key.startswith(f"{name}.") and not _ONE_CODE.fullmatch(key))
    counters = [(f"`{key}`", explain(key, SERVICE)) for key in own]
    yield _table(("metric or counter", "meaning"), metrics + counters)


def _metric(family: Family) -> str:
    return f"`{family.name}{{{','.join(family.labels)}}}`" if family.labels else f"`{family.name}`"


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    first, *others = (
        f"| {' | '.join(cell.replace('|', '&#124;') for cell in row)} |" for row in (head, *rows)
    )
    return "\n".join((first, "|---" * len(head) + "|", *others))


if __name__ == "__main__":
    for path, text in pages().items():
        path.write_text(text)
