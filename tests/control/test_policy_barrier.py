"""A new Pod is connected only when the node enforces the NetworkPolicies that are older than it."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import pytest

from bench.scale import cluster_objects
from bench.scale.fake_kernel import fake_kernel, new_plane
from juneau.control.api import resources as res
from juneau.control.store.client import ApiStore
from juneau.control.store.cluster_connection import ClusterConnection
from juneau.control.store.interface import Unavailable
from juneau.model.netpol.semantics import Direction
from juneau.node.features.network_policies import Policies
from juneau.node.node import Node
from juneau.node.sync.reconciler import NodeReconciler
from juneau.packetplane.bpf import abi
from tests.control.cluster import Cluster, parse
from tests.control.faulty_proxy import FaultyProxy
from tests.manifests.cluster_policies import ALL_PODS, egress, resource
from tests.manifests.manifest_text import subnet, vpc
from tests.timing.waiting import until

KEY = res.Key("NetworkEndpoint", "new.eth0", "default")
DENY = """
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny}
spec: {podSelector: {}}
"""


class InterruptibleStore:
    """The store as the node sees it. `interrupt` disturbs the watch of one kind, until `restore`."""

    def __init__(self, store: Any, proxy: FaultyProxy | None, admin: Any) -> None:
        self._store, self._proxy = store, proxy
        self.list, self.update_status = store.list, admin.update_status
        self.current_version = store.current_version
        self.get = store.get
        self.calls: Counter[str] = Counter()
        self.answers = True
        self._kind, self._restored = None, asyncio.Event()
        self._watching: dict[type, asyncio.Timeout] = {}

    def interrupt(self, kind: Any, fault: Any) -> None:
        if self._proxy:
            self._proxy.disturb(fault, watches_of=kind.plural)
            return
        self._kind = kind
        if fault != "silent":
            self._watching[kind].reschedule(0)

    def restore(self) -> None:
        if self._proxy:
            self._proxy.disturb("")
        self._kind = None
        self._restored.set()

    async def versions(self, kind: Any, namespace: str) -> Any:
        if not self.answers:
            raise Unavailable("the API server is down")
        found = await self._store.versions(kind, namespace)
        self.calls["versions"] += 1
        return found

    async def watch(self, kind: Any, version: int, selector: Any) -> AsyncIterator[Any]:
        if kind is self._kind:
            raise Unavailable("no connection")
        try:
            async with asyncio.timeout(None) as self._watching[kind]:
                async for event in self._store.watch(kind, version, selector):
                    if kind is self._kind:
                        await self._restored.wait()
                    yield event
        except TimeoutError:
            return


class BarrierSetup:
    def __init__(self, cluster: Cluster, link: InterruptibleStore, node: Node) -> None:
        self.cluster, self.link, self.node = cluster, link, node
        self.follower = NodeReconciler(link, node, cluster_objects.node_name(0), only_used=True)
        self.isolated: list[int] = []
        """How many Pods were isolated when an interface was connected."""
        put_nic = node.plane.put_nic

        def connect(nic: Any) -> None:
            self.isolated.append(node.feature(Policies).rule_sets.count_isolated(Direction.INGRESS))
            put_nic(nic)

        node.plane.put_nic = connect

    async def start_pod(self) -> None:
        await self.cluster.apply(cluster_objects.pod("new", "blue", 0))
        interface = self.cluster.get(res.NetworkInterface, KEY.name)
        await self.cluster.store.create(cluster_objects.network_endpoint(interface))

    async def assert_held_back(self) -> None:
        """A later change is applied after the node has looked at the Pod."""
        await until(lambda: self.isolated or self.link.calls["versions"])
        await self.cluster.apply(vpc("later"))
        await until(lambda: "later" in self.node.view.vpcs)
        assert self.isolated == []
        assert "the NetworkPolicies of namespace default" in self.follower.policy_barrier.reason(KEY)
        assert not self.follower.progress()["idle"]

    async def connected(self) -> int:
        await until(lambda: self.isolated and self.follower.progress()["idle"])
        return self.isolated[0]


@pytest.fixture
async def running(cluster: Cluster, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Any:
    """On Kubernetes, the node reads with its own RBAC role, through a proxy."""
    monkeypatch.setattr("socket.if_nametoindex", lambda name: 7)
    await cluster.apply(cluster_objects.node(0), vpc("blue"), subnet("blue", "blue"))

    @asynccontextmanager
    async def run() -> AsyncIterator[BarrierSetup]:
        async with AsyncExitStack() as stack:
            store, proxy = cluster.store, None
            if isinstance(store, ApiStore):
                plane = request.getfixturevalue("installed").plane
                proxy = await stack.enter_async_context(FaultyProxy(plane))
                connection = ClusterConnection(plane.service_account("juneau-node", port=proxy.port))
                store = await stack.enter_async_context(ApiStore(connection, lean=True))
            node = Node(new_plane(stack.enter_context(fake_kernel())))
            stack.push_async_callback(node.close)
            scene = BarrierSetup(cluster, InterruptibleStore(store, proxy, cluster.store), node)
            task = asyncio.create_task(scene.follower.run())
            stack.push_async_callback(asyncio.wait, [task])
            stack.callback(task.cancel)
            await until(lambda: scene.follower.progress()["idle"])
            yield scene

    return run


@pytest.mark.parametrize("fault", ["killed", "silent"])
async def test_a_pod_waits_for_a_policy_that_the_watch_has_not_delivered(cluster, running, fault):
    async with running() as scene:
        scene.link.interrupt(res.NetworkPolicy, fault)
        await cluster.store.create(*parse(DENY))
        await scene.start_pod()
        await scene.assert_held_back()
        scene.link.restore()
        assert await scene.connected() == 1


async def test_a_pod_waits_for_a_cluster_network_policy(cluster, running):
    if isinstance(cluster.store, ApiStore):
        pytest.skip("this API server lacks the CRD: see tests/e2e/test_cluster_network_policy.py")
    async with running() as scene:
        scene.link.interrupt(res.ClusterNetworkPolicy, "silent")
        await cluster.store.create(resource(egress("Deny", ALL_PODS)))
        await scene.start_pod()
        await scene.assert_held_back()
        scene.link.restore()
        await scene.connected()
        assert scene.node.plane.maps.opened[abi.POLICY_NIC_MAP].get(abi.u32(7))


async def test_a_pod_waits_for_the_deletion_of_a_policy(cluster, running):
    """The policy may have allowed something."""
    await cluster.store.create(*parse(DENY))
    async with running() as scene:
        scene.link.interrupt(res.NetworkPolicy, "silent")
        await cluster.store.delete(res.NetworkPolicy, "deny", "default")
        await scene.start_pod()
        await scene.assert_held_back()
        scene.link.restore()
        assert await scene.connected() == 0


async def test_a_pod_waits_for_a_policy_in_the_nodes_queue(cluster, running):
    async with running() as scene:
        held, queue = [], scene.follower._queue
        add = queue.add
        queue.add = lambda key: held.append(key) if key.kind == "NetworkPolicy" else add(key)
        await cluster.store.create(*parse(DENY))
        await until(lambda: held)
        await scene.start_pod()
        await scene.assert_held_back()
        add(*held)
        assert await scene.connected() == 1


async def test_a_pod_with_policies_waits_for_the_watch_of_namespaces(cluster, running):
    await cluster.store.create(*parse(DENY))
    async with running() as scene:
        scene.link.interrupt(res.Namespace, "killed")
        await until(lambda: scene.follower.informer.age_s)
        await scene.start_pod()
        await scene.assert_held_back()
        scene.link.restore()
        await cluster.apply("{apiVersion: v1, kind: Namespace, metadata: {name: other}}")
        assert await scene.connected() == 1


async def test_a_pod_whose_policies_are_known_costs_one_request_per_kind_and_needs_no_watch(cluster, running):
    await cluster.store.create(*parse(DENY))
    async with running() as scene:
        scene.link.interrupt(res.NetworkPolicy, "killed")
        await scene.start_pod()
        assert await scene.connected() == 1
        assert scene.link.calls == {"versions": 2}


async def test_a_running_pod_needs_no_request_and_a_new_one_waits_for_the_answer(cluster, running):
    async with running() as scene:
        scene.link.answers = False
        await scene.start_pod()
        await until(lambda: "the API server is down" in scene.follower.policy_barrier.reason(KEY))
        assert scene.isolated == []
        scene.link.answers = True
        await scene.connected()
    async with running() as restarted:
        assert await restarted.connected() == 0
        assert not restarted.link.calls
