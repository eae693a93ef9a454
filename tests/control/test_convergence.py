"""After any changes, deletions, lost watches and restores, a node has the maps of one that has just started.

The node reaches the store through `Link`, which cuts its watches and serves it lists of an earlier state.
tests/e2e/test_etcd_restore.py restores a real etcd.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import aclosing, asynccontextmanager, suppress
from types import SimpleNamespace

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from bench.scale import cluster_objects
from bench.scale.fake_kernel import fake_kernel, new_plane
from juneau.base.backoff import Backoff
from juneau.cli.kubectl import node_comparison
from juneau.control.api import resources as res
from juneau.control.api.graph.object_index import Objects
from juneau.control.store import informer
from juneau.control.store.interface import Expired, Listing, StoreError, Unavailable, Versions
from juneau.node.node import Node
from juneau.node.sync.reconciler import NodeReconciler
from juneau.packetplane.bpf import abi
from tests.control.cluster import parse
from tests.control.tenant_chart import keys
from tests.manifests.manifest_text import endpoint, ours, service, subnet, vpc
from tests.timing.waiting import until

HERE = cluster_objects.node_name(0)
_BUMPED = 10**18
_FLUX = {"kustomize.toolkit.fluxcd.io/name": "tenants"}
"""So that objects can be deleted in any order."""
_PROVIDER = "{service: {provider: {natSourceSubnet: green}}}"
_POOL = "endpointPool: {cidrs: [10.90.0.0/24]}"
_ROUTED = "routedCIDRs: [10.81.0.0/16]"
_DEFAULT = vpc("default", f"{{service: {{provider: {{natSourceSubnet: default}}}}, {_POOL}, {_ROUTED}}}")


def _policy(spec):
    return f"apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: closed}}\nspec: {spec}"


def _routes(name, *routes):
    return ours("RouteTable", name, f"{{vpc: {name}, routes: [{', '.join(routes)}]}}")


def _web(port, owner):
    return service("web", f"{{clusterIP: 10.96.0.80, ports: [{{port: {port}}}]}}", owner)


def _entry(limit):
    web = "service: {namespace: default, name: web}"
    return ours("VpcEndpoint", "entry", f"{{vpc: default, {web}, ingress: true, maxPodAddresses: {limit}}}")


BASE = [
    *(vpc("blue", f"{{{_POOL}}}"), vpc("green", _PROVIDER)),
    *(subnet("blue", "blue"), subnet("green", "green", "10.81.0.0/24")),
    cluster_objects.pod("client", "blue", 0, "client"),
    cluster_objects.pod("near", "green", 0, "web"),
    cluster_objects.pod("far", "green", 1, "web"),
    *(_web(80, "green"), endpoint("web", "blue"), _entry(2), _policy("{podSelector: {}}")),
]
CHANGES = [
    *BASE,
    *(vpc("blue", f"{{service: {{consume: true}}, {_POOL}}}"), vpc("green", "{service: {internal: true}}")),
    subnet("more", "blue", "10.80.1.0/24"),
    cluster_objects.pod("other", "blue", 1, "client"),
    cluster_objects.pod("far", "green", 1, "relabelled"),
    *(_web(81, "green"), _web(80, "blue"), _entry(1)),
    _policy("{podSelector: {}, ingress: [{}]}"),
    _policy("{podSelector: {matchLabels: {app: web}}, ingress: [{from: [{podSelector: {}}]}]}"),
    _policy(
        "{podSelector: {}, policyTypes: [Egress], egress: [{to: [{podSelector: {matchLabels: {app: web}}}]}]}"
    ),
    ours("VpcPeering", "bridge", "{vpcs: [blue, green]}"),
    ours("NATGateway", "out", "{vpc: blue}"),
    _routes("blue", "{dst: 10.81.0.0/24, via: {type: vpcPeering, vpcPeering: bridge}}"),
    _routes("blue", "{dst: 0.0.0.0/0, via: {type: natGateway, natGateway: out}}"),
    _routes("green", "{dst: 10.80.0.0/24, via: {type: vpcPeering, vpcPeering: bridge}}"),
    subnet("green", "green", "10.81.0.0/24", ", clusterPorts: [80]"),
]
KEYS = [*dict.fromkeys(parse(each)[0].key for each in CHANGES), res.Key("EndpointSlice", "web", "default")]

_changes = st.one_of(
    st.tuples(st.just("write"), st.integers(0, len(CHANGES) - 1)),
    st.tuples(st.just("delete"), st.sampled_from(KEYS)),
    st.tuples(st.just("list_backends"), st.lists(st.sampled_from(("near", "far", "client")), unique=True)),
    st.tuples(st.sampled_from(("start_pods", "settle"))),
)
_faults = st.tuples(st.sampled_from(("cut", "reconnect", "snapshot", "restore", "resume")))
STEPS = st.lists(st.tuples(st.lists(_changes, min_size=1, max_size=4), _faults), min_size=2, max_size=5)


class Link:
    """The store as the node sees it."""

    def __init__(self, store):
        self._store, self.is_down = store, False
        self.restored: Objects | None = None
        """What it serves instead of the store's objects."""
        self._version, self._watches = _BUMPED, set()

    def switch(self, restored):
        self.restored, self._version = restored, self._version + 1
        self.end_watches()

    def end_watches(self):
        for each in self._watches:
            each.cancel()

    def _check(self):
        if self.is_down:
            raise Unavailable("no connection")

    async def list(self, kind, selector):
        self._check()
        if self.restored is None:
            return await self._store.list(kind, selector)
        return Listing([*filter(selector.matches, self.restored.all(kind))], self._version)

    async def versions(self, kind, namespace):
        if self.restored is None:
            return await self._store.versions(kind, namespace)
        found = self.restored.inside(kind, namespace)
        return Versions({each.name: int(each.metadata.resource_version) for each in found}, self._version)

    async def current_version(self, kind):
        self._check()
        return await self._store.current_version(kind) if self.restored is None else self._version

    async def update_status(self, resource):
        return await self._store.update_status(resource) if self.restored is None else resource

    async def watch(self, kind, version, selector):
        self._check()
        if version >= _BUMPED if self.restored is None else version != self._version:
            raise Expired("compacted")
        events = asyncio.Queue()

        async def forward():
            if self.restored is not None:
                await asyncio.Event().wait()
            async with aclosing(self._store.watch(kind, version, selector)) as watch:
                async for event in watch:
                    events.put_nowait(event)

        task = asyncio.create_task(forward())
        task.add_done_callback(lambda _: events.put_nowait(None))
        self._watches.add(task)
        try:
            while event := await events.get():
                yield event
            if not task.cancelled():
                task.result()
        finally:
            self._watches.discard(task)
            task.cancel()


class RunningNode:
    def __init__(self, link, maps):
        self.maps, self.node = maps, Node(new_plane(maps))
        self.reconciler = NodeReconciler(link, self.node, HERE, only_used=True)

    async def differences(self, objects):
        """Return what `kubectl juneau audit` finds."""
        rows = [row async for row in self.reconciler.applied()]
        cluster = SimpleNamespace(objects=objects, ask=lambda node, path: rows)
        return sorted(map(str, node_comparison._node_differences(cluster, set(), HERE)))

    async def watches_as(self, other):
        """A node goes on watching a Vpc that it has left until its next review."""
        await self.reconciler._watches.review()
        return [*self.reconciler.informer.selectors()] == [*other.reconciler.informer.selectors()]

    @property
    def is_idle(self):
        return self.reconciler.progress()["idle"] and self.node.is_idle

    def entries(self):
        """The configuration has a counter of changes."""
        maps = {name: each.held for name, each in self.maps.items() if name != abi.CONFIG_MAP.name}
        return {(name, key.hex(), value.hex()) for name, held in maps.items() for key, value in held.items()}


@asynccontextmanager
async def started(link):
    with fake_kernel() as maps:
        running = RunningNode(link, maps)
        task = asyncio.create_task(running.reconciler.run())
        try:
            await until(lambda: running.is_idle)
            yield running
        finally:
            task.cancel()
            await asyncio.wait([task])
            await running.node.close()


class Run:
    """Each step is a method. A change may be refused, for example while its Subnet is missing."""

    def __init__(self, cluster):
        self.cluster, self.link = cluster, Link(cluster.store)

    async def write(self, number):
        [resource] = parse(CHANGES[number])
        with suppress(StoreError):
            await self.cluster.write(resource.with_metadata(labels=resource.metadata.labels | _FLUX))

    async def delete(self, key):
        if key.kind == "Pod":  # there is no kubelet that would end it
            with suppress(StoreError):
                pod = await self.cluster.store.get(res.Pod, key.name, key.namespace)
                ended = pod.model_copy(update={"status": res.PodStatus(phase="Succeeded")})
                await self.cluster.store.update_status(ended)
        with suppress(StoreError):
            await self.cluster.store.delete(res.BY_KIND[key.kind], key.name, key.namespace)

    async def list_backends(self, pods):
        await self.settle()
        objects = self.cluster.objects
        interfaces = filter(
            None, (objects.get(res.NetworkInterface, f"{pod}.eth0", "default") for pod in pods)
        )
        backends = [cluster_objects.backend(each) for each in interfaces if each.status.address]
        web = objects.get(res.Service, "web", "default")
        labels = (web.metadata.labels if web else {}) | {res.SERVICE_NAME_LABEL: "web"}
        metadata = res.ObjectMeta(name="web", labels=labels)
        await self.cluster.write(
            res.EndpointSlice(
                metadata=metadata, address_type="IPv4", endpoints=backends, ports=[{"port": 80}]
            )
        )

    async def start_pods(self):
        await self.settle()
        for each in self.cluster.objects.all(res.NetworkInterface):
            if each.status.address and each.spec.node_name == HERE:
                with suppress(StoreError):
                    await self.cluster.store.create(cluster_objects.network_endpoint(each))

    async def settle(self):
        await self.cluster.settled()

    async def cut(self):
        self.link.is_down = True
        self.link.end_watches()

    async def reconnect(self):
        self.link.is_down = False

    async def snapshot(self):
        await self.settle()
        self.earlier = Objects()
        for each in (each for kind in res.ALL for each in self.cluster.objects.all(kind)):
            self.earlier.put(each)

    async def restore(self):
        await self.converged()
        self.link.switch(self.earlier)

    async def resume(self):
        await self.converged()
        self.link.switch(None)

    async def converged(self, running=None):
        running = running or self.running
        await self.reconnect()

        async def is_done():
            await self.settle()
            self.left = await running.differences(self.link.restored or self.cluster.objects)
            return not self.left and running.is_idle

        try:
            await until(is_done)
        except AssertionError as error:
            raise AssertionError(f"the node has not converged: {self.left}") from error

    async def play(self, steps, order):
        before = keys(self.cluster)
        try:
            async with started(self.link) as self.running:
                for number in range(len(BASE)):
                    await self.write(number)
                await self.list_backends(("near", "far"))
                await self.start_pods()
                await self.converged()
                await self.snapshot()
                for changes, fault in steps:
                    for name, *arguments in (*changes, fault):
                        await getattr(self, name)(*arguments)
                await self.converged()
                async with started(self.link) as fresh:
                    await self.converged(fresh)
                    await until(lambda: self.running.watches_as(fresh))
                    await self.converged()
                    assert self.running.entries() == fresh.entries()
        finally:
            for key in order:
                await self.delete(key)
            await self.settle()
        assert keys(self.cluster) == before


@pytest.fixture(autouse=True)
async def nodes(cluster, monkeypatch):
    monkeypatch.setattr(informer, "_RETRIES", Backoff(0.01, 0.1))
    monkeypatch.setattr("juneau.node.sync.reconciler._REPAIR_S", 3600)  # a resync would hide wrong entries
    monkeypatch.setattr("socket.if_nametoindex", lambda name: 10 + int(name[:7], 16))
    await cluster.apply(cluster_objects.node(0), cluster_objects.node(1), _DEFAULT)


@pytest.mark.slow
@pytest.mark.timeout(1500)
async def test_a_node_has_the_maps_of_one_that_has_just_started(cluster):
    loop = asyncio.get_running_loop()
    examples = 2 if os.environ.get("JUNEAU_API_SAMPLE") else max(settings().max_examples // 10, 10)

    # A node that does not converge takes minutes to fail, so a failure is not shrunk.
    @settings(max_examples=examples, phases=[Phase.generate], deadline=None)
    @given(STEPS, st.permutations(KEYS))
    def check(steps, order):
        asyncio.run_coroutine_threadsafe(Run(cluster).play(steps, order), loop).result()

    await asyncio.to_thread(check)


@pytest.mark.slow
async def test_audit_names_what_a_node_has_missed_or_not_applied(cluster):
    run = Run(cluster)
    async with started(run.link) as run.running:
        for number in range(len(BASE)):
            await run.write(number)
        await run.converged()
        await run.cut()
        version = cluster.get(res.NetworkPolicy, "closed").metadata.resource_version
        await cluster.apply(_policy("{podSelector: {}, ingress: [{}]}"), service("new"))
        await cluster.delete(res.VpcEndpoint, "web")
        view = run.running.node.view
        view.remove(view.pods["default", "far"])
        stored = cluster.get(res.NetworkPolicy, "closed").metadata.resource_version
        assert {
            "it has not applied the last change of NetworkInterface default/far.eth0",
            f"it has version {version} of NetworkPolicy default/closed, not {stored}",
            "it lacks Service default/new",
            "it still has VpcEndpoint web",
        } <= {*await run.running.differences(cluster.objects)}
