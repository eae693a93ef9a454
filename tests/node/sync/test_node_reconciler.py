"""A node that watches a store: from manifests to the packet plane's map entries."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, cast

import pytest

from juneau.control import manifest_reader
from juneau.control.api import resources as res
from juneau.control.api.cluster_settings import Installation
from juneau.control.apply import apply
from juneau.control.controllers.bootstrap import CONTROLLERS, bootstrap
from juneau.control.controllers.manager import Manager
from juneau.control.store.embedded import EmbeddedStore
from juneau.model.cluster import DnsRecord, DnsZone
from juneau.node.node import Node
from juneau.node.sync.reconciler import NodeReconciler
from tests.manifests.manifest_text import endpoint, ours, pod, service, subnet, vpc
from tests.node.endpoint_objects import ip
from tests.node.recording_plane import RecordingPlane
from tests.node.sync.reconciled_node import SLICE, connect, world
from tests.timing.waiting import WAIT_TIMEOUT_S, until

NODE = """
apiVersion: v1
kind: Node
metadata: {name: here}
status: {addresses: [{type: InternalIP, address: 192.0.2.1}]}
"""
WEB = service("web", "{clusterIP: 10.96.0.10, ports: [{port: 80}]}")
SECRET = service("secret", "{clusterIP: 10.96.0.11, ports: [{port: 80}]}", vpc="shop")
V6 = service("v6", '{clusterIP: "fd00::12", ports: [{port: 80}]}')
BROKEN = service("broken", "{clusterIP: 10.96.0.300, ports: [{port: 80}]}")
GUEST = vpc("guest", "{endpointPool: {cidrs: [10.80.255.0/28]}}")
AT = 2, ip("10.80.255.2")


@asynccontextmanager
async def started(store: EmbeddedStore) -> AsyncIterator[tuple[Node, RecordingPlane]]:
    """Start a node when everything is in the store."""
    plane = RecordingPlane()
    node = Node(cast(Any, plane))
    reconciler = NodeReconciler(store, node, "here")
    following = asyncio.create_task(reconciler.run())
    try:
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            await reconciler.wait_synced()
        yield node, plane
    finally:
        following.cancel()
        await asyncio.wait([following])
        await node.close()


async def test_from_the_documents_example_to_the_entries() -> None:
    async with world() as (made, _, _store):
        await made.apply(NODE, GUEST, subnet("guest", "guest"), WEB, SLICE, endpoint("e", "guest"))
        held = made.plane.held
        await until(lambda: AT in held.endpoints and held.services.get(ip("10.96.0.10")))
        assert held.services[ip("10.96.0.10")] == [("10.244.0.9", 8080)]


async def test_another_service_waits_until_it_is_accepted() -> None:
    """Meanwhile, the endpoint forwards to the previous Service."""
    async with world() as (made, node, _):
        await made.apply(GUEST, vpc("shop"), WEB, SECRET, endpoint("e", "guest"))
        held = made.plane.held
        await until(lambda: AT in held.endpoints)
        await made.stop_controllers()
        await made.apply(endpoint("e", "guest").replace("name: web", "name: secret"))
        await made.apply(service("later", "{clusterIP: None}"))
        await until(lambda: ("default", "later") in node.view.services)
        assert held.endpoints[AT] == ip("10.96.0.10")
        made.start_controllers()
        await until(lambda: not held.endpoints)


async def test_a_recreated_endpoint_is_another_one() -> None:
    async with world() as (made, _, _store):
        await made.apply(GUEST, WEB, endpoint("e", "guest"))
        held = made.plane.held
        await until(lambda: AT in held.endpoints)
        await made.stop_controllers()
        await made.store.delete(res.VpcEndpoint, "e")
        await made.apply(endpoint("e", "guest"))
        await until(lambda: not held.endpoints)


async def test_a_deleted_endpoint_ends_at_once_even_if_a_finalizer_keeps_the_object() -> None:
    async with world() as (made, _, _store):
        kept = endpoint("e", "guest").replace("{name: e", "{finalizers: [example.com/audit], name: e")
        await made.apply(GUEST, WEB, kept)
        held = made.plane.held
        await until(lambda: AT in held.endpoints)
        await made.store.delete(res.VpcEndpoint, "e")
        await until(lambda: not held.endpoints)
        assert made.store.objects.get(res.VpcEndpoint, "e")


async def test_a_pod_may_be_reported_before_its_subnet() -> None:
    async with world(res.Subnet) as (made, node, store):
        await made.apply(vpc("blue"), subnet("a", "blue"), pod("p", "a"))
        await until(lambda: any(i.status.address for i in made.store.objects.all(res.NetworkInterface)))
        await until(lambda: "blue" in node.view.vpcs)
        assert node.view.pods == {}
        store.released.set()
        await until(lambda: ("default", "p") in node.view.pods)
        assert node.view.pods["default", "p"].vpc == "blue"


async def test_an_object_with_an_error_does_not_stop_the_node(caplog: pytest.LogCaptureFixture) -> None:
    """It is there when the node daemon starts."""
    store = EmbeddedStore()
    for text in (BROKEN, V6, WEB):
        await store.create(manifest_reader.parse(text)[0].resource)
    async with started(store) as (node, _):
        assert list(node.view.services) == [("default", "web")]
    (error,) = [record.getMessage() for record in caplog.records if record.exc_info]
    assert error == "Service default/broken is left out"


async def test_the_newest_interface_has_the_address(monkeypatch: pytest.MonkeyPatch) -> None:
    """A Pod that has terminated may still have its interface when another one gets its address."""
    monkeypatch.setattr(socket, "if_nametoindex", {"new": 8, "old": 7}.get)
    async with world() as (made, node, _):
        await made.apply(vpc("blue"), subnet("a", "blue"), pod("new"), pod("old"))
        await until(lambda: "a" in node.view.subnets)
        for name in ("new", "old"):
            await connect(made, name)
        endpoints = made.store.objects.all
        await until(lambda: all(each.status.is_true("Ready") for each in endpoints(res.NetworkEndpoint)))
        async with started(made.store) as (_, plane):
            assert [nic.ifindex for nic in plane.nics] == [8]


async def test_an_interface_waits_for_its_pod_which_has_the_ports_of_probes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(socket, "if_nametoindex", {"p": 7}.get)
    probed = pod("p").replace(
        "annotations: {", "annotations: {juneau.loutres.me/probe-ports: '20020=8080,20070=1'"
    )
    async with world(res.Pod) as (made, node, store):
        await made.apply(vpc("blue"), subnet("a", "blue"), probed)
        await until(lambda: "a" in node.view.subnets)
        await connect(made, "p")
        await made.apply(vpc("later"))
        await until(lambda: "later" in node.view.vpcs)
        assert made.plane.nics == ()
        store.released.set()
        await until(lambda: made.plane.nics)
        assert {nic.probes for nic in made.plane.nics} == {((20020, 8080),)}


def private(names: str, vpc: str = "guest") -> str:
    """Return a VpcEndpoint `e` with DNS names."""
    return endpoint("e", vpc).replace(f"vpc: {vpc}", f"vpc: {vpc}, dnsNames: [{names}]")


async def test_private_names_reach_the_view_of_the_node() -> None:
    async with world() as (made, node, _):
        zone = ours("DNSZone", "z", "{vpc: guest, domain: shop.internal}")
        www = ours("DNSRecord", "www", "{zone: z, name: a.b, ttl: 7, sources: [{ip: 10.80.0.9}]}")
        await made.apply(GUEST, zone, www, private("db.internal, api.internal"))
        view, address = node.view, ip("10.80.0.9")
        await until(lambda: view.records.get("www") == DnsRecord("www", "z", "a.b", 7, (address,)))
        await until(lambda: view.zones.get("z") == DnsZone("z", "guest", "shop.internal"))
        await until(lambda: "e" in view.endpoints)
        assert view.endpoints["e"].dns_names == ("db.internal", "api.internal")

        await made.stop_controllers()
        await made.apply(www.replace("10.80.0.9", "10.80.0.10"), private("api.internal"))
        await made.apply(service("later", "{clusterIP: None}"))
        await until(lambda: ("default", "later") in view.services)
        assert view.records["www"].addresses == (address,)  # until the controller decides about the new one
        made.start_controllers()
        await until(lambda: view.records["www"].addresses == (ip("10.80.0.10"),))
        await until(lambda: view.endpoints["e"].dns_names == ("api.internal",))

        await made.store.delete(res.DNSRecord, "www")
        await made.store.delete(res.DNSZone, "z")
        await until(lambda: not view.records and not view.zones)


async def test_of_two_objects_with_one_name_the_view_has_the_older() -> None:
    """Both exist only if they were created at the same moment, or while the webhooks were down."""
    store = EmbeddedStore()
    documents = [GUEST]
    for name in ("1", "2"):
        documents += [
            ours("DNSZone", f"z{name}", "{vpc: guest, domain: internal}"),
            ours("DNSRecord", f"r{name}", f"{{zone: z1, name: www, sources: [{{ip: 10.80.0.{name}}}]}}"),
            private("db.internal").replace("{name: e}", f"{{name: e{name}}}"),
        ]
    await bootstrap(store, Installation())
    for manifest in manifest_reader.parse("---\n".join(documents)):
        await apply(store, manifest.resource)
    manager = Manager(store, CONTROLLERS, Installation())
    running = asyncio.create_task(manager.run())
    await manager.settled(store.latest)
    async with started(store) as (node, _):
        view = node.view
        assert (list(view.zones), list(view.records)) == (["z1"], ["r1"])
        assert {name: each.dns_names for name, each in view.endpoints.items()} == {
            "e1": ("db.internal",),
            "e2": (),
        }
        await store.delete(res.VpcEndpoint, "e1")
        await store.delete(res.DNSRecord, "r1")
        await until(lambda: view.endpoints["e2"].dns_names == ("db.internal",))
        await until(lambda: list(view.records) == ["r2"])
    running.cancel()
    await asyncio.wait([running])


async def test_endpoints_of_a_service_have_the_hostnames_of_their_pods() -> None:
    async with world() as (made, node, _):
        named = SLICE.replace("{ready: true}}", "{ready: true, terminating: true}, hostname: db-0}")
        await made.apply(WEB, named)
        await until(lambda: ("default", "web-1") in node.view.slices)
        (address,) = node.view.slices["default", "web-1"].addresses
        assert (address.hostname, address.ready) == ("db-0", True)  # as with publishNotReadyAddresses


async def test_a_restoration_is_reported_also_if_the_resync_comes_first(monkeypatch, caplog):
    async def restore(_: Node) -> list[str]:
        return ["a rule"]

    monkeypatch.setattr("juneau.node.sync.reconciler._RESTORE_S", 3600)
    monkeypatch.setattr("juneau.node.sync.reconciler._REPAIR_S", 0.01)
    monkeypatch.setattr(Node, "restore", restore)
    async with started(EmbeddedStore()):
        await until(lambda: "restored what another process has removed: a rule" in caplog.messages)
