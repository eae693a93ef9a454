"""The CRDs follow from the models, and keep to what the API server accepts."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from typer.testing import CliRunner

from juneau.cli.main import app
from juneau.control.api.discovery.crds import CUSTOM_KINDS, crd, crd_files, schema
from juneau.control.api.discovery.table_row_formatter import STEP
from juneau.control.api.resources import CustomResource, Subnet, Vpc, VpcEndpoint

DEPLOYED = Path(__file__).parents[2] / "deploy/chart/definitions"
UPDATE = "juneau crds --output-dir deploy/chart/definitions"

ALLOWED = {
    "type", "format", "description", "enum", "default", "pattern", "properties", "required", "items",
    "minLength", "maxLength", "minItems", "maxItems", "minimum", "maximum",
    "x-kubernetes-validations", "x-kubernetes-list-type", "x-kubernetes-list-map-keys",
    "maxProperties", "additionalProperties", "x-kubernetes-preserve-unknown-fields", "x-kubernetes-map-type",
}  # fmt: skip
"""Everything that our schemas need. The API server refuses many other keywords that pydantic writes."""
TYPES = {"string": str, "integer": int, "boolean": bool, "array": list, "object": dict}

each_kind = pytest.mark.parametrize("kind", CUSTOM_KINDS, ids=lambda kind: kind.__name__)


def parts(schema: dict[str, Any], path: str = "") -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each part of a schema with its path; `[]` stands for the items of a list."""
    yield path, schema
    for name, part in schema.get("properties", {}).items():
        yield from parts(part, f"{path}.{name}")
    if "items" in schema:
        yield from parts(schema["items"], f"{path}[]")
    if "additionalProperties" in schema:
        yield from parts(schema["additionalProperties"], f"{path}{{}}")


def rules(kind: type[CustomResource], path: str) -> list[str]:
    part = dict(parts(schema(kind)))[path]
    return [rule["rule"] for rule in part.get("x-kubernetes-validations", ())]


def test_the_deployed_crds_are_current():
    deployed = {path.name: path.read_text() for path in DEPLOYED.iterdir()}
    made = crd_files()
    assert set(deployed) <= set(made), f"delete these from {DEPLOYED}: {set(deployed) - set(made)}"
    assert deployed == made, f"the models have changed; run: {UPDATE}"


@each_kind
def test_a_schema_has_only_what_the_api_server_accepts(kind: type[CustomResource]):
    for path, part in parts(schema(kind)):
        assert set(part) <= ALLOWED, path
        assert part["type"] in TYPES, path
        known = {"properties", "additionalProperties", "x-kubernetes-preserve-unknown-fields"} & set(part)
        assert len(known) == (part["type"] == "object" and path != ".metadata"), path
        assert ("items" in part) == (part["type"] == "array"), path
        assert set(part.get("required", ())) <= set(part.get("properties", ())), path
        if part.get("x-kubernetes-list-type") == "map":
            assert set(part["x-kubernetes-list-map-keys"]) <= set(part["items"]["required"]), path


@each_kind
def test_every_field_has_a_description_and_a_bound(kind: type[CustomResource]):
    for path, part in parts(schema(kind)):
        if path in (".apiVersion", ".kind", ".metadata"):
            continue
        own_text = re.sub(r"Cannot be changed\.|The prefix is .*?\.", "", part.get("description", ""))
        assert path.endswith(("[]", "{}")) or own_text.strip().endswith("."), path
        if part["type"] == "string":
            assert {"maxLength", "enum", "format"} & set(part), path
        elif part["type"] == "array":
            assert "maxItems" in part, path
        elif part["type"] == "integer":
            assert "minimum" in part, path


@each_kind
def test_patterns_are_of_re2_and_defaults_satisfy_their_schema(kind: type[CustomResource]):
    for path, part in parts(schema(kind)):
        pattern, default = part.get("pattern", ""), part.get("default")
        assert not re.search(r"\(\?[=!<]|\\[1-9]", pattern), f"{path}: RE2 has no look-around: {pattern}"
        if default is not None:
            assert isinstance(default, TYPES[part["type"]]), path
            assert default in part.get("enum", [default]), path
            assert part["type"] != "string" or re.search(pattern, default), path


@each_kind
def test_a_rule_about_the_old_value_is_on_a_required_field(kind: type[CustomResource]):
    """Otherwise the API server does not run it when the field is removed or added."""
    structure = dict(parts(schema(kind)))
    for path in structure:
        if "self == oldSelf" in rules(kind, path):
            while path:
                parent, _, name = path.rpartition(".")
                assert name in structure[parent]["required"], f"{path} of {kind.__name__}"
                path = parent


IMMUTABLE = {
    "Subnet": [".spec.vpc", ".spec.cidr"],
    "RouteTable": [".spec.vpc"],
    "VpcEndpoint": [".spec.vpc"],
    "DNSZone": [".spec.vpc", ".spec.domain"],
    "DNSRecord": [".spec.zone", ".spec.name"],
    "NATGateway": [".spec.vpc"],
    "VpcPeering": [".spec.vpcs"],
    "TransitGatewayAttachment": [".spec.transitGateway", ".spec.vpc"],
    "TransitGatewayRouteTable": [".spec.transitGateway"],
    "ServiceNATAttachment": [".spec.nodeName", ".spec.vpc"],
}


@each_kind
def test_fields_that_cannot_be_changed_say_so(kind: type[CustomResource]):
    found = dict(parts(schema(kind)))
    assert [path for path in found if "self == oldSelf" in rules(kind, path)] == IMMUTABLE.get(
        kind.__name__, []
    )
    assert [
        path for path, part in found.items() if "Cannot be changed." in part.get("description", "")
    ] == IMMUTABLE.get(kind.__name__, [])


@pytest.mark.parametrize(
    ("kind", "path", "last"), [(Subnet, ".spec.cidr", 28), (Vpc, ".spec.endpointPool.cidrs[]", 32)]
)
def test_cidrs_are_of_ipv4_and_have_a_range_of_prefixes(kind: type[CustomResource], path: str, last: int):
    form, prefix, *_ = rules(kind, path)
    assert "cidr(self).ip().family() == 4" in form
    assert f"prefixLength() >= 16 && cidr(self).prefixLength() <= {last}" in prefix
    described = dict(parts(schema(kind)))[path.removesuffix("[]")]["description"]
    assert f"The prefix is /16 to /{last}." in described


def test_ranges_of_a_pool_do_not_overlap():
    (rule,) = rules(Vpc, ".spec.endpointPool.cidrs")
    assert "exists_one" in rule


@each_kind
def test_conditions_are_merged_by_type(kind: type[CustomResource]):
    conditions = dict(parts(schema(kind)))[".status.conditions"]
    assert conditions["x-kubernetes-list-type"] == "map"
    assert conditions["x-kubernetes-list-map-keys"] == ["type"]


@each_kind
def test_the_rest_of_a_crd(kind: type[CustomResource]):
    found = crd(kind)
    (version,) = found["spec"]["versions"]
    assert found["metadata"]["name"] == f"{kind.plural}.juneau.loutres.me"
    assert found["spec"]["scope"] == ("Namespaced" if kind.namespaced else "Cluster")
    assert found["spec"]["names"]["categories"] == ["juneau"]
    assert version["subresources"] == {"status": {}}
    selectable = [field["jsonPath"] for field in version.get("selectableFields", ())]
    fields = {field.alias for field in kind.model_fields["spec"].annotation.model_fields.values()}
    assert selectable == [f".spec.{name}" for name in ("vpc", "nodeName") if name in fields]


@each_kind
def test_columns_show_fields_that_exist(kind: type[CustomResource]):
    known = dict(parts(schema(kind)))
    for column in kind.columns:
        path = re.sub(r"\[\?.*?\]", "[]", column.path)
        assert path in known or path == ".metadata.creationTimestamp", column
        assert STEP.sub("", column.path) == "", f"juneau get cannot read {column.path}"


def test_the_columns_of_a_vpc_endpoint_are_those_of_the_document():
    (version,) = crd(VpcEndpoint)["spec"]["versions"]
    shown = [column for column in version["additionalPrinterColumns"] if "priority" not in column]
    assert shown == [
        {"name": "Vpc", "type": "string", "jsonPath": ".spec.vpc"},
        {"name": "Address", "type": "string", "jsonPath": ".status.address"},
        {"name": "Ready", "type": "string", "jsonPath": '.status.conditions[?(@.type=="Ready")].status'},
    ]


def test_the_command_prints_or_writes_all_crds(tmp_path: Path):
    printed = CliRunner().invoke(app, ["crds"])
    assert list(yaml.safe_load_all(printed.stdout)) == [crd(kind) for kind in CUSTOM_KINDS]
    CliRunner().invoke(app, ["crds", "--output-dir", str(tmp_path / "new/crds")])
    assert {path.name: path.read_text() for path in (tmp_path / "new/crds").iterdir()} == crd_files()


def test_the_command_says_where_it_cannot_write(tmp_path: Path):
    (tmp_path / "file").touch()
    result = CliRunner().invoke(app, ["crds", "--output-dir", str(tmp_path / "file")])
    assert (result.exit_code, result.stderr) == (1, f"error: crds: {tmp_path}/file: file exists\n")
