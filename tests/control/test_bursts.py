"""A burst of Pods, in virtual time and with 20 ms of latency: its speed, its fairness and its work."""

from __future__ import annotations

import asyncio
import cProfile
from collections import Counter
from functools import partial

import pytest

from bench.scale import cluster_objects
from juneau.base import time_slices
from juneau.control.api import resources as res
from juneau.control.api.cluster_settings import Installation
from juneau.control.controllers.manager import Manager
from juneau.control.store.embedded import EmbeddedStore
from juneau.testing.network import Network
from tests.control.cluster import Cluster
from tests.control.remote_store import RemoteStore
from tests.manifests.manifest_text import ours, subnet, vpc

_LATENCY_S = 0.02
_SELECTOR = "{podSelector: {namespace: default, selector: {matchLabels: {app: web}}}}"


class Burst:
    """Subnets `blue` and `green` belong to two tenants."""

    def __init__(self, prefix=16):
        self.cluster = Cluster(services=())
        self.store = self.cluster.store
        self.reconciles = Counter()
        self.addressed = {}
        """The time at which each Pod got its address, in that order."""
        self._prefix = prefix

    async def __aenter__(self):
        self.remote = RemoteStore(
            self.store, partial(asyncio.sleep, _LATENCY_S / 2), partial(asyncio.sleep, 0)
        )
        await self.cluster.start(self.remote)
        await self.cluster.write(vpc("blue"), subnet("blue", "blue", f"10.80.0.0/{self._prefix}"))
        await self.cluster.write(vpc("green"), subnet("green", "green"))
        await self.settled()
        self.cluster.manager.on_reconciled = lambda kind, result, seconds: self.reconciles.update([kind])
        self.store.on_change = self._on_change
        self.began = asyncio.get_running_loop().time()
        return self

    async def __aexit__(self, *_):
        assert await self.cluster.stop() is None

    def _on_change(self, changed):
        if isinstance(changed, res.NetworkInterface) and changed.status.address:
            self.addressed.setdefault(
                changed.spec.pod_ref.name, asyncio.get_running_loop().time() - self.began
            )

    async def settled(self):
        version = None
        while version != self.store.version or not self.cluster.manager.is_idle:
            version = self.store.version
            await asyncio.sleep(0.1)

    async def create(self, count, place="blue"):
        for number in range(count):
            await self.store.create(cluster_objects.pod(f"{place}-{number}", place, 0, "web"))

    async def run_pod(self, name):
        """Do what the node and the kubelet do."""
        interface = self.cluster.get(res.NetworkInterface, f"{name}.eth0")
        endpoint = await self.store.create(cluster_objects.network_endpoint(interface))
        await self.store.update_status(cluster_objects.connected(endpoint))
        for conditions in ([], [{"type": "Ready", "status": "True"}]):
            status = res.PodStatus(phase="Running", pod_ip=interface.status.address, conditions=conditions)
            await self.store.update_status(
                self.cluster.get(res.Pod, name).model_copy(update={"status": status})
            )
            await asyncio.sleep(0.005)


def _run(main):
    with Network(0) as network:
        return network.run(main)


@pytest.mark.slow
def test_the_workers_suffice_for_100_pods_a_second_and_for_another_tenant():
    async def main():
        async with Burst() as burst:
            await burst.create(200)
            await asyncio.sleep(0.3)
            await burst.create(1, "green")
            await burst.settled()
            return burst.addressed

    addressed = _run(main())
    assert len(addressed) == 201
    assert max(addressed.values()) < 200 / 100
    five_writes = 5 * _LATENCY_S
    assert min(addressed.values()) <= 2 * five_writes, "the first Pods must not wait for the last"
    assert addressed["green-0"] - 0.3 <= 1.1 * five_writes


def test_a_pod_takes_four_reconciles_and_its_start_none():
    async def main():
        async with Burst() as burst:
            await burst.create(1)
            await burst.settled()
            await burst.run_pod("blue-0")
            await burst.settled()
            return burst.reconciles

    reconciles = _run(main())
    del reconciles["AllocationPool"]
    assert reconciles == {"Pod": 1, "NetworkInterface": 2, "AllocationClaim": 1}


@pytest.mark.slow
def test_the_pods_that_wait_for_a_full_subnet_are_served_in_order_and_one_by_one():
    async def main():
        async with Burst(prefix=28) as burst:
            await burst.create(40)
            await burst.settled()
            running = list(burst.addressed)
            await burst.store.delete(res.Pod, f"blue-{len(running)}", "default")  # the first that waits
            burst.reconciles.clear()
            for name in running[:3]:
                await burst.store.delete(res.Pod, name, "default")
                await burst.settled()
            assert list(burst.addressed)[len(running) :] == [f"blue-{len(running) + n}" for n in (1, 2, 3)]
            assert burst.reconciles["AllocationClaim"] < 20

    _run(main())


@pytest.mark.slow
@pytest.mark.parametrize("is_full", [False, True], ids=["selected by a record", "full Subnet"])
def test_eight_times_the_pods_need_at_most_nine_times_the_calls(is_full):
    async def main(pods, prefix):
        async with Burst(prefix if is_full else 16) as burst:
            await burst.cluster.write(ours("DNSZone", "z", "{vpc: blue, domain: internal}"))
            await burst.cluster.write(
                ours("DNSRecord", "www", f"{{zone: z, name: www, sources: [{_SELECTOR}]}}")
            )
            await burst.settled()
            with cProfile.Profile() as profile:
                await burst.create(pods)
                await burst.settled()
                for number in range(pods):
                    while f"blue-{number}" not in burst.addressed:  # noqa: ASYNC110
                        await asyncio.sleep(0.1)
                    await burst.run_pod(f"blue-{number}")
                    if is_full:
                        await burst.store.delete(res.Pod, f"blue-{number}", "default")
                await burst.settled()
            return sum(entry.callcount for entry in profile.getstats())

    assert _run(main(192, 25)) <= 9 * _run(main(24, 28))


async def test_the_watch_of_pods_keeps_up_while_other_tasks_use_the_time_budget(monkeypatch):
    """Otherwise another tenant's Pod would wait in that watch until the burst before it is reconciled."""
    monkeypatch.setattr(time_slices, "BUDGET_S", 0)
    store = EmbeddedStore()
    store.is_reproducible = False
    manager = Manager(store, [], Installation())
    running = asyncio.create_task(manager.run())
    await manager.informer.wait_synced()
    for number in range(300):
        await store.create(cluster_objects.pod(f"p{number}", "blue", 0))
    for _ in range(30):
        await asyncio.sleep(0)
    running.cancel()
    await asyncio.wait([running])
    assert manager.informer.objects.count(res.Pod) == 300
