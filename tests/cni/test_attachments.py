"""What the node daemon keeps and removes. The node's interfaces are in memory."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from threading import Event
from typing import Any, cast

import pytest

from juneau.control import manifest_reader
from juneau.control.api import resources as res
from juneau.control.api.admission import Admission
from juneau.control.api.cluster_settings import Installation
from juneau.control.controllers.bootstrap import CONTROLLERS, bootstrap
from juneau.control.controllers.manager import Manager
from juneau.control.store.embedded import EmbeddedStore
from juneau.node.cni.cni_spec_messages import Request
from juneau.node.cni.container_records import Records
from juneau.node.cni.pod_setup import Attachments
from juneau.node.networking import veth
from juneau.node.networking.veth import PodLink
from juneau.node.node import Node
from juneau.node.sync.reconciler import NodeReconciler
from tests.manifests.manifest_text import pod, subnet, vpc
from tests.stand_ins.null_plane import NullPlane
from tests.timing.waiting import WAIT_TIMEOUT_S, until

HERE = "here"


class Interfaces:
    def __init__(self) -> None:
        self.names: set[str] = set()
        self.is_removing = False
        """Whether a thread is removing interfaces. It takes until `may_remove` is set."""
        self.may_remove = Event()
        self.may_remove.set()

    def make(self, link: PodLink) -> None:
        self.names.add(link.host_ifname)

    def remove(self, names: Iterable[str]) -> None:
        self.is_removing = True
        assert self.may_remove.wait(60)
        self.names.difference_update(names)
        self.is_removing = False

    def index(self, name: str) -> int:
        if name not in self.names:
            raise OSError("no interface with this name")
        return 7

    def all(self) -> list[tuple[int, str]]:
        return [(7, name) for name in self.names]


class AttachmentHarness:
    def __init__(self, interfaces: Interfaces, directory: Path) -> None:
        self.interfaces = interfaces
        self.installation = Installation()
        self.store = EmbeddedStore(Admission(self.installation))
        self.node = Node(cast(Any, NullPlane()))
        self.reconciler = NodeReconciler(self.store, self.node, HERE)
        self.attachments = Attachments(
            self.store, self.reconciler, HERE, Records(directory), mtu=1450, timeout_s=60
        )

    async def apply(self, *documents: str) -> None:
        for manifest in manifest_reader.parse("---\n".join(documents)):
            await self.store.create(manifest.resource)

    async def start(self, name: str) -> None:
        """Connect a Pod."""
        uid = (await self.store.get(res.Pod, name, "default")).metadata.uid
        arguments = f"K8S_POD_NAMESPACE=default;K8S_POD_NAME={name};K8S_POD_UID={uid}"
        request = Request("ADD", f"{name}1", "/netns", "eth0", arguments, "1.0.0")
        await self.attachments.add(request, Path("/netns"))

    @property
    def connected(self) -> list[str]:
        return [endpoint.spec.pod_ref.name for endpoint in self.store.objects.all(res.NetworkEndpoint)]


@pytest.fixture
async def world(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> AsyncIterator[AttachmentHarness]:
    """Run a node with fake veths, and the controllers. Pod "a" exists in Subnet "blue", but is
    not connected.
    """
    interfaces = Interfaces()
    monkeypatch.setattr(veth, "make", interfaces.make)
    monkeypatch.setattr(veth, "remove", interfaces.remove)
    monkeypatch.setattr(socket, "if_nametoindex", interfaces.index)
    monkeypatch.setattr(socket, "if_nameindex", interfaces.all)

    world = AttachmentHarness(interfaces, tmp_path)
    await bootstrap(world.store, world.installation)
    controllers = Manager(world.store, CONTROLLERS, world.installation)
    tasks = [asyncio.create_task(world.reconciler.run()), asyncio.create_task(controllers.run())]

    async with asyncio.timeout(WAIT_TIMEOUT_S):
        await world.apply(vpc("blue"), subnet("blue", "blue"), pod("a", "blue"))
        await world.reconciler.wait_synced()
        yield world

    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    await world.node.close()


async def test_a_pod_starts_while_leftovers_are_removed(world: AttachmentHarness):
    """The garbage collection of veths must not take a Pod that starts meanwhile for a leftover."""
    # `repair` finds a veth with juneau's prefix "jc" that belongs to no container, and blocks in its removal.
    world.interfaces.names.add("jclost")
    world.interfaces.may_remove.clear()
    repairing = asyncio.create_task(world.attachments.repair())
    await until(lambda: world.interfaces.is_removing)

    await world.start("a")
    world.interfaces.may_remove.set()
    await repairing

    assert len(world.interfaces.names) == 1  # only the Pod's veth is left
    assert world.connected == ["a"]


async def test_a_pod_stays_connected_if_a_list_lacks_its_interface(
    world: AttachmentHarness, monkeypatch: pytest.MonkeyPatch
):
    await world.start("a")

    # Before Linux 6.9, a dump of all interfaces may miss one.
    monkeypatch.setattr(socket, "if_nameindex", list)  # returns []
    await world.attachments.repair()
    assert len(world.interfaces.names) == 1
    assert world.connected == ["a"]

    # Now it is really gone.
    world.interfaces.names.clear()
    await world.attachments.repair()
    assert world.connected == []


def is_refused(interface: res.NetworkInterface) -> bool:
    return bool(interface.status.address) and not interface.status.is_true("Ready")


async def test_a_pod_of_another_network_can_start_again_in_its_subnet(world: AttachmentHarness):
    """A Pod that once started without juneau's CNI plugin is connected at its next start, as
    after a reboot.
    """
    # The Pod reports an address of the cluster's own network, so its NetworkInterface is marked not Ready.
    stored_pod = await world.store.get(res.Pod, "a", "default")
    elsewhere = stored_pod.model_copy(update={"status": res.PodStatus(pod_ip="10.244.0.9")})
    await world.store.update_status(elsewhere)
    objects = world.reconciler.informer.objects
    await until(lambda: any(is_refused(interface) for interface in objects.all(res.NetworkInterface)))

    await world.start("a")
    assert world.connected == ["a"]


async def test_the_log_names_the_cause_if_a_disconnect_times_out(world, monkeypatch, caplog):
    async def time_out(*arguments, **options):
        raise TimeoutError

    await world.start("a")
    monkeypatch.setattr(world.store, "delete", time_out)
    await world.attachments.delete("a1")  # the container id of Pod "a"
    assert "disconnect Pod default/a: the API server does not answer" in caplog.messages
