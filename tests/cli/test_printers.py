"""How `juneau get` and `juneau describe` print objects."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from juneau.cli.object_commands import traffic_of
from juneau.cli.printers import Output, description, show, traffic
from juneau.control.api.resources import ObjectMeta, Pod, Vpc, VpcEndpoint
from juneau.control.apply import LAST_APPLIED

VPC = Vpc(metadata=ObjectMeta(name="blue", labels={"app.kubernetes.io/name": "x"}))
POD = Pod(metadata=ObjectMeta(name="web", namespace="red", annotations={LAST_APPLIED: "{}"}))


def test_several_kinds_are_several_tables_with_the_kind_before_each_name(capsys: pytest.CaptureFixture[str]):
    show([VPC, POD], Output.table, as_list=True, namespaces=True)
    first, second = capsys.readouterr().out.split("\n\n")
    assert [line.split()[0] for line in first.splitlines()] == ["NAME", "vpc/blue"]
    assert [line.split()[:2] for line in second.splitlines()] == [["NAMESPACE", "NAME"], ["red", "pod/web"]]


def test_a_list_stays_a_list_with_one_object(capsys: pytest.CaptureFixture[str]):
    show([VPC], Output.json, as_list=True, namespaces=False)
    assert [item["kind"] for item in json.loads(capsys.readouterr().out)["items"]] == ["Vpc"]
    show([VPC], Output.json, as_list=False, namespaces=False)
    assert json.loads(capsys.readouterr().out)["kind"] == "Vpc"


def test_the_traffic_of_an_endpoint_has_only_the_reasons_that_occurred():
    drops = {"refused": 0, "ended": 2, "no_source_port": 0, "too_many_flows": 0, "dropped": 0}
    numbers = dict.fromkeys(("connections", "source_ports", "packets", "bytes"), 1)
    found = numbers | {"reply_packets": 3, "reply_bytes": 4, "drops": drops, "backends": []}
    assert traffic(found).splitlines() == [
        "Traffic:",
        "  Connections: 1",
        "  Source ports in use: 1",
        "  Sent: 1 packets, 1 bytes",
        "  Received: 3 packets, 4 bytes",
        "  Not passed:",
        "    Connections whose backend was removed: 2",
        "  Ready backends: none",
    ]


def test_without_the_node_an_endpoint_is_described_all_the_same(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
):
    monkeypatch.setenv("JUNEAU_STATE_DIR", str(tmp_path))
    spec = {"vpc": "blue", "service": {"namespace": "default", "name": "web"}}
    endpoint = VpcEndpoint.model_validate({"metadata": {"name": "web"}, "spec": spec})
    [empty, line] = traffic_of(endpoint, "lab").split("\n")
    assert not empty
    assert line.startswith("Traffic: the node does not answer: request endpoint from ")
    assert traffic_of(VPC, "lab") == ""


def test_a_description_keeps_the_keys_of_labels_and_leaves_out_the_applied_manifest():
    assert "    app.kubernetes.io/name: x" in description(VPC).splitlines()
    lines = description(POD).splitlines()
    assert lines[2:5] == ["Metadata:", "  Name: web", "  Namespace: red"]
    assert LAST_APPLIED not in description(POD)
