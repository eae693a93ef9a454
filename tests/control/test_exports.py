"""What a lab or a cluster has exported can be applied again."""

from __future__ import annotations

import json

import pytest

from juneau.control import apply as applying
from juneau.control import manifest_reader
from juneau.control.api.manifest.exported_object_cleanup import LAST_APPLIED, as_written
from juneau.control.api.resources import Service, Vpc
from juneau.control.apply import apply
from juneau.control.store.embedded import EmbeddedStore
from juneau.control.store.interface import Conflict, StoreError
from tests.manifests.manifest_text import service, vpc

STORED = {"uid": "u", "resourceVersion": "5", "generation": 3, "creationTimestamp": "2024-01-02T03:04:05Z"}


def one(text: str):
    (found,) = manifest_reader.parse(text)
    return found.resource


def exported(kind: str, name: str, spec: dict, version: str = "v1", **metadata: object) -> str:
    metadata |= {"name": name, **STORED}
    return json.dumps({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec})


def owner(kind: str, name: str) -> list[dict]:
    return [{"apiVersion": "v1", "kind": kind, "name": name, "uid": "gone", "controller": True}]


async def test_an_export_changes_nothing_where_it_is_from_and_can_be_edited():
    store = EmbeddedStore()
    await apply(store, one(vpc("a", "{service: {consume: true}}")))
    text, version = json.dumps((await store.get(Vpc, "a")).to_json()), store.version
    assert (await apply(store, one(text)), store.version) == ("unchanged", version)
    for target in (store, other := EmbeddedStore()):
        await apply(target, one(vpc("a", "{endpointPool: {cidrs: [10.9.0.0/28]}}")))
        assert await apply(target, one(text)) == "configured", "its version is old, or of another store"
    assert (await store.get(Vpc, "a")).spec == (await other.get(Vpc, "a")).spec == one(text).spec


async def test_owners_and_finalizers_of_another_cluster_do_not_count():
    store = EmbeddedStore()
    notes = {"ownerReferences": owner("Namespace", "gone"), "finalizers": ["example.org/cleanup"]}
    await apply(store, one(exported("Service", "a", {}, **notes)))
    await store.delete(Service, "a", "default")
    assert not store.objects.all(Service)


@pytest.mark.parametrize(
    ("address", "applied", "kept"),
    [("10.43.0.7", "", ""), ("10.96.0.7", "10.96.0.7", "10.96.0.7"), ("None", "", "None")],
)
def test_a_cluster_ip_stays_only_if_its_author_chose_it(address: str, applied: str, kept: str):
    notes = {LAST_APPLIED: json.dumps({"spec": {"clusterIP": applied} if applied else {}})}
    text = exported("Service", "a", {"clusterIP": address, "clusterIPs": [address]}, annotations=notes)
    assert as_written(one(text)).spec.cluster_ip == kept


def test_objects_that_controllers_create_are_skipped():
    template = {"selector": {}, "template": {"spec": {}}}
    texts = [
        exported("Deployment", "web", template, "apps/v1"),
        exported("Pod", "web-5d4f-x", {}, ownerReferences=owner("ReplicaSet", "web-5d4f")),
        exported("Pod", "api-5d4f-x", {}, ownerReferences=owner("ReplicaSet", "api-5d4f")),
        exported("Service", "kubernetes", {}),
        exported("Node", "worker", {}),
    ]
    warnings = []
    found = manifest_reader.parse("\n".join(texts), warn=warnings.append)
    assert [each.resource.name for each in found] == ["web", "api-5d4f-x"]
    assert warnings == ["skipped what controllers make: 1 Node, 1 Pod, 1 Service"]


async def test_apply_gives_up(monkeypatch: pytest.MonkeyPatch):
    class ConflictingStore(EmbeddedStore):
        async def update(self, resource):
            raise Conflict("changed again")

    monkeypatch.setattr(applying, "_POLL_S", 0)
    store = ConflictingStore()
    await apply(store, one(service("a")))
    with pytest.raises(StoreError, match="not applied in 100 attempts: changed again"):
        await apply(store, one(service("a", "{ports: [{port: 81}]}")))
