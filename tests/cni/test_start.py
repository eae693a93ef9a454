"""Each step of a node's start fails in turn: the node is not ready and names the cause, or it works."""

import asyncio
import errno
import socket
from dataclasses import replace
from pathlib import Path

import pytest
from pyroute2.netlink.exceptions import NetlinkError

from juneau.control.api import resources as res
from juneau.control.store.interface import Unavailable
from juneau.node.cni import install
from juneau.node.daemon import Daemon
from juneau.node.sync import reconciler
from juneau.packetplane import PlaneError
from juneau.packetplane.bpf import abi
from juneau.packetplane.bpf.maps import BpfMap
from juneau.services.packages import packages as find_packages
from juneau.supervision.settings import WorkerSettings
from juneau.supervision.worker_program import WorkerProgram
from juneau.worker import load
from tests.cni.cni_harness import NODE, cni_harness, pings, start
from tests.manifests.manifest_text import pod, service, subnet, vpc
from tests.stand_ins.refusing_nft import refuse
from tests.timing.waiting import until

pytestmark = [
    pytest.mark.root,
    pytest.mark.slow,
    pytest.mark.parametrize("program", ["static"], indirect=True),
]

BLUE = vpc("blue", "{service: {provider: {natSourceSubnet: blue, nodePorts: true}}}"), subnet("blue", "blue")
WEB = service("web", "{type: NodePort, clusterIP: 10.96.0.9, ports: [{port: 80, nodePort: 30080}]}", "blue")


def raising(target, kind=OSError):
    def fail(*_, **__):
        raise kind(errno.ENOMEM, "planted")

    return lambda patch, _: patch.setattr(f"juneau.{target}", fail)


def refusing(pattern):
    return lambda patch, world: refuse(patch, world.node.directory, pattern)


def no_memory_for_entries(patch, _):
    write, read = BpfMap.set, BpfMap.items

    def fail(self, *entry):
        if self.spec is abi.SUBNET_MAP:
            raise OSError(errno.ENOMEM, "planted")
        write(self, *entry)

    patch.setattr(BpfMap, "set", fail)
    patch.setattr(BpfMap, "items", lambda self: {} if self.spec is abi.SUBNET_MAP else read(self))


def no_filters(patch, _):
    patch.setattr("juneau.packetplane.tc_filters.attach", lambda _, nics, __: dict.fromkeys(nics, "planted"))


def no_overlay(patch, world):
    plane = replace(world.settings.plane, tunnel_name="tunnel")
    patch.setattr(world, "settings", replace(world.settings, plane=plane))
    raising("packetplane.vxlan._open", NetlinkError)(patch, world)


FATAL = (
    (raising("packetplane.bpf.loader.load", PlaneError), "planted"),
    (no_overlay, "make interface tunnel: .*planted.*is UDP port 14789 in use"),
    (refusing("masquerade"), "nftables table ip juneau: .*masquerade"),
    (raising("node.observe.control_socket.listen"), "planted"),
    (raising("node.cni.server.CniServer.start"), "planted"),
)
RETRIED = (
    (
        raising("packetplane.io.tap.Tap.open", PlaneError),
        "tap: worker built-in failed: PlaneError(12, 'planted')",
    ),
    (raising("control.store.embedded.EmbeddedStore.list", Unavailable), "caches: not all objects"),
    (no_memory_for_entries, "maps: write subnet_map: planted"),
    (no_filters, "bpf: the program could not be attached"),
    (refusing("juneau_in"), "node ports: write the nftables table ip juneau_in"),
    (refusing("bypassed"), "bypass: write the nftables table inet juneau_"),
    (raising("node.networking.ip_rules.keep"), "routes: set the routes through juneau0: [Errno 12] planted"),
    (raising("node.networking.probe_routes.keep", PlaneError), "probes: (12, 'planted')"),
    (raising("node.cni.install._is_copied"), "cni: install the CNI plugin: [Errno 12] planted"),
)


async def names(world, cause):
    await until(lambda: cause in world.daemon.why_not_ready)
    assert not world.daemon.is_ready


async def test_each_broken_step_is_named_while_running_pods_go_on(node, monkeypatch):
    monkeypatch.setattr(install, "_POLL_S", 0.1)
    monkeypatch.setattr(reconciler, "_REPAIR_S", 1.0)
    async with cni_harness(node) as world:
        here = await world.store.create(res.Node(metadata={"name": NODE}))
        addresses = {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}
        await world.store.update_status(res.Node(metadata=here.metadata, status=addresses))
        await world.apply(*BLUE, WEB, pod("a", "blue"), pod("b", "blue"))
        address, _ = await start(world, "a1", "a"), await start(world, "b1", "b")
        for step in (*FATAL, *RETRIED):
            break_it, cause = step
            print("expecting", cause)
            await world.stop()
            with monkeypatch.context() as patch:
                break_it(patch, world)
                if step in FATAL:
                    with pytest.raises((OSError, PlaneError), match=cause):
                        await world.start()
                else:
                    await world.start()
                    await names(world, cause)
                assert await pings(world, "b1", address), cause
            if step in RETRIED:
                await until(lambda: world.daemon.is_ready)


async def test_no_pod_is_connected_without_the_firewall_but_one_is_without_metrics(node, monkeypatch):
    async with cni_harness(node) as world:
        await world.apply(*BLUE, pod("a", "blue"), pod("b", "blue"))
        address = await start(world, "a1", "a")
        await world.stop()
        with monkeypatch.context() as patch, socket.create_server(("127.0.0.1", 0)) as taken:
            refuse(patch, node.directory, "gateway_never")
            world.settings = replace(world.settings, metrics=taken.getsockname())
            await world.start()
            await names(world, "firewall: write the nftables table ip juneau: Error: Could not process rule")
            starting = asyncio.create_task(start(world, "b1", "b"))
            await until(lambda: any("nftables" in str(each.status) for each in world.endpoints))
            assert not starting.done()
        await starting
        await until(lambda: world.daemon.is_ready)
        assert await pings(world, "b1", address)


async def test_processes_of_services_that_cannot_start_or_be_confined_are_named(node, monkeypatch):
    source = Path(__file__).parents[1] / "lab/well_behaved_service.py"
    packages = find_packages([load.ServiceReference(f"{source}:Neighbour")])
    async with cni_harness(node) as world:
        await world.stop()
        refuse(monkeypatch, node.directory, "skgid")
        raising("supervision.supervised_process.ChildProcess")(monkeypatch, world)
        workers = WorkerSettings(node.directory)
        world.daemon = Daemon(replace(world.settings, workers=workers), world.store, packages=packages)
        await world.daemon.start()
        await names(world, "workers: write the nftables table inet juneau_")
        await names(world, "tap: worker built-in failed: OSError(12, 'planted')")


async def test_a_worker_starts_only_once_its_rules_can_be_written(node, monkeypatch):
    source = Path(__file__).parents[1] / "lab/well_behaved_service.py"
    packages = find_packages([load.ServiceReference(f"{source}:Neighbour")])
    async with cni_harness(node) as world:
        await world.stop()
        settings = replace(world.settings, workers=WorkerSettings(node.directory))
        world.daemon = Daemon(settings, world.store, packages=packages)

        program = WorkerProgram(packages, settings.workers)
        try:
            with monkeypatch.context() as patch:
                refuse(patch, node.directory, "skgid")
                await world.daemon.start()
                program.start()
                [worker] = world.daemon.node.workers.third_party
                await until(lambda: "cannot write the egress rules" in worker.problem)
                await names(world, "workers: write the nftables table inet juneau_")
                assert not worker.pid

            await until(lambda: world.daemon.is_ready and worker.serving)
        finally:
            await program.stop()
