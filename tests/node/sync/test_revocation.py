"""A node disconnects the Pods whose namespace may no longer use their Subnet, and no others."""

import asyncio
import socket
from contextlib import asynccontextmanager

import pytest

from juneau.control.api import resources as res
from juneau.control.api.cluster_settings import Installation
from juneau.control.store.interface import Unavailable
from juneau.model.tenant_trust import Tenancy
from juneau.node.node import Node
from juneau.node.sync.reconciler import NodeReconciler
from tests.manifests.manifest_text import namespace, pod, subnet, vpc, with_ip
from tests.node.recording_plane import RecordingPlane
from tests.node.sync.lagging_node import LaggingStore
from tests.node.sync.reconciled_node import connect, world
from tests.timing.waiting import until

pytestmark = pytest.mark.slow


def team(name):
    return f"apiVersion: v1\nkind: Namespace\nmetadata: {{name: default, labels: {{team: {name}}}}}\n"


def only(*teams):
    return f"allowedNamespaces: {{matchExpressions: [{{key: team, operator: In, values: {list(teams)}}}]}}"


def blue(*teams):
    return vpc("blue", f"{{{only(*teams)}}}")


class Reads(LaggingStore):
    """Counts the reads of Namespaces, which fail while `is_down`."""

    count = 0
    is_down = False

    async def get(self, kind, *names):
        self.count += kind is res.Namespace
        if self.is_down:
            raise Unavailable("the API server is down")
        return await self._store.get(kind, *names)


@pytest.fixture
async def cluster(monkeypatch):
    """A running Pod of the team `old`, and no controller."""
    async with running_pod(
        monkeypatch, Installation(), team("old"), blue("old"), subnet("a", "blue")
    ) as made:
        yield made


@pytest.fixture
async def strict(monkeypatch):
    """A running Pod and a Service, whose namespace has its Vpc by its label, and no controller."""
    networks = vpc("blue"), subnet("a", "blue"), vpc("red"), subnet("r", "red")
    tenant = namespace("default", "a"), with_ip("web", owner="blue")
    async with running_pod(
        monkeypatch, Installation(tenancy=Tenancy(strict=True)), *networks, *tenant
    ) as made:
        yield made


@asynccontextmanager
async def running_pod(monkeypatch, installation, *manifests):
    monkeypatch.setattr(socket, "if_nametoindex", {"p": 7}.get)
    async with world(installation=installation) as (made, node, _):
        await made.apply(*manifests, pod("p"))
        await until(lambda: "a" in node.view.subnets)
        await connect(made, "p")
        await until(lambda: made.store.objects.all(res.NetworkEndpoint)[0].status.is_true("Ready"))
        await made.stop_controllers()
        yield made


@asynccontextmanager
async def daemon(cluster, nics=(), *, is_down=False):
    """Start another daemon on a kernel that has `nics` connected."""
    store = Reads(cluster.store)
    store.open_all()
    store.is_down = is_down
    node = Node(RecordingPlane())
    node.plane.nics = nics
    reconciler = NodeReconciler(store, node, "here", tenancy=cluster.installation.tenancy)
    running = asyncio.create_task(reconciler.run())
    try:
        await reconciler.wait_synced()
        yield node, store
    finally:
        running.cancel()
        await asyncio.wait([running])
        await node.close()


@pytest.mark.parametrize(
    ("revoke", "restore"),
    [
        (namespace("default", "Revoked"), team("old")),
        (team("other"), team("old")),
        (blue("other"), blue("old")),
        (subnet("a", "blue", more=", " + only("other")), subnet("a", "blue")),
    ],
    ids=["Revoked", "label", "Vpc", "Subnet"],
)
async def test_a_revoked_pod_is_disconnected_also_after_a_restart(cluster, revoke, restore):
    await cluster.apply(revoke)
    await until(lambda: not cluster.plane.nics)

    async with daemon(cluster) as (node, _):
        assert (node.plane.nics, node.identities.by_ifindex) == ((), {})
        assert [nic.ifindex for nic in node.cut_off.values()] == [7]  # its probes stay on the node
        await cluster.apply(restore)
        await until(lambda: node.plane.nics and cluster.plane.nics)
        assert (node.cut_off, node.identities.by_ifindex[7].name) == ({}, "p")


async def test_a_lagging_watch_disconnects_no_pod_that_was_always_allowed(cluster):
    async with daemon(cluster, cluster.plane.nics) as (node, store):
        store.gates[res.Vpc].clear()
        await cluster.apply(blue("old", "new"), team("new"))
        await until(lambda: store.count >= 2)  # the first decision is complete
        assert (node.plane.has_nic(7), node.cut_off) == (True, {})

        await cluster.apply(blue("old"))  # the node's outdated Vpc has become true
        await until(lambda: not node.plane.nics)


async def test_a_starting_daemon_disconnects_a_pod_only_once_the_store_confirms_it(cluster):
    connected = cluster.plane.nics
    await cluster.apply(team("other"))
    async with daemon(cluster, connected, is_down=True) as (node, store):
        await until(lambda: store.count >= 2)
        assert node.plane.has_nic(7)
        store.is_down = False
        await until(lambda: not node.plane.nics)


async def test_a_missing_subnet_disconnects_nothing_also_after_a_restart(strict):
    await strict.apply(namespace("default", "late"))
    async with daemon(strict) as (node, _):
        assert (node.plane.has_nic(7), node.cut_off) == (True, {})
        assert ("default", "web") in node.view.services

        await strict.apply(subnet("late", "red", "10.80.1.0/24"))  # this moves the namespace
        await until(lambda: not node.plane.nics and ("default", "web") not in node.view.services)


@pytest.mark.parametrize("decision", ["Revoked", "revoked", "r"])
async def test_a_daemon_that_has_missed_a_decision_applies_it_despite_a_later_slip(strict, decision):
    connected = strict.plane.nics
    await strict.apply(namespace("default", decision))
    await strict.apply(namespace("default", "typo"))
    async with daemon(strict, connected) as (node, _):
        await until(lambda: not node.plane.nics)
        assert ("default", "web") not in node.view.services


async def test_a_lagging_watch_reconnects_no_pod_that_was_never_allowed_again(strict):
    await strict.apply(namespace("default", "late"), subnet("late", "red", "10.80.1.0/24"))
    async with daemon(strict) as (node, store):
        # The node sees the Subnet go, but still has the label with which the namespace kept Vpc blue.
        store.gates[res.Namespace].clear()
        await strict.apply(namespace("default", "Revoked"))
        await strict.store.delete(res.Subnet, "late")
        late = await strict.store.get(res.Subnet, "late")
        await strict.store.update(late.with_metadata(finalizers=()))
        await until(lambda: store.count >= 2)  # the first decision is complete
        assert not node.plane.nics
