"""Through the life of a third-party service, conditions, `audit` and `trace` tell its state."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Literal
from unittest.mock import AsyncMock

import pytest

from juneau.control.api import resources as res
from juneau.control.api.admission import Admission
from juneau.model.addressing import InstalledService
from juneau.model.virtual_service_settings import ServiceSettings, SettingsPart
from juneau.node.process.package_conditions import PackageConditions
from juneau.node.workers.worker_state import WorkerState
from juneau.worker_protocol.shard import Shard
from tests.cli.simulated_cluster import READY, core, network, ours, pod, world

ADDRESS = "10.80.0.4"


class Part(SettingsPart):
    size: int = 0


class First(ServiceSettings):
    word: str = "hello"
    part: Part = Part()


class Stricter(First):
    word: Literal["hello", "welcome"] = "hello"


class Renamed(ServiceSettings):
    greeting: str = "hello"
    part: Part = Part()


class RenamedInside(First):
    part: SettingsPart = SettingsPart()


def install(cluster, *settings, offset=None):
    """Replace the version of the service `note`; without `settings`, remove it."""
    note = [InstalledService("note", offset, settings=each) for each in settings]
    cluster._installation = replace(
        cluster._installation, services=(cluster._installation.services[0], *note)
    )
    cluster.store._admit = Admission(cluster._installation)
    cluster.apply()


def configure(cluster, **note):
    cluster.apply(ours("Vpc", "blue", virtualServices={"note": note}))


def state(cluster):
    """Return the reason of the condition, and the service's address."""
    status = cluster.store.objects.get(res.Subnet, "blue").status
    assert status.is_true("Ready")
    found = status.condition("ServicesConfigured")
    return found and found.reason, next(
        (each.address for each in status.services if each.name == "note"), None
    )


def causes(cluster, command):
    return [each["cause"] for each in cluster.run(command).problems]


@pytest.fixture
def cluster():
    with world() as made:
        install(made, First)
        made.apply(
            *network("blue", "10.80.0.0/24"), ours("Subnet", "second", vpc="blue", cidr="10.80.1.0/24")
        )
        configure(made, word="hi", part={"size": 1})
        made.apply(pod("client", "blue"))
        assert (state(made), causes(made, "audit")) == ((None, ADDRESS), [])
        yield made


@pytest.mark.parametrize(
    ("version", "reason", "text"),
    [
        (
            [Stricter],
            "InvalidSettings",
            "does not run: spec.virtualServices.note.word of Vpc blue: input should",
        ),
        ([], "ServiceNotInstalled", "is not installed, but Vpc blue has spec.virtualServices.note"),
    ],
)
def test_a_service_that_stops_is_named_once_and_keeps_its_address(cluster, version, reason, text):
    install(cluster, *version)
    assert state(cluster) == (reason, None)
    [cause] = causes(cluster, "audit")
    assert cause.startswith(f"service note {text}")
    for target in (ADDRESS, "note.juneau.cluster.local"):
        traced = cluster.run(f"trace --from client --to {target}:80")
        assert traced.problems[0]["cause"].startswith("service note does not run in Subnet blue")
        assert cause in traced.facts["note"]
    cluster.apply(pod("later", "blue"))
    install(cluster, First)
    assert (state(cluster), causes(cluster, "audit")) == ((None, ADDRESS), [])


@pytest.mark.parametrize(("version", "field"), [(Renamed, "word"), (RenamedInside, "part.size")])
def test_a_setting_that_a_new_version_ignores_is_named_until_it_is_corrected(cluster, version, field):
    install(cluster, version)
    assert state(cluster) == ("UnknownSettings", ADDRESS)
    text = f"service note ignores a setting: spec.virtualServices.note.{field} of Vpc blue: unknown"
    assert causes(cluster, "audit") == [text]
    configure(cluster)
    assert (state(cluster), causes(cluster, "audit")) == ((None, ADDRESS), [])


def test_a_disabled_service_is_no_problem_but_explains_a_trace(cluster):
    configure(cluster, enabled=False)
    assert (state(cluster), causes(cluster, "audit")) == ((None, None), [])
    assert "it is disabled" in causes(cluster, f"trace --from client --to {ADDRESS}:80")[0]
    install(cluster)
    assert causes(cluster, "audit") == []


def test_a_version_with_another_offset_says_that_the_address_has_changed(cluster):
    install(cluster, First, offset=100)
    configure(cluster, word="another")
    changed = cluster.store.objects.get(res.Subnet, "blue").status.condition("AddressKept")
    assert changed.message.startswith(f"service note has moved from {ADDRESS} to 10.80.0.100: restart")


def own_pod(cluster, name, node, *conditions, app="juneau-node", is_ready=True, **metadata):
    status = READY | {"conditions": [*READY["conditions"] * is_ready, *conditions]}
    made, items = (
        pod(f"juneau-system/{name}", node=node, labels={"app": app}, status=status, **metadata),
        cluster.items,
    )
    cluster.items = lambda *arguments: [*items(*arguments), *[made] * (arguments[0] != "events")]


def test_audit_shows_versions_and_the_nodes_where_a_package_fails(cluster):
    def package(status, message):
        return {"type": "package.juneau.loutres.me/note", "status": status, "message": message}

    own_pod(cluster, "one", "one", package("True", "version 2 runs"))
    own_pod(cluster, "two", "two", package("False", "version 1 has failed: no password"))
    report = cluster.run("audit")
    assert report.facts["package"] == ["note: version 2 runs on one"]
    assert causes(cluster, "audit") == ["package note on node two: version 1 has failed: no password"]


def declare(cluster):
    cluster.apply(
        team("restricted"), ours("ServicePackage", "shop", namespace="team", services=[{"name": "shop"}])
    )


def team(level):
    return core("Namespace", "team", labels={"pod-security.kubernetes.io/enforce": level})


def report_worker(cluster, node, **state):
    server = AsyncMock()
    worker = WorkerState("shop", frozenset(["shop"]), {}, Shard(), 0, True, "", (), {}, version="2", **state)
    asyncio.run(PackageConditions(server, f"juneau-system/{node}", cluster.store.objects).update([worker]))
    own_pod(cluster, node, node, *server.request.call_args.args[2]["status"]["conditions"])


def test_audit_shows_one_version_for_the_pods_of_all_nodes(cluster):
    declare(cluster)
    for node in ("one", "two"):
        report_worker(cluster, node, pod=f"team/shop-{node}")
    report = cluster.run("audit")
    assert (report.facts["package"], report.problems) == (["shop: version 2 runs on one, two"], [])


def test_audit_says_where_the_missing_worker_of_a_declared_package_should_be(cluster):
    declare(cluster)
    report_worker(cluster, "two", is_attached=False)
    [problem] = cluster.run("audit").problems
    assert problem["cause"] == "package shop on node two: no Pod of its DaemonSet is attached"
    assert "kubectl get pods -n team -l app=shop -o wide" in str(problem)


def test_audit_names_a_package_whose_namespace_is_no_longer_restricted(cluster):
    declare(cluster)
    cluster.apply(team("privileged"))
    assert causes(cluster, "audit") == [
        "ServicePackage shop: Namespace team does not enforce the Pod Security level restricted"
    ]


def test_audit_shows_why_a_service_is_not_ready(cluster):
    server = AsyncMock()
    reasons = {("note", "blue"): "no database"}
    worker = WorkerState("note", frozenset(["note"]), {}, Shard(), 0, True, "", (), {}, reasons, version="2")
    asyncio.run(PackageConditions(server, "juneau-system/one", cluster.store.objects).update([worker]))
    own_pod(cluster, "one", "one", *server.request.call_args.args[2]["status"]["conditions"])
    assert causes(cluster, "audit") == [
        "package note on node one: version 2 runs, but service note is not ready in Subnet blue: no database"
    ]


def test_audit_names_a_rollout_that_has_stopped(cluster):
    own_pod(cluster, "young", "one", is_ready=False, creationTimestamp=res.now().isoformat())
    own_pod(cluster, "stuck", "two", is_ready=False, creationTimestamp="2020-01-01T00:00:00Z")
    assert causes(cluster, "audit") == [
        "the new daemon on node two is not ready (not ready), so the old one goes on",
    ]
