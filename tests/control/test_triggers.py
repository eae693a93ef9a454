"""After any history of changes, a reconcile of all objects writes nothing: no trigger is missing."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from functools import cache

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bench.scale import cluster_objects
from juneau.control.api import resources as res
from juneau.control.controllers import broadcast_budget, fair_queue
from juneau.control.store.interface import StoreError
from tests.control.cluster import Cluster, node, parse
from tests.control.controller_manifests import GATEWAY, attachment
from tests.control.remote_store import RemoteStore
from tests.manifests.manifest_text import (
    backends,
    endpoint,
    namespace,
    ours,
    service_package,
    subnet,
    vpc,
    with_ip,
)

_FLUX = {"kustomize.toolkit.fluxcd.io/name": "tenants"}
"""With this label, an object can be deleted while it is in use."""
_POOL = "endpointPool: {cidrs: [10.90.0.0/30]}"
_SELECTED = "allowedNamespaces: {matchLabels: {team: a}}"
_STATEFUL_SET = res.OwnerReference(
    api_version="apps/v1", kind="StatefulSet", name="db", uid="1", controller=True
)


def _pod(name, place="blue", *, on="", app="web", address="", owners=(), **spec):
    annotations = {f"{res.ANNOTATION}subnet": place}
    if address:
        annotations[f"{res.ANNOTATION}address"] = address
    metadata = res.ObjectMeta(
        name=name, labels={"app": app}, annotations=annotations, owner_references=owners
    )
    containers = [{"name": "main", "ports": [{"name": "http", "containerPort": 80}]}]
    return res.Pod(metadata=metadata, spec={"nodeName": on, "containers": containers} | spec)


def _record(source):
    return ours("DNSRecord", "www", f"{{zone: z, name: www, sources: [{source}]}}")


def _routes(*routes):
    return ours("RouteTable", "blue", f"{{vpc: blue, routes: [{', '.join(routes)}]}}")


# Subnet blue is full after a few Pods, so that some of these wait for an address.
BASE = [
    node("n1", "192.0.2.1"),
    vpc("blue", f"{{service: {{consume: true}}, {_POOL}}}"),
    vpc("green", "{service: {provider: {natSourceSubnet: green}}}"),
    subnet("blue", "blue", "10.80.0.0/28"),
    subnet("green", "green", "10.81.0.0/24"),
    ours("DNSZone", "z", "{vpc: blue, domain: internal}"),
    _record("{podSelector: {namespace: default, selector: {matchLabels: {app: web}}}}"),
    with_ip("web", owner="green"),
    endpoint("web", "blue"),
    service_package("shop", {"name": "shop"}),
    *(_pod(f"p{number}") for number in range(8)),
    _pod("db", owners=(_STATEFUL_SET,)),
]
POD_CHANGES = [
    *(_pod(f"p{number}", on="n1") for number in range(12)),
    _pod("p0", app="other"),
    _pod("p1", "green"),
    _pod("p2", schedulingGates=[{"name": "queue"}]),
    _pod("p3", containers=[{"name": "main", "ports": [{"name": "other", "containerPort": 81}]}]),
    _pod("pinned", address="10.80.0.6"),
    _pod("pinned", address="10.80.0.14"),
    _pod("ordinary", "default"),
    _pod("db", on="n1", owners=(_STATEFUL_SET,)),
]
OTHER_CHANGES = [
    *BASE,
    node("n2", "192.0.2.2"),
    vpc("blue"),
    vpc("blue", f"{{{_SELECTED}, {_POOL}}}"),
    vpc("green", "{service: {internal: true}}"),
    subnet("blue", "blue", "10.80.0.0/28", f", {_SELECTED}"),
    subnet("blue", "green", "10.82.0.0/28"),
    subnet("more", "blue", "10.80.1.0/24"),
    namespace("default", "Revoked"),
    "apiVersion: v1\nkind: Namespace\nmetadata: {name: default, labels: {team: a}}",
    _record("{networkInterface: {namespace: default, name: p0.eth0}}"),
    _record("{vpcEndpoint: {name: web}}"),
    with_ip("web", owner="blue"),
    backends("web"),
    backends("web", pod="p1"),
    *(endpoint(name, "blue") for name in ("second", "third")),
    ours("VpcPeering", "bridge", "{vpcs: [blue, green]}"),
    ours("NATGateway", "out", "{vpc: blue}"),
    GATEWAY,
    *(attachment(name, name) for name in ("blue", "green")),
    _routes("{dst: 10.81.0.0/24, via: {type: vpcPeering, vpcPeering: bridge}}"),
    _routes("{dst: 10.81.0.0/24, via: {type: transitGateway, transitGateway: hub}}"),
    _routes("{dst: 0.0.0.0/0, via: {type: natGateway, natGateway: out}}"),
    _routes("{dst: 192.168.7.0/24, via: {type: router, router: {namespace: default, name: web}}}"),
    backends("web", pod="p0").replace("10.244.0.9", "10.80.0.5"),
    service_package("shop", {"name": "shop", "offset": 6}),
    service_package("shop", {"name": "shop", "disabledByDefault": True}),
    service_package("rival", {"name": "rival", "offset": 6}, {"name": "second"}),
    vpc("green", "{virtualServices: {shop: {enabled: true}}}"),
]
_WITH_STATUS = [
    kind
    for kind in res.ALWAYS_SERVED
    if issubclass(kind, res.CustomResource) and kind.registration.controller
]
_OF_PODS = [res.Pod, res.NetworkInterface, res.NetworkEndpoint, res.AllocationClaim, res.AllocationLease]
_DELETED = [*_WITH_STATUS, res.Service, res.EndpointSlice, res.Node, res.ServicePackage]
_position = st.integers(0, 30)
STEP = st.one_of(
    st.tuples(st.just("write_pod"), st.integers(0, len(POD_CHANGES) - 1)),
    st.tuples(st.just("write_other"), st.integers(0, len(OTHER_CHANGES) - 1)),
    st.tuples(st.just("delete"), st.sampled_from(_OF_PODS), _position),
    st.tuples(st.just("delete"), st.sampled_from(_DELETED), _position),
    st.tuples(st.just("run_pod"), _position, st.sampled_from(("starts", "ready", "foreign", "ends"))),
    st.tuples(st.just("edit_status"), st.sampled_from(_WITH_STATUS), _position, _position),
    st.tuples(st.just("strip"), st.sampled_from(_OF_PODS), _position, st.sampled_from(("labels", "owners"))),
)
HISTORY = st.lists(st.tuples(STEP, st.sampled_from((0, 5, 25, "check", "check"))), min_size=20, max_size=30)
"""Each step is followed by a number of iterations of the event loop, or by a full reconcile."""


@cache
def _parsed(text):
    return parse(text)[0]


class Run:
    """Each step is a method. The store may refuse it."""

    def __init__(self, seed):
        self.cluster = Cluster()
        self.store = self.cluster.store
        self._random = random.Random(seed)
        self.remote = RemoteStore(self.store, self._delay)

    async def _delay(self):
        await _iterations(self._random.choice((0, 0, 1, 2, 8)))

    def _pick(self, kind, position):
        found = self.store.objects.all(kind)
        if kind is res.AllocationPool:  # only the process of the controllers makes the pools of ids again
            found = [each for each in found if each.owners]
        found = [each for each in found if each.name != "default"]
        if not found:
            raise StoreError(f"there is no {kind.__name__}")
        return found[-1 - position % len(found)]

    async def write(self, given):
        resource = _parsed(given) if isinstance(given, str) else given
        await self.cluster.write(resource.with_metadata(labels=resource.metadata.labels | _FLUX))

    async def write_pod(self, number):
        await self.write(POD_CHANGES[number])

    async def write_other(self, number):
        await self.write(OTHER_CHANGES[number])

    async def delete(self, kind, position):
        found = self._pick(kind, position)
        self.cluster.admits = kind not in _OF_PODS
        try:
            await self.store.delete(kind, found.name, found.namespace)
        finally:
            self.cluster.admits = True

    async def run_pod(self, position, how):
        """Do what the kubelet and the node do."""
        pod = self._pick(res.Pod, position)
        interface = self.store.objects.get(res.NetworkInterface, f"{pod.name}.eth0", pod.namespace)
        address = interface.status.address if interface else ""
        status = res.PodStatus(
            phase="Succeeded" if how == "ends" else "Running",
            pod_ip="172.16.0.9" if how == "foreign" else address,
            conditions=[{"type": "Ready", "status": str(how != "starts")}],
        )
        await self.store.update_status(pod.model_copy(update={"status": status}))
        if address and interface.spec.node_name:
            await self.store.create(cluster_objects.network_endpoint(interface))

    async def edit_status(self, kind, position, field):
        """Reset one field of a status, or all of them, as another writer might."""
        found = self._pick(kind, position)
        empty = type(found.status)()
        names = [*type(empty).model_fields, None]
        name = names[field % len(names)]
        status = found.status.model_copy(update={name: getattr(empty, name)}) if name else empty
        await self.store.update_status(found.model_copy(update={"status": status}))

    async def strip(self, kind, position, what):
        found = self._pick(kind, position)
        fields = {"labels": {}} if what == "labels" else {"owner_references": ()}
        await self.store.update(found.with_metadata(**fields))

    async def play(self, history):
        await self.cluster.start(self.remote)
        try:
            for each in BASE:
                await self.write(each)
                if not isinstance(each, res.Pod):
                    await self.cluster.settled()
            await self.cluster.settled()
            for (name, *arguments), pause in history:
                with suppress(StoreError):
                    await getattr(self, name)(*arguments)
                await (self._check() if pause == "check" else _iterations(pause))
            await self._check()
            await self._check_restart()
        finally:
            assert await self.cluster.stop() is None

    async def _check(self):
        await self.cluster.settled()
        version = self.store.version
        self.remote.writes.clear()
        for controller in self.cluster.manager.controllers.values():
            for key in self.store.objects.keys(controller.kind):
                controller.enqueue(key)
        await self.cluster.settled()
        assert self.store.version == version, _described(self.remote.writes)

    async def _check_restart(self):
        """New controllers, which see whole objects, must agree. They know nothing of reuse delays."""
        if "minutes ago" not in str([each.status for each in self.store.objects.all(res.AllocationClaim)]):
            changed = []
            self.store.on_change = changed.append
            await self.cluster.stop()
            await self.cluster.start()
            await self.cluster.settled()
            # An object that is being deleted names any one of its users.
            changed = [each for each in changed if not each.is_deleted]
            assert not changed, _described([("after a restart", each) for each in changed])


def _described(writes):
    return "\n".join(f"{how} {what} {getattr(what, 'status', rest)}" for how, what, *rest in writes)


async def _iterations(count):
    for _ in range(count):
        await asyncio.sleep(0)


@pytest.fixture(autouse=True)
def _without_timers(monkeypatch):
    monkeypatch.setattr(broadcast_budget, "INTERVAL_S_PER_NODE", 0)
    monkeypatch.setattr(fair_queue, "_COOLDOWN_FACTOR", 0)


@pytest.mark.slow
@pytest.mark.timeout(1500)
@settings(max_examples=settings().max_examples // 10, deadline=None)
@given(HISTORY, st.integers(0, 1000))
def test_after_any_history_a_full_reconcile_writes_nothing(history, seed):
    asyncio.run(Run(seed).play(history))
