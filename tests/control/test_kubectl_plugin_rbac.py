"""`kubectl juneau` on a real API server, for a tenant who has only the role `view` in its namespace."""

from __future__ import annotations

import asyncio
import json
import os
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from typer.testing import CliRunner

from juneau.cli.kubectl.cluster_client import Cluster, ClusterError, Forbidden
from juneau.cli.kubectl.commands import app
from juneau.cli.kubectl.describe_as_tenant import RestrictedCluster
from juneau.cli.kubectl.pod_checks import warning_events
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import BY_KIND, NetworkInterface, Pod, Resource
from juneau.control.store.cluster_connection import ClusterConnection
from juneau.node.process.event_writer import EventWriter
from tests.control.installed import Installed
from tests.control.kubernetes_cluster import KubernetesCluster
from tests.manifests.manifest_text import subnet, vpc
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.api, pytest.mark.asyncio(loop_scope="module")]

HOME, J = "viewers", "juneau.loutres.me/"
ROUTING = "service: {consume: true}"
CLOSED = "allowedNamespaces: {matchLabels: {team: other}}"
WEB = {"selector": {"app": "web"}, "ports": [{"port": 80}]}
STARTED = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}


def made(kind: str, name: str, notes: dict[str, str], labels: Any = None, **fields: Any) -> Resource:
    metadata = {"name": name, "labels": labels or {}, "annotations": {J + k: v for k, v in notes.items()}}
    place = {} if kind == "Namespace" else {"namespace": HOME}
    return BY_KIND[kind].model_validate({"metadata": metadata | place, **fields})


class User:
    def __init__(self, kubeconfig: Path) -> None:
        self._kubeconfig = kubeconfig

    def cluster(self) -> Cluster:
        found = Cluster([f"--kubeconfig={self._kubeconfig}"], HOME)
        found.program[0] = f"{os.environ['KUBEBUILDER_ASSETS']}/kubectl"
        return found

    async def run(self, command: str) -> str:
        options = {"obj": self.cluster(), "catch_exceptions": False}
        done = await asyncio.to_thread(CliRunner().invoke, app, command, **options)
        assert done.exit_code == ("\ncause " in done.output), done.output
        print(done.output)
        return " ".join(done.output.split())


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def tenant(installed: Installed) -> AsyncIterator[User]:
    async def kubectl(*arguments: str) -> None:
        await asyncio.to_thread(installed.plane.kubectl, f"--namespace={HOME}", *arguments)

    async def start(name: str, address: str = "") -> None:
        address = address or cluster.get(NetworkInterface, f"{name}.eth0", HOME).status.address
        status = json.dumps({"status": STARTED | {"podIP": address, "podIPs": [{"ip": address}]}})
        await kubectl("patch", "pod", name, "--subresource=status", "--type=merge", "-p", status)

    async with KubernetesCluster(installed) as cluster:
        await cluster.start()
        await cluster.apply(
            *(vpc(name, f"{{{ROUTING}}}") for name in ("red", "blue")),
            subnet("red", "red"),
            subnet("second", "red", "10.80.1.0/24", f", {CLOSED}"),
            subnet("blue", "blue"),
            made("Namespace", HOME, {}),
        )
        await cluster.apply(made("Pod", "old", {}), made("Pod", "stays", {"subnet": "blue"}))
        await cluster.apply(
            made("Namespace", HOME, {}, {J + "subnet": "red"}),
            made("Pod", "web", {"subnet": "red"}, {"app": "web"}),
            made("Service", "web", {"vpc": "red"}, spec=WEB),
            made("Service", "typo", {"vpc": "red"}, spec=WEB | {"selector": {"app": "wep"}}),
            made("Service", "foreign", {"vpc": "blue"}, spec={"clusterIP": "None"}),
            made("Service", "manual", {"vpc": "red"}, spec={"clusterIP": "None"}),
        )
        await asyncio.gather(start("web"), start("stays"), start("old", "10.244.0.9"))
        await cluster.apply(vpc("blue", f"{{{ROUTING}, {CLOSED}}}"), subnet("orphan", "none"))
        cluster.admits = False
        backends = {"addressType": "IPv4", "endpoints": [{"addresses": ["10.80.1.9"]}]}
        await cluster.apply(
            made("Pod", "refused", {"subnet": "blue"}),
            made("Pod", "waits", {"subnet": "orphan"}),
            made("Pod", "lost", {"subnet": "nowhere"}),
            made("EndpointSlice", "manual", {}, {"kubernetes.io/service-name": "manual"}, **backends),
        )
        await kubectl("create", "rolebinding", "view", "--clusterrole=view", "--user=tenant")
        login = installed.plane.kubeconfig("tenant")
        asks = ("auth", "can-i", "list", "networkinterfaces.juneau.loutres.me", f"--namespace={HOME}")
        await asyncio.to_thread(
            wait_until, lambda: not installed.plane.kubectl(*asks, check=False, kubeconfig=login).returncode
        )
        yield User(login)
        await kubectl("delete", "rolebinding", "view")
        await kubectl("label", "namespace", HOME, f"{J}subnet-")
        await cluster.stop()


@pytest.mark.parametrize(
    ("what", "expected"),
    [
        ("pod web", ("in Subnet red of Vpc red", "backend of Service", "no problem found in the objects")),
        ("pod old", ("in the cluster network, but its namespace names Subnet red",)),
        ("pod stays", ("may not use Vpc blue, so the Pod has no network", "spec.allowedNamespaces")),
        ("pod refused", ("has no address in Subnet blue", "may not use Vpc blue", "spec.allowedNamespaces")),
        ("pod waits", ("Subnet orphan is not ready", "ask an administrator about Subnet orphan")),
        ("pod lost", ("no address for Subnet nowhere", "no NetworkInterface", "not checked Subnet nowhere")),
        ("networkinterface stays.eth0", ("may not use Vpc blue, so the Pod has no network",)),
        ("service web", ("vpc red", "pod web, 10.80.0.", "no problem found in the objects")),
        ("service typo", ("app=wep of Service viewers/typo matches no Pod",)),
        ("service foreign", ("may not use Vpc blue", "spec.allowedNamespaces")),
        ("service manual", ("backend 10.80.1.9", "10.80.1.9 of its EndpointSlices is left out, because")),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
async def test_describe_helps_from_the_objects_of_the_namespace(
    tenant: User, what: str, expected: tuple[str, ...]
):
    shown = await tenant.run(f"describe {what}")
    assert [each for each in (*expected, "not checked", "Pods of juneau-system") if each not in shown] == []
    mistaken = ("does not exist", "not found", "no Vpc", "no Pod of juneau")
    assert [each for each in mistaken if each in shown] == []


async def test_a_tenant_sees_the_denials_that_a_node_writes(tenant: User, installed: Installed):
    cluster = tenant.cluster()
    pod = await asyncio.to_thread(RestrictedCluster(cluster).find, Pod, "web")
    messages = [f"ingress denied: {port}/tcp from 10.80.0.9" for port in (80, 81)]
    objects = Objects()
    objects.put(pod)
    login = await asyncio.to_thread(installed.plane.service_account, "juneau-node")
    async with ClusterConnection(login) as connection:
        writer = EventWriter(connection, objects, "n1")
        running = asyncio.create_task(writer.run())
        for count, message in enumerate(messages, 1):
            writer.add(pod.key, "IngressDenied", message)
            await asyncio.to_thread(wait_until, lambda n=count: len(warning_events(cluster, pod)) == n)
        running.cancel()
    shown = await tenant.run("describe pod web")
    assert re.findall(r"event [-0-9]{10}T[:0-9]{8}Z (ingress \S+ \S+ from \S+)", shown) == messages


async def test_a_missing_object_of_the_namespace_is_missing(tenant: User):
    with pytest.raises(ClusterError, match=r"Pod viewers/wep: not found .*did you mean web"):
        await tenant.run("describe pod wep")


@pytest.mark.parametrize(
    ("command", "right"),
    [
        ("describe pod default/web", "get pods in namespace default"),
        ("describe vpc red", "list .*vpcs.* in the whole cluster"),
        ("audit", "list .*subnets.* in the whole cluster"),
        ("trace --from web --to web:80", "list .*subnets.* in the whole cluster"),
        ("dns query web --pod web", "list .*subnets.* in the whole cluster"),
        ("drops", "list .*nodes.* in the whole cluster"),
        ("tasks", "list .*nodes.* in the whole cluster"),
        ("denials", "list .*nodes.* in the whole cluster"),
        ("sysdump", "list .*pods.* in namespace juneau-system"),
    ],
)
async def test_other_commands_name_the_missing_permission(tenant: User, command: str, right: str):
    with pytest.raises(Forbidden, match=f"^you lack the RBAC permission to {right} "):
        await tenant.run(command)


async def test_exec_is_named_as_a_permission(tenant: User):
    with pytest.raises(Forbidden, match=rf"lack the RBAC permission to \w+ pods/exec in namespace {HOME}"):
        await asyncio.to_thread(tenant.cluster().kubectl, "exec", f"--namespace={HOME}", "web", "--", "true")


async def test_an_administrator_sees_what_is_not_allowed(tenant: User, installed: Installed):
    admin = User(installed.plane.admin)
    shown = await admin.run("audit")
    for name in ("Pod viewers/stays", "Pod viewers/refused", "Service viewers/foreign"):
        assert "may not use Vpc blue" in shown.partition(f"cause {name}")[2].partition(" try ")[0]
    assert "Service viewers/manual: 10.80.1.9 of its EndpointSlices is left out" in shown
    for what in ("pod stays", "service foreign"):
        shown = await admin.run(f"describe {what}")
        assert "may not use Vpc blue" in shown
        assert "not checked" not in shown
