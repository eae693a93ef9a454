"""The tables of `juneau get`."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

from juneau.control.api.discovery.table_row_formatter import table_rows, values_at_path
from juneau.control.api.resources import (
    BY_KIND,
    AllocationClaim,
    EndpointSlice,
    Pod,
    Resource,
    Service,
    VpcEndpoint,
    VpcPeering,
    now,
)


def make(
    kind: type[Resource], name: str = "a", metadata: dict[str, Any] | None = None, **fields: Any
) -> Resource:
    return kind.model_validate({"metadata": {"name": name, **(metadata or {})}, **fields})


READY = {"type": "Ready", "status": "True", "reason": "Ready"}
ENDPOINT = make(
    VpcEndpoint,
    "nginx",
    spec={"vpc": "guest-vpc", "service": {"namespace": "default", "name": "web"}},
    status={"address": "10.80.255.2", "conditions": [READY]},
)


def test_a_vpc_endpoint_is_shown_as_in_the_document():
    assert table_rows(VpcEndpoint, [ENDPOINT]) == [
        ("NAME", "VPC", "ADDRESS", "READY"),
        ("nginx", "guest-vpc", "10.80.255.2", "True"),
    ]


def test_a_wide_table_has_more_columns():
    header, row = table_rows(VpcEndpoint, [ENDPOINT], wide=True)
    assert header == ("NAME", "VPC", "ADDRESS", "READY", "SERVICE", "REASON", "AGE")
    assert row[4:] == ("web", "Ready", "<none>")


@pytest.mark.parametrize(
    ("resource", "cells"),
    [
        (make(VpcPeering, spec={"vpcs": ["blue", "green"]}), ("a", "blue,green", "<none>")),
        (
            make(
                AllocationClaim,
                spec={
                    "poolRefs": [{"name": "vpc-id"}],
                    "resourceRef": {"apiVersion": "v1", "kind": "Vpc", "name": "b"},
                    "attribute": "status.vpcID",
                },
                status={"phase": "Allocated", "value": {"number": 2}, "conditions": [READY]},
            ),
            ("a", "Allocated", "2", "<none>", "True"),
        ),
        (
            make(Pod, status={"phase": "Running", "conditions": [READY]}),
            ("a", "True", "Running", "<none>"),
        ),
        (
            make(Service, spec={"clusterIP": "10.96.0.7", "ports": [{"port": 80}, {"port": 443}]}),
            ("a", "ClusterIP", "10.96.0.7", "80,443", "<none>"),
        ),
        (
            make(
                EndpointSlice,
                addressType="IPv4",
                endpoints=[{"addresses": ["10.80.0.4"]}, {"addresses": ["10.80.0.5"]}],
                ports=None,
            ),
            ("a", "IPv4", "<none>", "10.80.0.4,10.80.0.5", "<none>"),
        ),
    ],
    ids=lambda value: value.kind if isinstance(value, Resource) else "",
)
def test_cells(resource: Resource, cells: tuple[str, ...]):
    assert table_rows(type(resource), [resource])[1] == cells


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0, "0s"), (119, "119s"), (120, "2m"), (7199, "119m"), (7200, "2h"), (400_000, "4d")],
)
def test_ages(monkeypatch: pytest.MonkeyPatch, seconds: int, text: str):
    moment = now()
    monkeypatch.setattr("juneau.control.api.discovery.table_row_formatter.now", lambda: moment)
    pod = make(Pod, metadata={"creationTimestamp": moment - timedelta(seconds=seconds)})
    assert table_rows(Pod, [pod])[1][3] == text


def test_namespaces_are_shown_for_kinds_that_have_them():
    assert table_rows(Pod, [make(Pod, metadata={"namespace": "web"})], namespaces=True)[1][:2] == ("web", "a")
    assert table_rows(VpcEndpoint, [ENDPOINT], namespaces=True)[0][0] == "NAME"


@pytest.mark.parametrize("kind", BY_KIND.values(), ids=str)
def test_every_kind_has_a_header_without_objects(kind: type[Resource]):
    ((name, *rest),) = table_rows(kind, [], wide=True)
    assert (name, bool(rest)) == ("NAME", True)


@pytest.mark.parametrize(
    ("path", "found"),
    [
        (".a.b", [1]),
        (".a", [{"b": 1}]),
        (".list[*].x", [1, 2]),
        ('.list[?(@.type=="two")].x', [2]),
        ('.list[?(@.type=="three")].x', []),
        (".missing.b", []),
        (".missing[*].b", []),
    ],
)
def test_json_paths(path: str, found: list[object]):
    data = {"a": {"b": 1}, "list": [{"type": "one", "x": 1}, {"type": "two", "x": 2}]}
    assert values_at_path(data, path) == found
