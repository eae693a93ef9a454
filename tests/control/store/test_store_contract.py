"""What a store does, in memory and over a socket. The behaviour is that of a Kubernetes API server."""

from __future__ import annotations

from contextlib import aclosing

import pytest

from juneau.control.api.resources import (
    Namespace,
    Node,
    NodeAddress,
    NodeStatus,
    ObjectMeta,
    Pod,
    Route,
    RouteTable,
    RouteTableSpec,
    Subnet,
    SubnetSpec,
    SubnetStatus,
    Via,
    Vpc,
    VpcSpec,
    VpcStatus,
)
from juneau.control.api.resources.core import Service, ServiceStatus
from juneau.control.store import embedded as embedded_module
from juneau.control.store.interface import AlreadyExists, Conflict, Expired, NotFound, Refused

ROUTES = (Route(dst="10.9.0.0/24", via=Via(type="blackhole")),)


def vpc(name="blue", **metadata):
    return Vpc(metadata=ObjectMeta(name=name, **metadata))


def subnet(name="blue", **metadata):
    return Subnet(
        metadata=ObjectMeta(name=name, **metadata), spec=SubnetSpec(vpc="blue", cidr="10.80.0.0/24")
    )


def pod(name="web", namespace="default", **metadata):
    return Pod(metadata=ObjectMeta(name=name, namespace=namespace, **metadata))


def with_metadata(resource, **changes):
    return resource.model_copy(update={"metadata": resource.metadata.model_copy(update=changes)})


def enforced(resource):
    """Change the spec of a Vpc."""
    return resource.model_copy(update={"spec": VpcSpec(enforce_security_groups=True)})


async def names(store, kind):
    return {resource.name for resource in (await store.list(kind)).items}


async def changes(store, kind, version, count):
    """Return the type and the name of the next changes."""
    async with aclosing(store.watch(kind, version)) as events:
        found = [await anext(events) for _ in range(count)]
    return [(event.type, event.resource.name) for event in found]


async def history(store, kind, version):
    """Return all changes since `version`."""
    mark = await store.create(kind(metadata=ObjectMeta(name="mark")))
    found = []
    async with aclosing(store.watch(kind, version)) as events:
        while (event := await anext(events)).resource != mark:
            found.append((event.type, event.resource.name))
    return found


# Writing


async def test_a_new_object_gets_what_only_the_store_writes(store):
    created = await store.create(vpc(uid="mine", resource_version="7", generation=9))
    assert len(created.metadata.uid) == 36
    assert created.metadata.generation == 1
    assert created.metadata.creation_timestamp is not None
    assert created == await store.get(Vpc, "blue")
    with pytest.raises(AlreadyExists, match="Vpc blue already exists"):
        await store.create(vpc())


async def test_what_does_not_exist_is_not_found(store):
    missing = vpc(resource_version="1")
    for request in (store.get(Vpc, "blue"), store.delete(Vpc, "blue"), store.update(missing)):
        with pytest.raises(NotFound, match="Vpc blue not found"):
            await request


async def test_an_old_version_conflicts(store):
    first = await store.create(vpc())
    await store.update(enforced(first))
    for write in (store.update, store.update_status):
        with pytest.raises(Conflict, match="Vpc blue has changed"):
            await write(first.model_copy(update={"status": VpcStatus(vpc_id=3)}))


async def test_a_recreated_object_is_another_one(store):
    first = await store.create(pod())
    await store.delete(Pod, "web", "default")
    second = await store.create(pod())
    with pytest.raises(Conflict):
        await store.update(with_metadata(first, resource_version="", labels={"a": "b"}))
    with pytest.raises(Conflict):
        await store.delete(Pod, "web", "default", uid=first.metadata.uid)
    await store.delete(Pod, "web", "default", uid=second.metadata.uid)
    assert not await names(store, Pod)


async def test_only_kinds_of_kubernetes_are_written_without_a_version(store):
    await store.create(vpc())
    await store.create(pod())
    with pytest.raises(Refused, match=r"metadata\.resourceVersion"):
        await store.update(enforced(vpc()))
    assert (await store.update(pod(labels={"a": "b"}))).metadata.labels == {"a": "b"}


async def test_the_generation_counts_changes_of_the_spec(store):
    first = await store.create(vpc())
    labelled = await store.update(with_metadata(first, labels={"a": "b"}))
    reported = await store.update_status(labelled.model_copy(update={"status": VpcStatus(vpc_id=3)}))
    changed = await store.update(enforced(reported))
    versions = [int(each.metadata.resource_version) for each in (first, labelled, reported, changed)]
    assert versions == sorted(set(versions))
    assert [each.metadata.generation for each in (first, labelled, reported, changed)] == [1, 1, 1, 2]


async def test_spec_and_status_are_written_separately(store):
    status = VpcStatus(vpc_id=3)
    created = await store.create(vpc().model_copy(update={"status": status}))
    assert created.status == VpcStatus()
    both = enforced(created).model_copy(update={"status": status})
    assert (await store.update(both)).status == VpcStatus()
    both = with_metadata(both, resource_version=(await store.get(Vpc, "blue")).metadata.resource_version)
    reported = await store.update_status(with_metadata(both, labels={"a": "b"}))
    assert reported.status == status
    assert "a" not in reported.metadata.labels


async def test_applying_leaves_other_fields_as_they_are(store):
    table = RouteTable(metadata=ObjectMeta(name="blue"), spec=RouteTableSpec(vpc="blue", routes=ROUTES))
    created, owner = await store.create(table), await store.create(vpc())
    wanted = with_metadata(created, owner_references=(owner.owner_reference(),))
    wanted = wanted.model_copy(update={"spec": RouteTableSpec(vpc="blue")})
    applied = await store.apply(wanted, "controller")
    assert applied.spec.routes == ROUTES
    assert applied.is_owned_by(owner)
    with pytest.raises(Conflict, match="blue has changed"):
        await store.apply(wanted, "controller")


async def test_applying_a_status_leaves_the_spec_as_it_is(store):
    created = await store.create(subnet())
    status = SubnetStatus(vni=3)
    applied = await store.apply_status(created.model_copy(update={"status": status}), "controller")
    assert (applied.status, applied.spec) == (status, created.spec)
    with pytest.raises(Conflict, match="blue has changed"):
        await store.apply_status(created, "controller")


async def test_applying_the_conditions_of_a_service_keeps_its_load_balancer(store):
    def with_status(service, **fields):
        return service.model_copy(update={"status": ServiceStatus.model_validate(fields)})

    created = await store.create(Service(metadata=ObjectMeta(name="web", namespace="default")))
    served = await store.update_status(with_status(created, loadBalancer={"ingress": [{"ip": "192.0.2.80"}]}))
    applied = await store.apply_status(
        with_status(served, conditions=[{"type": "A", "status": "True"}]), "us"
    )
    assert [each.type for each in applied.status.conditions] == ["A"]
    assert [each.ip for each in applied.status.load_balancer.ingress] == ["192.0.2.80"]


async def test_a_node_is_created_with_its_status(store):
    status = NodeStatus(addresses=[NodeAddress(type="InternalIP", address="192.0.2.1")])
    created = await store.create(Node(metadata=ObjectMeta(name="one"), status=status))
    assert created.internal_ip == "192.0.2.1"


async def test_a_write_that_changes_nothing_is_no_event(store):
    created = await store.create(vpc())
    start = (await store.list(Vpc)).resource_version
    assert await store.update(created) == created
    assert await store.update_status(created) == created
    assert await history(store, Vpc, start) == []


async def test_admission_changes_and_refuses(store):
    created = await store.create(vpc())
    assert created.metadata.labels == {"admitted": "yes"}
    refused = {"labels": {"refuse": ""}}
    for request in (store.create(vpc("red", **refused)), store.update(with_metadata(created, **refused))):
        with pytest.raises(Refused, match=r"Vpc \w+ has the label refuse \(remove it\)$"):
            await request
    assert await names(store, Vpc) == {"blue"}
    assert await store.get(Vpc, "blue") == created


async def test_unknown_fields_of_kubernetes_are_kept(store):
    text = {"metadata": {"name": "web", "managedFields": [{"manager": "x"}]}, "spec": {"priority": 3}}
    created = await store.create(Pod.model_validate(text))
    kept = await store.update(with_metadata(created, labels={"a": "b"}))
    assert kept.to_json()["spec"] == {"priority": 3}
    assert kept.to_json()["metadata"]["managedFields"] == [{"manager": "x"}]


# Deleting


async def test_an_object_stays_until_its_finalizers_are_removed(store):
    start = (await store.list(Vpc)).resource_version
    created = await store.create(vpc(finalizers=("a", "b")))
    await store.delete(Vpc, "blue")
    await store.delete(Vpc, "blue")
    deleted = await store.get(Vpc, "blue")
    assert deleted.is_deleted
    assert deleted.metadata.generation == created.metadata.generation + 1
    with pytest.raises(Refused, match="cannot get new finalizers"):
        await store.update(with_metadata(deleted, finalizers=("b", "c")))
    rest = await store.update(with_metadata(deleted, finalizers=("b",)))
    await store.update(with_metadata(rest, finalizers=(), deletion_timestamp=None))
    events = ["ADDED", "MODIFIED", "MODIFIED", "DELETED"]
    assert await history(store, Vpc, start) == [(event, "blue") for event in events]


async def test_objects_are_deleted_with_their_last_owner(store):
    one, two = await store.create(vpc("one")), await store.create(vpc("two"))
    await store.create(subnet("both", owner_references=(one.owner_reference(), two.owner_reference())))
    child = await store.create(subnet("child", owner_references=(one.owner_reference(),)))
    owners = (one.owner_reference(), child.owner_reference())
    await store.create(subnet("grandchild", owner_references=owners))
    start = (await store.list(Subnet)).resource_version
    await store.delete(Vpc, "one")
    assert await names(store, Subnet) == {"both"}
    assert (await store.get(Subnet, "both")).metadata.owner_references == (two.owner_reference(),)
    await store.delete(Vpc, "two")
    seen = await changes(store, Subnet, start, 4)
    assert seen == [
        ("MODIFIED", "both"),
        ("DELETED", "child"),
        ("DELETED", "grandchild"),
        ("DELETED", "both"),
    ]


async def test_an_object_whose_owner_is_gone_is_deleted(store):
    owner = await store.create(vpc())
    adopted = await store.create(subnet("adopted"))
    await store.delete(Vpc, "blue")
    await store.create(subnet("late", owner_references=(owner.owner_reference(),)))
    await store.update(with_metadata(adopted, owner_references=(owner.owner_reference(),)))
    assert not await names(store, Subnet)


async def test_an_owned_object_with_a_finalizer_is_marked(store):
    owner = await store.create(vpc())
    await store.create(subnet(owner_references=(owner.owner_reference(),), finalizers=("a",)))
    await store.delete(Vpc, "blue")
    assert (await store.get(Subnet, "blue")).is_deleted


async def test_namespaces_separate_names_and_are_deleted_with_their_objects(store):
    for namespace in ("one", "two"):
        await store.create(pod(namespace=namespace))
    assert {p.namespace for p in (await store.list(Pod)).items} == {"one", "two"}
    owner = await store.get(Pod, "web", "one")
    assert owner.namespace == "one"
    await store.create(pod("owned", "one", owner_references=(owner.owner_reference(),)))
    start = (await store.list(Pod)).resource_version
    await store.delete(Namespace, "one")
    assert [p.namespace for p in (await store.list(Pod)).items] == ["two"]
    await store.create(pod("last", "two"))
    assert await changes(store, Pod, start, 3) == [
        ("DELETED", "web"),
        ("DELETED", "owned"),
        ("ADDED", "last"),
    ]
    assert await names(store, Namespace) == {"two"}


# Watching


async def test_a_watch_yields_each_change_once_from_any_version(store):
    versions = [(await store.list(Vpc)).resource_version]
    for number in range(10):
        created = await store.create(vpc(f"v{number}"))
        await store.create(subnet(f"s{number}"))
        versions.append(int(created.metadata.resource_version))
    for position, version in enumerate(versions[:-1]):
        expected = [("ADDED", f"v{number}") for number in range(position, 10)]
        assert await changes(store, Vpc, version, len(expected)) == expected


async def test_version_0_starts_with_the_present_objects(store):
    first = await store.create(vpc("one"))
    await store.create(vpc("two"))
    await store.update(enforced(first))
    async with aclosing(store.watch(Vpc, 0)) as events:
        assert {(await anext(events)).resource.name for _ in range(2)} == {"one", "two"}
        await store.delete(Vpc, "one")
        assert (await anext(events)).type == "DELETED"


async def test_a_slow_reader_gets_everything_that_is_still_known(store):
    async with aclosing(store.watch(Vpc, (await store.list(Vpc)).resource_version)) as events:
        for number in range(40):
            await store.create(vpc(f"v{number}"))
        assert (await anext(events)).resource.name == "v0"
        for number in range(40, 80):
            await store.create(vpc(f"v{number}"))
        assert [(await anext(events)).resource.name for _ in range(39)] == [f"v{n}" for n in range(1, 40)]


async def test_a_watch_from_an_evicted_version_expires(store):
    start = (await store.list(Vpc)).resource_version
    for number in range(51):
        await store.create(vpc(f"v{number}"))
    second = int((await store.get(Vpc, "v0")).metadata.resource_version)
    assert len(await changes(store, Vpc, second, 50)) == 50
    for unknown in (start, 1, start + 10**12):
        with pytest.raises(Expired, match="list again"):
            await changes(store, Vpc, unknown, 1)


async def test_bookmarks_advance_an_idle_watch(store, monkeypatch):
    monkeypatch.setattr(embedded_module, "_BOOKMARK_S", 0.05)
    async with aclosing(store.watch(Vpc, (await store.list(Vpc)).resource_version)) as events:
        await store.create(subnet())
        bookmark = await anext(events)
        assert (bookmark.type, bookmark.resource) == ("BOOKMARK", None)
        assert bookmark.resource_version == (await store.list(Vpc)).resource_version
        await store.create(vpc())
        while (event := await anext(events)).type == "BOOKMARK":
            assert event.resource_version == bookmark.resource_version
        assert event.type == "ADDED"
