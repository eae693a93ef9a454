"""Every node watches all Subnets, so the start of a Pod seldom writes one. Time is virtual."""

from __future__ import annotations

import asyncio

import pytest

from juneau.control.api import resources as res
from juneau.control.api.conversion.recorded_addresses import record_of
from juneau.control.controllers import broadcast_budget
from juneau.control.controllers.broadcast_budget import MAX_INTERVAL_S, URGENT_S, BroadcastBudget
from juneau.testing.network import Network
from tests.control.cluster import Cluster, node, parse
from tests.manifests.manifest_text import pod, subnet, vpc

STATEFUL_SET = res.OwnerReference(
    api_version="apps/v1", kind="StatefulSet", name="db", uid="1", controller=True
)
NAMES = [f"s{number}" for number in range(12)]


def run(main):
    with Network(0) as network:
        network.run(main)


@pytest.fixture
def after_starts(monkeypatch):
    """Return a function that starts a Pod in each Subnet, one a second, and then runs a check."""
    monkeypatch.setattr(broadcast_budget, "INTERVAL_S_PER_NODE", MAX_INTERVAL_S)  # one node counts as many

    async def main(check, owners):
        cluster = Cluster(services=())
        await cluster.start()
        subnets = [subnet(name, "blue", f"10.80.{number}.0/24") for number, name in enumerate(NAMES)]
        await cluster.apply(node("n1", "192.0.2.1"), vpc("blue"), *subnets)
        await asyncio.sleep(3600)

        changes = []
        cluster.store.on_change = changes.append
        for name in NAMES:
            await cluster.apply(parse(pod(name, name))[0].with_metadata(owner_references=owners))
            await asyncio.sleep(1)

        # The budget has one turn at once, and a second one after 10 s.
        assert {change.name for change in changes if isinstance(change, res.Subnet)} == {"s0", "s1"}
        await check(cluster)
        assert await cluster.stop() is None

    return lambda check, owners=(): run(main(check, owners))


def used(cluster):
    return [cluster.get(res.Subnet, name).status.addresses.used for name in NAMES]


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
def test_the_counts_become_exact_in_a_quiet_cluster(after_starts, restarts):
    async def check(cluster):
        if restarts:
            await cluster.stop()
            await cluster.start()
        await asyncio.sleep(len(NAMES) * MAX_INTERVAL_S)
        assert used(cluster) == [1] * len(NAMES)

    after_starts(check)


@pytest.mark.slow
def test_a_large_change_does_not_wait_for_small_ones(after_starts):
    async def check(cluster):
        # With the first Pod, these take 5 % of a /24.
        await cluster.apply(*(pod(f"p{number}", NAMES[-1]) for number in range(12)))
        await asyncio.sleep(URGENT_S + 1)
        assert used(cluster)[-2:] == [0, 13]

    after_starts(check)


@pytest.mark.slow
def test_the_addresses_of_stateful_sets_are_recorded_within_a_minute(after_starts):
    async def check(cluster):
        await asyncio.sleep(60)
        for name in NAMES:
            address = cluster.get(res.NetworkInterface, f"{name}.eth0").status.address
            assert record_of(cluster.get(res.Subnet, name)).addresses == {address}

    after_starts(check, (STATEFUL_SET,))


def test_a_key_that_fails_or_leaves_delays_no_other():
    async def main():
        turns = []
        budget = BroadcastBudget(lambda: 5000, turns.append)
        assert budget.request("failing", is_urgent=False)
        assert not budget.request("deleted", is_urgent=True)
        assert not budget.request("last", is_urgent=False)
        budget.release("deleted")

        await asyncio.sleep(MAX_INTERVAL_S)
        assert turns == ["last"]
        assert budget.request("failing", is_urgent=False)

        await asyncio.sleep(URGENT_S)
        assert turns == ["last"]

    run(main())
