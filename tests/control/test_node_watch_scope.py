"""A node of a cluster watches only what concerns it, and its maps have all that its Pods need."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from ipaddress import IPv4Address
from typing import Any
from unittest.mock import AsyncMock

import pytest

from bench.scale import cluster_objects
from juneau.control.api import resources as res
from juneau.control.api.watch_selectors import VPC_LABEL, Selector
from juneau.control.store.status_error_conversion import to_error
from juneau.node.sync import reconciler
from tests.control.cluster import Cluster, parse
from tests.control.watching_node import HERE, THERE, Watcher, watching, web
from tests.manifests.manifest_text import endpoint, ours, subnet, vpc
from tests.timing.waiting import until


@pytest.fixture(autouse=True)
async def tenants(cluster: Cluster) -> None:
    """Both VPCs have a Pod on the other node, but only blue has one here."""
    pool = "{endpointPool: {cidrs: [10.90.0.0/24]}}"
    await cluster.apply(
        cluster_objects.node(HERE), cluster_objects.node(THERE), vpc("blue", pool), vpc("green")
    )
    await cluster.apply(subnet("blue", "blue", "10.80.0.0/24"), subnet("green", "green", "10.81.0.0/24"))
    await cluster.apply(
        cluster_objects.pod("own", "blue", HERE),
        *(cluster_objects.pod(n, n, THERE) for n in ("blue", "green")),
    )


def slice_of(cluster: Cluster, name: str, pod: str, *others: dict[str, Any]) -> res.EndpointSlice:
    labels = cluster.get(res.Service, name).metadata.labels | {res.SERVICE_NAME_LABEL: name}
    backends = [cluster_objects.backend(cluster.get(res.NetworkInterface, f"{pod}.eth0")), *others]
    metadata = res.ObjectMeta(name=name, labels=labels)
    return res.EndpointSlice(metadata=metadata, address_type="IPv4", endpoints=backends, ports=[{"port": 80}])


async def test_a_vpc_is_watched_from_its_first_local_pod_to_its_last(cluster, monkeypatch):
    monkeypatch.setattr(reconciler, "_REPAIR_S", 0.1)
    await cluster.apply(web("blue", 10, vpc="blue"), web("green", 11, vpc="green"))
    await cluster.apply(*(slice_of(cluster, name, name) for name in ("blue", "green")))
    async with watching(cluster) as node:
        assert ("default", "blue") in node.node.view.pods, "a restart must not interrupt traffic"
        assert (node.has(res.Pod), node.has(res.NetworkInterface)) == ({"own"}, {"own", "blue"})
        assert node.has(res.EndpointSlice) == {"blue"}
        before, node.listed = node.neighbours(), []
        await cluster.apply(cluster_objects.pod("first", "green", HERE))
        await node.until(lambda: node.neighbours() == before + 1)
        assert node.has(res.EndpointSlice) == {"blue", "green"}
        assert "blue.eth0" not in node.listed
        pod = await cluster.store.get(res.Pod, "first", "default")
        await cluster.store.update_status(pod.model_copy(update={"status": res.PodStatus(phase="Succeeded")}))
        await cluster.delete(res.Pod, "first")
        await node.until(lambda: node.has(res.NetworkInterface) == {"own", "blue"})
        assert node.neighbours() == before


@pytest.mark.parametrize("reason", ["provider", "peer"])
async def test_a_vpc_that_others_can_reach_is_watched(cluster, reason):
    route = "{dst: 10.80.0.0/24, via: {type: vpcPeering, vpcPeering: p}}"
    changes = {
        "provider": [vpc("green", "{service: {provider: {natSourceSubnet: green}}}")],
        "peer": [
            ours("VpcPeering", "p", "{vpcs: [blue, green]}"),
            ours("RouteTable", "green", f"{{vpc: green, routes: [{route}]}}"),
        ],
    }
    async with watching(cluster) as node:
        await cluster.apply(*changes[reason])
        await until(lambda: node.node.view.uses("green"))
        assert ("default", "green") in node.node.view.pods


def provider(name: str) -> str:
    return vpc(name, f"{{service: {{provider: {{natSourceSubnet: {name}}}}}}}")


def sources(node: Watcher) -> set[tuple[str, int]]:
    """Return the source addresses in the view, each as its Vpc and the number of its node."""
    found = node.node.view.nat_sources.values()
    return {(each.vpc, int(each.node[-1])) for each in found if each.vpc != "default"}


def watched(node: Watcher) -> int:
    return sum(
        each.spec.vpc != "default" for each in node.follower.informer.objects.all(res.ServiceNATAttachment)
    )


async def test_source_addresses_of_other_nodes_are_watched_only_for_vpcs_with_pods_here(cluster, monkeypatch):
    monkeypatch.setattr(reconciler, "_REPAIR_S", 0.1)
    await cluster.apply(provider("green"))
    async with watching(cluster) as node:
        assert sources(node) == {("green", HERE)}
        await cluster.apply(provider("blue"))
        await node.until(lambda: sources(node) == {("green", HERE), ("blue", HERE), ("blue", THERE)})
        assert f"{cluster_objects.node_name(THERE)}--green" not in node.listed
        await cluster.apply(cluster_objects.pod("first", "green", HERE))
        await until(lambda: ("default", "first") in node.node.view.pods)
        assert ("green", THERE) in sources(node), "its replies need it"
        pod = await cluster.store.get(res.Pod, "first", "default")
        await cluster.store.update_status(pod.model_copy(update={"status": res.PodStatus(phase="Succeeded")}))
        await cluster.delete(res.Pod, "first")
        await node.until(lambda: sources(node) == {("green", HERE), ("blue", HERE), ("blue", THERE)})


async def test_source_addresses_of_an_earlier_version_get_the_label_without_a_gap(cluster):
    class WithSlowWatch(Watcher):
        def __init__(self, *arguments: Any) -> None:
            super().__init__(*arguments)
            self.watch, self.may_watch = self._watch, asyncio.Event()

        async def _watch(self, kind: Any, version: int, selector: Selector) -> AsyncIterator[Any]:
            async for event in self.store.watch(kind, version, selector):
                if kind is res.ServiceNATAttachment and selector.labels:
                    await self.may_watch.wait()
                yield event

    await cluster.apply(provider("blue"), provider("green"))
    await cluster.stop()
    for each in cluster.objects.all(res.ServiceNATAttachment):
        await cluster.store.update(each.with_metadata(labels={}))
    async with watching(cluster, WithSlowWatch) as node:
        everything = {(name, number) for name in ("blue", "green") for number in (HERE, THERE)}
        assert sources(node) == everything
        await cluster.start()
        await node.until(lambda: watched(node) == 2)
        assert sources(node) == everything
        node.may_watch.set()
        await node.until(lambda: watched(node) == 3)


async def test_a_deleted_source_address_of_an_earlier_version_leaves_the_view(cluster, monkeypatch):
    monkeypatch.setattr(reconciler, "_RELABEL_S", 0.01)
    await cluster.apply(provider("green"))
    await cluster.stop()
    for each in cluster.objects.all(res.ServiceNATAttachment):
        await cluster.store.update(each.with_metadata(labels={}))
    async with watching(cluster) as node:
        await cluster.store.delete(res.ServiceNATAttachment, f"{cluster_objects.node_name(THERE)}--green")
        await node.until(lambda: sources(node) == {("green", HERE)})
    await cluster.start()


async def test_a_pod_of_an_unwatched_vpc_is_never_taken_for_an_ordinary_backend(cluster):
    """Its address may belong to another host in the cluster network."""
    ordinary = {"addresses": ["10.244.0.9"], "targetRef": {"kind": "Pod", "name": "ordinary"}}
    await cluster.apply(web("web", 10), endpoint("e", "blue"))
    async with watching(cluster) as node:
        node.may_list.clear()
        await cluster.apply(slice_of(cluster, "web", "green", ordinary))
        await until(lambda: node.has(res.EndpointSlice))
        await cluster.apply(vpc("later"))
        await until(lambda: "later" in node.node.view.vpcs)  # other changes do not wait
        node.may_list.set()
        backends = node.maps["backend_map"]
        await node.until(lambda: backends.held)
        assert [IPv4Address("10.244.0.9").packed in key for key in backends.held] == [True]
        assert backends.writes == 1


async def test_a_vpc_stays_while_the_maps_have_a_version_that_needs_it(cluster, monkeypatch):
    """Otherwise its Pod becomes an ordinary backend while the next version waits."""
    monkeypatch.setattr(reconciler, "_REPAIR_S", 0.01)
    await cluster.apply(
        vpc("red"), subnet("red", "red", "10.82.0.0/24"), cluster_objects.pod("red", "red", THERE)
    )
    await cluster.apply(web("web", 10), endpoint("e", "blue"))
    await cluster.apply(slice_of(cluster, "web", "green"))
    async with watching(cluster) as node:
        node.may_list.clear()
        await cluster.apply(vpc("slow", "{service: {provider: {natSourceSubnet: slow}}}"))
        await until(lambda: node.follower.informer.objects.get(res.Vpc, "slow"))
        await cluster.apply(slice_of(cluster, "web", "red"))
        monkeypatch.setattr(node.node, "sync", repair := AsyncMock())
        await until(lambda: repair.await_count > 2)
        node.may_list.set()
        await node.until(lambda: node.has(res.NetworkInterface) == {"own", "blue", "red"})
        assert node.maps["backend_map"].writes == 0


async def test_objects_of_an_earlier_version_have_no_label_and_reach_all_nodes(cluster):
    old = cluster.get(res.NetworkInterface, "green.eth0").with_metadata(labels={})
    await cluster.store.update(old)
    cluster.admits = False
    await cluster.apply(web("old", 10, vpc="green"))
    cluster.admits = True
    await cluster.apply(parse(web("old", 10, vpc="green"))[0].with_metadata(labels={"changed": "yes"}))
    await cluster.apply(slice_of(cluster, "old", "green"))
    assert VPC_LABEL not in cluster.get(res.Service, "old").metadata.labels
    assert cluster.get(res.NetworkInterface, "green.eth0").metadata.uid == old.metadata.uid
    async with watching(cluster) as node:
        assert ("default", "green") in node.node.view.pods
        assert node.has(res.EndpointSlice) == {"old"}
        await cluster.store.update(
            cluster.get(res.NetworkInterface, old.name).with_metadata(labels={VPC_LABEL: "green"})
        )
        await node.until(lambda: ("default", "green") not in node.node.view.pods)


async def test_a_node_starts_with_the_crds_of_an_earlier_version(cluster, caplog):
    class WithOldCrds(Watcher):
        async def list(self, kind: Any, selector: Selector) -> Any:
            if issubclass(kind, res.CustomResource) and selector.node:
                raise to_error({"code": 400, "reason": "BadRequest", "message": "field label not supported"})
            return await super().list(kind, selector)

    async with watching(cluster, WithOldCrds) as node:
        assert "watch the networkendpoints of all nodes instead (update the CRDs)" in caplog.text
        await cluster.store.create(
            cluster_objects.network_endpoint(cluster.get(res.NetworkInterface, "green.eth0"))
        )
        await node.until(lambda: node.has(res.NetworkEndpoint))
        assert "green.eth0" not in node.listed, "each Pod start would make all nodes list its VPC"
