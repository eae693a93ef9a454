"""Subnets and endpoint pools show how full they are, and a Pod with scheduling gates takes no address."""

from __future__ import annotations

import asyncio

import pytest

from juneau.control.api import resources as res
from juneau.control.api.discovery.table_row_formatter import table_rows
from juneau.control.api.resources.vpc import ADDRESSES_AVAILABLE
from juneau.control.controllers import broadcast_budget, metrics
from juneau.testing.network import Network
from tests.control.cluster import Cluster, node
from tests.manifests.manifest_text import endpoint, pod, subnet, vpc
from tests.node.observe.scraped_metrics import total

SMALL = vpc("blue"), subnet("a", "blue", "10.80.0.0/28")
"""It has 10 addresses, and the service hello takes one."""


def shown(cluster, kind, name):
    """Return the columns of used and free addresses, and the condition's reason."""
    header, row = table_rows(kind, [cluster.get(kind, name)])
    counts = (cell for title, cell in zip(header, row, strict=True) if title.endswith(("USED", "FREE")))
    return *counts, cluster.state(kind, name, ADDRESSES_AVAILABLE).reason


async def test_a_vpc_shows_its_endpoint_pool_while_it_has_one(cluster):
    await cluster.apply(vpc("blue", "{endpointPool: {cidrs: [10.9.0.0/31]}}"), endpoint("one", "blue"))
    assert shown(cluster, res.Vpc, "blue") == ("1", "1", "Available")
    await cluster.apply(endpoint("two", "blue"))
    assert shown(cluster, res.Vpc, "blue") == ("2", "0", "Exhausted")
    for name in ("one", "two"):
        await cluster.delete(res.VpcEndpoint, name)
    await cluster.apply(vpc("blue"))
    status = cluster.get(res.Vpc, "blue").status
    assert (status.addresses, status.condition(ADDRESSES_AVAILABLE)) == (None, None)


async def test_a_subnet_warns_before_it_is_full(cluster):
    await cluster.apply(*SMALL)
    seen = []
    for number in range(10):
        seen.append(shown(cluster, res.Subnet, "a"))
        await cluster.apply(pod(f"p{number}", "a"))
    reasons = ["Available"] * 7 + ["AlmostFull"] * 2 + ["Exhausted"]
    assert seen == [(str(used), str(10 - used), reason) for used, reason in enumerate(reasons, 1)]
    assert cluster.state(res.Subnet, "a").status == "True"
    for number in range(4):
        await cluster.delete(res.Pod, f"p{number}")
    assert shown(cluster, res.Subnet, "a") == ("7", "3", "Available")


async def test_a_pod_gets_its_address_when_its_last_gate_is_removed(cluster):
    gated = "{schedulingGates: [{name: example.org/queue}], containers: [{name: main, image: none}]}"
    await cluster.apply(*SMALL, *(pod(f"queued-{n}", "a", spec=gated) for n in range(11)), pod("web", "a"))
    assert [each.name for each in cluster.objects.all(res.NetworkInterface)] == ["web.eth0"]
    queued = cluster.get(res.Pod, "queued-0")
    await cluster.store.update(
        queued.model_copy(update={"spec": queued.spec.model_copy(update={"scheduling_gates": ()})})
    )
    await cluster.settled()
    assert cluster.get(res.NetworkInterface, "queued-0.eth0").status.address


@pytest.fixture
async def embedded():
    cluster = Cluster()
    await cluster.start()
    yield cluster
    await cluster.stop()


def test_with_many_nodes_the_numbers_wait_but_the_condition_does_not(monkeypatch):
    monkeypatch.setattr(broadcast_budget, "INTERVAL_S_PER_NODE", 3600)

    async def main():
        cluster = Cluster()
        await cluster.start()
        await cluster.apply(node("n1", "192.0.2.1"), *SMALL)
        for number in range(6):
            await cluster.apply(pod(f"p{number}", "a"))
        assert int(shown(cluster, res.Subnet, "a")[0]) <= 2

        await cluster.apply(pod("p6", "a"))
        assert shown(cluster, res.Subnet, "a") == ("8", "2", "AlmostFull")

        await cluster.apply(pod("p7", "a"))
        await asyncio.sleep(broadcast_budget.MAX_INTERVAL_S)
        assert shown(cluster, res.Subnet, "a")[0] == "9"
        await cluster.stop()

    with Network(0) as network:
        network.run(main())


async def test_only_the_leader_has_metrics_of_pools_and_reconciles(embedded, monkeypatch):
    monkeypatch.setattr(metrics, "_REUSE_FACTOR", 0)
    found = metrics.ControllerMetrics()
    standby = found.text().decode()
    assert "juneau_controller_leader 0" in standby
    assert "juneau_addresses" not in standby
    found.lead(embedded.manager)
    await embedded.apply(vpc("blue", "{endpointPool: {cidrs: [10.9.0.0/29]}}"), SMALL[1], pod("p", "a"))
    text = found.text().decode()
    assert total(text, "controller_leader") == 1
    assert total(text, "addresses_used", vpc="blue", subnet="a") == 2
    assert total(text, "addresses_free", vpc="blue", subnet="a") == 8
    assert total(text, "addresses_free", vpc="blue", subnet="") == 5
    assert total(text, "controller_reconcile_total", kind="Pod", result="success") > 0
    assert total(text, "controller_reconcile_duration_seconds_count") == total(
        text, "controller_reconcile_total"
    )
    assert "juneau_controller_workqueue_depth 0" in text
