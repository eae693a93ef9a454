"""After any fault between controllers and API server the end state is right, and the request rate stays
bounded.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections.abc import AsyncIterator, Callable
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from random import Random

import pytest
from aiohttp import ClientTimeout

from e2e.control_plane import ControlPlane
from juneau.control.api.resources import Namespace, NetworkInterface, Pod, VpcEndpoint
from juneau.control.ipam_audit import audit
from juneau.control.store import api_requests
from juneau.control.store.client import ApiStore
from juneau.control.store.cluster_connection import ClusterConnection
from juneau.control.store.informer import Informer
from tests.control.cluster import Cluster
from tests.control.controller_manifests import POOL
from tests.control.faulty_proxy import Fault, FaultyProxy
from tests.control.installed import Installed
from tests.control.kubernetes_cluster import KubernetesCluster
from tests.manifests.manifest_text import backends, endpoint, pod, subnet, vpc, with_ip
from tests.timing.waiting import until

pytestmark = [pytest.mark.api, pytest.mark.slow]

FAULTS: list[Fault] = ["killed", "expired", "expired event", "ends", "silent", "403", "429", "500"]
LASTS_S = 12.0
CALLS = 20
"""In any 10 s: 2 a second for each kind."""
BEFORE = (
    vpc("shop", POOL % "10.80.255.0/28"),
    subnet("a", "shop"),
    with_ip("web"),
    endpoint("e", "shop"),
    pod("p", "a"),
)


@pytest.fixture
async def proxy(installed: Installed) -> AsyncIterator[FaultyProxy]:
    async with FaultyProxy(installed.plane) as proxy:
        yield proxy


@pytest.fixture
async def cluster(
    installed: Installed, proxy: FaultyProxy, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[KubernetesCluster]:
    """Its controllers use the proxy."""
    silence = ClientTimeout(total=None, sock_read=6)  # a watch that lives for 5 s counts as healthy
    monkeypatch.setattr(api_requests, "_WATCH", silence)
    kubeconfig = installed.plane.service_account("juneau-controller", port=proxy.port)
    async with KubernetesCluster(installed, kubeconfig) as cluster:
        yield cluster


async def change(cluster: Cluster) -> None:
    """What the controllers do not see at once."""
    await cluster.store.delete(VpcEndpoint, "e")
    await cluster.store.delete(Pod, "p", "default")
    await cluster.write(backends("web"), endpoint("f", "shop"), pod("p", "a"), pod("q", "a"))


async def assert_right(cluster: Cluster) -> None:
    """Which of the free addresses an object gets depends on the order of events."""
    await cluster.settled()
    assert not audit(cluster.objects)
    assert cluster.state(VpcEndpoint, "f").reason == "Ready"
    assert IPv4Address(cluster.get(VpcEndpoint, "f").status.address) in IPv4Network("10.80.255.0/28")
    found = {cluster.get(NetworkInterface, f"{name}.eth0").status.address for name in "pq"}
    assert len(found) == 2
    assert all(IPv4Address(address) in IPv4Network("10.80.0.0/24") for address in found)
    assert cluster.objects.get(VpcEndpoint, "e") is None


def assert_few_calls(proxy: FaultyProxy, fault: str, figure: Callable[[str], None]) -> None:
    most = proxy.most_calls()
    figure(f"{fault}: lists and watches in 10 s: {', '.join(f'{k} {n}' for k, n in sorted(most.items()))}")
    assert max(most.values()) <= CALLS


@pytest.mark.parametrize("fault", FAULTS)
async def test_after_a_fault_everything_is_right(
    cluster: Cluster, proxy: FaultyProxy, figure: Callable[[str], None], fault: Fault
):
    await cluster.start()
    await cluster.apply(*BEFORE)
    proxy.disturb(fault)
    await change(cluster)
    await asyncio.sleep(LASTS_S)
    proxy.disturb("")
    await assert_right(cluster)
    assert_few_calls(proxy, fault, figure)
    await cluster.stop()


async def test_the_api_server_is_killed_and_started_again(
    cluster: KubernetesCluster, proxy: FaultyProxy, installed: Installed, figure: Callable[[str], None]
):
    await cluster.start()
    await cluster.apply(*BEFORE)
    installed.plane.kill("kube-apiserver", signal.SIGKILL)
    await asyncio.sleep(2)
    installed.plane.start_api_server()
    await asyncio.to_thread(installed.plane.wait_ready)
    ready = time.monotonic()
    await change(cluster)
    await assert_right(cluster)
    figure(f"API server killed: all is right {time.monotonic() - ready:.0f} s after it is ready again")
    assert_few_calls(proxy, "API server killed", figure)
    await cluster.stop()


QUICK = """
import asyncio, sys
from pathlib import Path
from juneau.control.api.cluster_settings import Installation
from juneau.control.controllers.leader_election import ElectionTimings
from juneau.control.controllers.process import run
from juneau.control.store.cluster_connection import ClusterConnection
from juneau.model.addressing import InstalledService
services = [InstalledService("dns", 2), InstalledService("ntp", 3), InstalledService("hello")]
timings = ElectionTimings(lease=3, deadline=60, retry=0.2)  # no rival runs, so a slow leader need not give up
asyncio.run(run(ClusterConnection(Path(sys.argv[1])), Installation(services), "juneau-system", timings))
"""


async def test_a_controller_that_is_killed_at_any_moment_leaves_nothing_wrong(
    cluster: KubernetesCluster, proxy: FaultyProxy, installed: Installed, figure: Callable[[str], None]
):
    """Each process is killed while it works, some of them at the first writes."""
    changes = [*BEFORE, backends("web"), *(endpoint(f"e{n}", "shop") for n in range(6))]
    changes += [pod(f"p{n}", "a") for n in range(6)]
    kills, random = 10, Random(7)
    kubeconfig = installed.plane.service_account("juneau-controller", port=proxy.port)
    for number in range(kills):
        command = ("setpriv", "--pdeathsig", "KILL", sys.executable, "-c", QUICK)
        process = await asyncio.create_subprocess_exec(*command, kubeconfig)
        await cluster.write(*changes[number * 2 : number * 2 + 2])
        if number % 3 == 2:
            await cluster.store.delete(VpcEndpoint, "e")
            await cluster.write(endpoint("e", "shop"))
        await asyncio.sleep(random.uniform(2, 6))
        assert process.returncode is None, "it must not end by itself"
        process.kill()
        await process.wait()
    await cluster.start()
    await cluster.settled()
    assert not audit(cluster.objects)
    endpoints = cluster.objects.all(VpcEndpoint)
    assert {found.status.address for found in endpoints} == {f"10.80.255.{n}" for n in range(2, 9)}
    assert all(found.status.is_true("Ready") for found in endpoints)
    interfaces = cluster.objects.all(NetworkInterface)
    assert len({found.status.address for found in interfaces}) == len(interfaces) == 7
    assert_few_calls(proxy, "controller killed", figure)
    await cluster.stop()


@pytest.mark.timeout(600)
async def test_a_restore_of_etcd_without_a_revision_bump_is_noticed(tmp_path):
    """It has a control plane of its own, because Kubernetes' controllers do not recover from this."""
    plane = ControlPlane(tmp_path, Path(os.environ["KUBEBUILDER_ASSETS"]))
    try:
        plane.start()
        plane.save_snapshot()
        async with ApiStore(ClusterConnection(plane.admin), lean=True) as store:
            informer = Informer(store, [Namespace], lambda old, new: None)
            running = asyncio.create_task(informer.run())
            lost = await store.create(Namespace(metadata={"name": "lost"}))
            for number in range(300):  # more revisions than a starting API server writes
                lost = await store.label(lost.with_metadata(labels={"number": str(number)}))
            await until(lambda: informer.objects.at(lost.key) == lost)
            plane.restore_snapshot(bump=False)
            await until(lambda: informer.objects.at(lost.key) is None)
            running.cancel()
            await asyncio.wait([running])
    finally:
        plane.stop()
