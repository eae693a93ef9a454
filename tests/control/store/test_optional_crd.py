"""The CRD of ClusterNetworkPolicy may be absent, come later, change its versions, and be deleted."""

import asyncio
import json

import pytest

from juneau.control.api.discovery.crds import CUSTOM_KINDS
from juneau.control.api.resources import ClusterNetworkPolicy
from juneau.control.store import informer
from juneau.control.store.client import ApiStore
from juneau.control.store.cluster_connection import ClusterConnection
from juneau.control.store.interface import Refused, UnknownPath
from tests.manifests.cluster_policies import manifest
from tests.timing.waiting import until


class Server:
    """Serves one policy, named after the only version that it has."""

    def __init__(self):
        self.version, self.watched, self.error = "", "", UnknownPath("no such resource")
        self._changes = 1

    def serve(self, version):
        self.version, self._changes = version, self._changes + 1

    async def request(self, method, path, **_):
        assert method == "GET"
        if f"/{self.version}/" not in path:
            raise self.error
        item, metadata = (
            manifest(name=self.version, version=self.version),
            {"resourceVersion": str(self._changes)},
        )
        return {"metadata": metadata, "items": [item | {"metadata": item["metadata"] | metadata}]}

    async def watch(self, path, query):
        yield {"type": "BOOKMARK", "object": await self.request("GET", path)}
        self.watched = self.version
        await until(lambda: self.watched != self.version)


async def test_the_informer_follows_the_crd(monkeypatch):
    monkeypatch.setattr(informer, "_CRD_POLL_S", 0.01)
    server = Server()
    watcher = informer.Informer(ApiStore(server), [ClusterNetworkPolicy], lambda *_: None)

    def names():
        return [each.name for each in watcher.objects.all(ClusterNetworkPolicy)]

    async with asyncio.TaskGroup() as group:
        task = group.create_task(watcher.run())
        await watcher.wait_synced()
        await watcher.catch_up(ClusterNetworkPolicy, "")
        assert (names(), watcher.age_s) == ([], 0)
        for version in ("v1alpha2", "v1beta1"):
            server.serve(version)
            await watcher.catch_up(ClusterNetworkPolicy, "")
            assert names() == [version]
            await until(lambda: server.watched == server.version)
        server.serve("")
        await until(lambda: not names() and not watcher.age_s)
        task.cancel()


@pytest.mark.api
async def test_a_node_follows_the_crd_on_kubernetes(installed, monkeypatch):
    monkeypatch.setattr(informer, "_CRD_POLL_S", 0.2)
    group, plural = "policy.networking.k8s.io", ClusterNetworkPolicy.plural
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    crd = {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {
            "name": f"{plural}.{group}",
            "annotations": {"api-approved.kubernetes.io": "unapproved"},
        },
        "spec": {
            "group": group,
            "scope": "Cluster",
            "names": {"kind": "ClusterNetworkPolicy", "plural": plural},
        },
    }

    async def kubectl(given, *arguments):
        await asyncio.to_thread(installed.plane.kubectl, *arguments, "-f", "-", text=json.dumps(given))

    async with ApiStore(ClusterConnection(installed.node), lean=True) as store, asyncio.TaskGroup() as tasks:
        watcher = informer.Informer(store, [ClusterNetworkPolicy], lambda *_: None)
        task = tasks.create_task(watcher.run())
        await until(lambda: watcher.has_synced)
        for version in ("v1alpha2", "v1beta1"):
            crd["spec"]["versions"] = [{"name": version, "served": True, "storage": True, "schema": schema}]
            await kubectl(crd, "create")
            await kubectl(crd, "wait", "--for=condition=Established")
            await kubectl(manifest(version=version), "create", f"--raw=/apis/{group}/{version}/{plural}")
            await watcher.catch_up(ClusterNetworkPolicy, "")
            assert watcher.objects.get(ClusterNetworkPolicy, "policy")
            await kubectl(crd, "delete")
            await until(lambda: not watcher.objects.all(ClusterNetworkPolicy))
        await watcher.catch_up(ClusterNetworkPolicy, "")
        task.cancel()


async def test_a_missing_permission_is_not_taken_for_a_missing_crd():
    server = Server()
    server.error = Refused("forbidden")
    with pytest.raises(Refused):
        await ApiStore(server).list(ClusterNetworkPolicy)


def test_juneau_installs_no_such_crd():
    assert ClusterNetworkPolicy not in CUSTOM_KINDS
