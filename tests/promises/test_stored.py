"""What each release has stored opens whole. tests/README.md says how to record it."""

import asyncio
import json
import shutil
from dataclasses import asdict
from pathlib import Path

import pytest

from juneau.control.api import resources as res
from juneau.control.api.admission import Admission
from juneau.control.api.cluster_settings import Installation
from juneau.control.controllers.bootstrap import CONTROLLERS, bootstrap
from juneau.control.controllers.manager import Manager
from juneau.control.ipam_audit import audit
from juneau.control.store.embedded import EmbeddedStore
from juneau.model.tenant_trust import Tenancy
from juneau.node.cni.container_records import Records
from juneau.worker.load import own_services
from juneau.worker.members import claim_of
from tests.manifests.stored_data import by_name, lost, without_rollback_guards

STORED = Path(__file__).with_name("stored")


@pytest.fixture(params=sorted(STORED.glob("*/objects.jsonl")), ids=lambda path: path.parent.name)
def stored(request):
    return request.param.parent


@pytest.fixture
def items(stored):
    return [json.loads(line) for line in (stored / "objects.jsonl").read_text().splitlines()]


@pytest.fixture
def installation(items):
    """The tenancy with which the objects were stored. Only strict tenancy restricts Vpc default."""
    is_strict = ours(items)["Vpc//default"]["status"].get("restricted", False)
    tenancy = Tenancy(is_strict, servers=("192.0.2.0/24",))  # see tests/e2e/test_a_new_version.py
    return Installation([claim_of(service) for service in own_services()], tenancy=tenancy)


def ours(items):
    return by_name([item for item in items if item["apiVersion"] == res.API_VERSION])


def read(item):
    """As the client of an API server does."""
    return res.BY_KIND[item["kind"]].model_validate(item, extra="ignore")


def written(resource):
    """With the defaults, which juneau leaves out and an API server fills in."""
    found = resource.model_dump(mode="json", by_alias=True)
    found["metadata"]["namespace"] = resource.namespace
    return found


def test_each_kind_has_a_sample_with_its_status(items):
    kinds = {item["kind"] for item in ours(items).values()}
    with_status = {item["kind"] for item in ours(items).values() if item.get("status")}
    assert with_status == kinds - {"AllocationLease"}  # nobody writes the status of a lease
    assert {"Vpc", "Subnet", "NetworkInterface"} <= kinds


def test_objects_are_read_without_loss(items):
    assert not list(lost(ours(items), ours([written(read(item)) for item in items]), exactly=True))


async def test_todays_controllers_change_nothing_of_them(items, installation):
    store = EmbeddedStore(Admission(installation))
    store._uids.update(item["metadata"]["uid"] for item in items)  # else objects go before their owners come
    for item in items:
        store._add(read(item))  # `create` would give it a new uid, and no status
    await bootstrap(store, installation)
    manager = Manager(store, CONTROLLERS, installation)
    running = asyncio.create_task(manager.run())
    try:
        async with asyncio.timeout(120):
            await manager.settled(store.latest)
    finally:
        running.cancel()
        await asyncio.wait([running])
    after = [written(each) for kind in res.ALL for each in store.objects.all(kind)]
    kept = ours(without_rollback_guards(items))
    assert not list(lost(kept, ours(after)))
    assert without_rollback_guards(after) == after
    assert audit(store.objects) == []
    for item in kept.values():  # admission must not refuse what it finds there
        found = store.objects.at(read(item).key)
        await store.update(found.with_metadata(labels=found.metadata.labels | {"edited": "yes"}))


def test_records_are_read_whole_and_name_the_interfaces_of_their_pods(stored, items, tmp_path):
    [node] = (stored / "cni").iterdir()
    files = {path.name: path.read_bytes() for path in node.iterdir()}
    folder = shutil.copytree(node, tmp_path / "cni")  # a daemon removes what it cannot read
    records = list(Records(folder))
    expected = {name: json.loads(text) for name, text in files.items()}
    assert not list(lost(expected, {record.container: asdict(record) for record in records}))
    assert {path.name: path.read_bytes() for path in folder.iterdir()} == files

    specs = [read(item).spec for item in items if item["kind"] == "NetworkEndpoint"]
    here = {(s.host_interface, s.pod_ref.uid, s.address) for s in specs if s.node_name == node.name}
    assert {(record.host_ifname, record.uid, record.address) for record in records} == here != set()
