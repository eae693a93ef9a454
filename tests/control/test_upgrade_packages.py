"""An upgrade stops if a service that runs would lose its addresses or its worker."""

import json

import pytest

from juneau.control import upgrade_packages
from juneau.control.api import resources as res
from juneau.control.api.resources.core import PACKAGE_CONDITION
from tests.control.admission_kit import INSTALLATION, existing
from tests.docs.doc_blocks import ROOT
from tests.manifests.manifest_text import service_package, subnet, vpc, worker_namespace

TEAM = worker_namespace("team")
SHOP = {"name": "shop"}
DECLARED = TEAM, service_package("shop", SHOP)
WOULD_STOP = "service shop runs in Subnet blue, but would be disabled, or have invalid settings"


def problems(*documents, pods=(), serves=("dns", "shop"), settings=None):
    objects = existing(
        vpc("blue", json.dumps({"virtualServices": settings or {}})), subnet("blue", "blue"), *documents
    )
    services = [
        {"name": name, "address": f"10.80.0.{last}", "mac": f"0a:58:0a:50:00:0{last}"}
        for last, name in enumerate(serves, 2)
    ]
    objects.put(
        res.Subnet.model_validate(
            objects.get(res.Subnet, "blue").to_json() | {"status": {"services": services}}
        )
    )
    for each in pods:
        objects.put(each)
    return upgrade_packages.find_problems(objects, INSTALLATION)


def daemon(node, reason="Running", *, is_ready=True):
    conditions = [
        {"type": "Ready", "status": str(is_ready)},
        {"type": f"{PACKAGE_CONDITION}shop", "status": str(reason == "Running"), "reason": reason},
    ]
    metadata = {"name": f"daemon-{node}", "namespace": "juneau-system"}
    return res.Pod(metadata=metadata, spec={"nodeName": node}, status={"conditions": conditions})


def worker(node, phase="Running", **metadata):
    usual = {"name": f"shop-{node}", "namespace": "team", "labels": {"app": "shop"}}
    return res.Pod(metadata=usual | metadata, spec={"nodeName": node}, status={"phase": phase})


def test_the_chart_prints_the_same_steps():
    assert (ROOT / "deploy/chart/package-steps.txt").read_text().rstrip("\n") == upgrade_packages.STEPS


def test_a_service_with_an_address_needs_a_declaration():
    assert problems() == ["service shop runs in Subnet blue, but no ServicePackage declares it"]
    assert problems(*DECLARED) == []
    assert problems(serves=["dns"], settings={"shop": {}}) == []


def test_its_declaration_must_enable_it_where_it_runs():
    disabled = TEAM, service_package("shop", SHOP | {"disabledByDefault": True})
    assert problems(*disabled) == [WOULD_STOP]
    assert problems(*disabled, settings={"shop": {"enabled": True}}) == []

    schema = json.dumps({"properties": {"size": {"type": "integer"}}, "additionalProperties": False})
    typed = TEAM, service_package("shop", SHOP | {"settingsSchema": schema})
    assert problems(*typed, settings={"shop": {"size": "large"}}) == [WOULD_STOP]
    assert problems(*typed, settings={"shop": {"size": 1, "unknown": 2}}) == []


def test_a_built_in_service_that_was_just_disabled_is_no_loss():
    assert problems(serves=["dns"], settings={"dns": {"enabled": False}}) == []


def test_a_package_that_no_webhook_has_checked_is_checked_now():
    [problem] = problems(worker_namespace("team", "privileged"), service_package("shop", SHOP))
    assert problem.startswith("ServicePackage shop: Namespace team does not enforce")
    twice = problems(*DECLARED, service_package("store", SHOP))
    assert [each.partition(":")[0] for each in twice] == ["ServicePackage shop", "ServicePackage store"]


@pytest.mark.parametrize(
    "of_two",
    [
        [],
        [worker("two", "Pending")],
        [worker("two", namespace="other")],
        [worker("two", labels={"app": "other"})],
        [worker("two", deletionTimestamp="2026-01-01T00:00:00Z")],
    ],
    ids=["none", "pending", "other namespace", "other app", "deleted"],
)
def test_each_node_that_serves_a_package_needs_its_pod(of_two):
    pods = [daemon("one"), worker("one"), daemon("two", "NotReady"), *of_two]
    assert problems(*DECLARED, pods=pods) == ["ServicePackage shop: no Pod of its DaemonSet runs on two"]


def test_a_node_without_a_worker_has_none_to_lose():
    pods = daemon("a", "NoWorker"), daemon("b", "NotInstalled"), daemon("down", is_ready=False)
    assert problems(*DECLARED, pods=pods) == []
