"""The daemon's side of the CNI plugin: real interfaces, real packets, and nothing left over."""

from __future__ import annotations

import asyncio
import os
import socket
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from juneau.base.asyncio_helpers import in_thread
from juneau.control.api import resources as res
from juneau.control.store.interface import Unavailable
from juneau.linux.unix_sockets import readable
from juneau.node.cni import pod_setup
from juneau.node.cni.container_records import IFNAME_PREFIX, host_ifname
from juneau.node.daemon import Daemon
from juneau.node.observe.client import NodeError
from juneau.node.process.uninstall import remove
from juneau.packetplane.io.tap import claim_device
from tests.cni.cni_harness import NODE, CniHarness, cni_harness, pings, start
from tests.cni.fake_node import FakeNode
from tests.manifests.manifest_text import pod, subnet, vpc
from tests.timing.waiting import until

pytestmark = [pytest.mark.root, pytest.mark.parametrize("program", ["static"], indirect=True)]

BLUE = vpc("blue"), subnet("blue", "blue")


def exists(container: str) -> bool:
    return Path(f"/sys/class/net/{host_ifname(container)}").exists()


def with_address(world: CniHarness) -> list[str]:
    found = (interface.status.address for interface in world.store.objects.all(res.NetworkInterface))
    return [address for address in found if address]


async def test_pods_of_a_subnet(node: FakeNode):
    async with cni_harness(node) as world:
        await world.apply(*BLUE, pod("a", "blue", "10.80.0.10"), pod("b", "blue"))
        await world.sandbox("a1")
        result = await world.call("ADD", "a1", "a")
        assert result["ips"] == [{"address": "10.80.0.10/24", "gateway": "10.80.0.1", "interface": 1}]
        assert result["routes"] == [{"dst": "0.0.0.0/0", "gw": "10.80.0.1"}]
        assert [each["name"] for each in result["interfaces"]] == [host_ifname("a1"), "eth0"]
        routes = (await world.inside("a1", "ip", "-o", "route")).stdout.splitlines()
        assert [route.split()[0] for route in routes] == ["default", "10.80.0.0/24"]
        ipv6 = (await world.inside("a1", "ip", "-6", "-o", "address")).stdout.splitlines()
        assert [line.split()[1:4] for line in ipv6] == [["lo", "inet6", "::1/128"]]
        other = await start(world, "b1", "b")
        assert await pings(world, "a1", other)
        assert await world.call("CHECK", "a1", "a") == {}
        assert [endpoint.spec.address for endpoint in world.endpoints] == ["10.80.0.10", other]
        for container in ("a1", "b1", "a1"):
            assert await world.call("DEL", container) == {}
            assert not exists(container)
        assert (world.endpoints, world.records) == ([], [])


@pytest.mark.slow
async def test_a_runtime_without_annotations_starts_no_pod_outside_its_vpc(node: FakeNode):
    for plugin in ("bridge", "portmap"):
        node.prints(plugin, '{"ips": []}')
    async with cni_harness(node) as world:
        here = f"{{nodeName: {NODE}}}"
        await world.apply(
            *BLUE, pod("a", "blue", "10.80.0.10", here), pod("b", "blue"), pod("plain", spec=here)
        )
        add = partial(world.call, "ADD", as_docker=True)
        for container in ("a1", "other"):
            await world.sandbox(container)
        assert (await add("a1", "a"))["ips"][0]["address"] == "10.80.0.10/24"
        assert await pings(world, "a1", await start(world, "b1", "b"))
        assert "passes no annotations: node here has no such Pod" in (await add("other", "unknown"))["msg"]
        assert await add("other", "plain") == {"ips": []}
        assert await world.call("DEL", "a1", "a", as_docker=True) == {}
        assert not exists("a1")
        await world.stop(keep=False)
        assert "ask juneau's node daemon" in (await add("other", "a"))["msg"]
        assert node.called() == ["bridge", "portmap"]


async def test_a_late_del_of_an_old_sandbox_does_not_affect_the_new_one(node: FakeNode):
    async with cni_harness(node) as world:
        await world.apply(*BLUE, pod("a", "blue"), pod("b", "blue"))
        other = await start(world, "b1", "b")
        address = await start(world, "a1", "a")
        assert await start(world, "a2", "a") == address
        assert await world.call("DEL", "a1") == {}
        assert await world.call("DEL", "a1") == {}
        assert await pings(world, "a2", other)
        assert world.records == ["a2", "b1"]


async def test_a_pod_waits_for_its_address(node: FakeNode):
    async with cni_harness(node) as world:
        await world.apply(*BLUE, pod("first", "blue"))
        await until(
            lambda: any(each.status.address for each in world.store.objects.all(res.NetworkInterface))
        )
        await world.stop_controllers()
        await world.apply(pod("a", "blue"))
        adding = asyncio.create_task(start(world, "a1", "a"))
        await until(lambda: (world.node.directory / "records").exists())
        await asyncio.sleep(0.2)
        assert not adding.done()
        world.start_controllers()
        assert await adding == "10.80.0.5"


async def test_a_pod_without_an_address(node: FakeNode):
    """The runtime tries again later, and people see the reason in the Pod's events."""
    async with cni_harness(node, timeout_s=1) as world:
        await world.apply(vpc("blue"), subnet("blue", "blue", "10.80.0.0/28"))
        await world.apply(*(pod(f"p{number}", "blue") for number in range(11)))
        await until(lambda: len(with_address(world)) == 11)
        await world.apply(pod("a", "blue"))
        await world.sandbox("a1")
        known = world.daemon._reconciler.informer.objects
        await until(lambda: "all 11" in repr(known.get(res.NetworkInterface, "a.eth0", "default")))
        error = await world.call("ADD", "a1", "a")
        assert error["code"] == 11
        assert error["msg"].startswith("Pod default/a: all 11 addresses of AllocationPool subnet-ip-blue are")
        await world.stop_controllers()
        await world.apply(pod("b", "blue"))
        await until(lambda: known.get(res.Pod, "b", "default"))
        error = await world.call("ADD", "a1", "b")
        assert error["msg"] == "Pod default/b: it has no NetworkInterface yet (do juneau's controllers run?)"
        assert (world.endpoints, world.records, exists("a1")) == ([], [], False)


async def test_what_vpcs_do_not_support(node: FakeNode):
    async with cni_harness(node) as world:
        await world.apply(*BLUE, pod("a", "blue"))
        await world.sandbox("a1")
        error = await world.call("ADD", "a1", "a", ports=[80])
        assert error["code"] == 2
        assert "a container's hostPort has no effect: leave it out" in error["msg"]


async def test_a_failed_attempt_leaves_nothing(node: FakeNode):
    async with cni_harness(node) as world:
        await world.apply(*BLUE, pod("a", "blue"))
        await world.sandbox("a1")
        await world.inside("a1", "ip", "link", "add", "eth0", "type", "veth", "peer", "name", "other")
        error = await world.call("ADD", "a1", "a")
        assert (error["code"], error["msg"]) == (5, "Pod default/a: make the interface: (17, 'File exists')")
        assert (world.endpoints, world.records, exists("a1")) == ([], [], False)
        await world.inside("a1", "ip", "link", "del", "eth0")
        assert "ips" in await world.call("ADD", "a1", "a")


async def test_a_restart_of_the_daemon(node: FakeNode):
    """Pods stay connected. Those that terminated meanwhile are removed."""
    async with cni_harness(node) as world:
        await world.apply(*BLUE, *(pod(name, "blue") for name in "abc"))
        address = await start(world, "a1", "a")
        await start(world, "b1", "b")
        await start(world, "c1", "c")
        await world.stop()
        assert await pings(world, "b1", address)
        assert await world.call("DEL", "c1") == {}
        await world.end("c1")
        await until(lambda: not exists("c1"))
        assert world.records == ["a1", "b1", "c1"]
        await world.start()
        await until(lambda: world.records == ["a1", "b1"] and len(world.endpoints) == 2)
        assert await pings(world, "b1", address)


async def test_a_daemon_whose_cache_has_not_synced_removes_nothing(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch
):
    """It starts while the API server answers only in part."""
    monkeypatch.setattr(pod_setup, "_REPAIR_S", 0.05)
    async with cni_harness(node) as world:
        await world.apply(*BLUE, *(pod(name, "blue") for name in "abc"))
        address = await start(world, "a1", "a")
        await start(world, "b1", "b")
        await start(world, "c1", "c")
        await world.stop()
        with monkeypatch.context() as away:
            away.setattr(world.store, "list", partial(list_without, world.store.list, res.NetworkInterface))
            await world.start()
            assert await world.call("DEL", "c1") == {}
            await asyncio.sleep(0.5)
            assert len(world.endpoints) == 3
            assert world.records == ["a1", "b1", "c1"]
            assert await pings(world, "b1", address)
        await until(lambda: world.records == ["a1", "b1"] and len(world.endpoints) == 2)
        assert await pings(world, "b1", address)


async def test_what_other_processes_broke_is_reconciled(node: FakeNode):
    async with cni_harness(node) as world:
        await world.apply(*BLUE, pod("a", "blue"), pod("b", "blue"))
        address = await start(world, "a1", "a")
        await start(world, "b1", "b")
        await world.store.delete(res.NetworkEndpoint, "a.eth0", "default")
        await until(lambda: len(world.endpoints) == 1)
        lost = f"{IFNAME_PREFIX}{world.name}"
        await in_thread(partial(make_link, lost))
        await world.stop()
        await world.start()
        await until(lambda: len(world.endpoints) == 2 and not Path(f"/sys/class/net/{lost}").exists())
        await until(lambda: all(endpoint.status.is_true("Ready") for endpoint in world.endpoints))
        assert {endpoint.spec.node_name for endpoint in world.endpoints} == {NODE}
        assert await pings(world, "b1", address)


async def test_uninstall(node: FakeNode):
    async with cni_harness(node) as world:
        await world.apply(*BLUE, pod("a", "blue"))
        await start(world, "a1", "a")
        uninstall = partial(remove, world.settings.plane, world.settings.cni, world.settings.control)
        claim = claim_device(world.settings.plane.tap_name)  # `juneau node` has it with the node's lock
        try:
            with pytest.raises(NodeError, match="the node daemon runs"):
                await in_thread(uninstall)
        finally:
            os.close(claim)
        await world.stop()
        removed = await in_thread(uninstall)
        assert f"interface {host_ifname('a1')}" in removed
        assert any(line.startswith(f"pin {world.settings.plane.pin_path}") for line in removed)
        assert world.settings.plane.tap_name not in dict(socket.if_nameindex()).values()
        assert not world.settings.control.exists()
        assert not node.settings.socket.exists()
        assert await in_thread(uninstall) == []


async def list_without(real: Any, missing: type[res.Resource], kind: type[res.Resource], *more: Any) -> Any:
    """Answer as an API server that cannot read one kind."""
    if kind is missing:
        raise Unavailable("it starts")
    return await real(kind, *more)


def make_link(name: str) -> None:
    from pyroute2 import IPRoute

    with IPRoute() as ipr:
        ipr.link("add", ifname=name, kind="veth", peer={"ifname": f"p{name}"[:15]})


async def test_a_request_between_two_daemons_waits_for_the_second(node: FakeNode):
    async with cni_harness(node) as world:
        await world.apply(*BLUE, pod("a", "blue", "10.80.0.10"))
        successor = Daemon(world.settings, world.store)
        await successor.prefetch()
        listener = await world.daemon.finish_cni_requests()
        await world.stop()
        world.daemon = successor
        adding = asyncio.create_task(start(world, "a1", "a"))
        await readable(listener.fileno())
        await successor.start(cni_listener=listener)
        assert await adding == "10.80.0.10"
