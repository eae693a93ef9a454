"""The cluster's Pod CIDRs: from the controller's flags to the nodes, and Pods outside them."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from ipaddress import IPv4Address, IPv4Network

import pytest

from juneau.control import ipam_audit
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.resources import Pod, Subnet
from juneau.control.controllers.readiness_events import ConditionEventRecorder
from juneau.model import egress_destinations
from juneau.testing.network import Network
from tests.control.cluster import Cluster, parse
from tests.control.json_api import Client, JsonApi
from tests.manifests.manifest_text import ours, pod, subnet, vpc
from tests.stand_ins import node_view

FIRST, SECOND = IPv4Network("10.244.0.0/16"), IPv4Network("100.64.0.0/10")


@pytest.fixture(params=["embedded", pytest.param("kubernetes", marks=pytest.mark.api)])
async def cluster(request):
    """Its controllers have not started."""
    async with AsyncExitStack() as stack:
        if request.param == "embedded":
            made = Cluster()
        else:
            from tests.control.kubernetes_cluster import KubernetesCluster

            made = await stack.enter_async_context(KubernetesCluster(request.getfixturevalue("installed")))
        yield made
        assert await made.stop() is None


async def install(cluster: Cluster, first: str | IPv4Network, *extra: IPv4Network) -> None:
    if hasattr(cluster, "manager"):
        await cluster.stop()
    cluster.installation = Installation(pod_cidr=IPv4Network(first), extra_pod_cidrs=extra)
    await cluster.start()
    await cluster.settled()


async def run_pod(
    cluster: Cluster, name: str, address: str, *, phase: str = "Running", **options: str
) -> None:
    await cluster.apply(pod(name, **options))
    found = cluster.get(Pod, name)
    status = type(found.status).model_validate(
        {"phase": phase, "podIP": address, "podIPs": [{"ip": address}]}
    )
    await cluster.store.update_status(found.model_copy(update={"status": status}))
    await cluster.settled()


def closed(cluster: Cluster, *addresses: str) -> list[bool]:
    """Return whether a node keeps gateways and the proxy away from each address."""
    view = node_view.view(cluster.objects)
    found = [
        egress_destinations.owner_of(view, IPv4Address(each)) == egress_destinations.AddressOwner.PODS
        for each in addresses
    ]
    assert found == [IPv4Address(each) in view.vpc_addresses for each in addresses]
    return found


async def test_a_pod_outside_is_reported_until_its_cidr_is_added(cluster: Cluster):
    await install(cluster, FIRST)
    await cluster.apply(vpc("blue"), subnet("blue", "blue"))
    await run_pod(cluster, "inside", "10.244.1.5")
    await run_pod(cluster, "host", "192.168.0.5", spec="{hostNetwork: true}")
    await run_pod(cluster, "ended", "192.168.0.6", phase="Succeeded")
    await run_pod(cluster, "tenant", "10.80.0.4", subnet="blue")
    assert cluster.state(Subnet, "default", "PodsInRange").status == "True"
    assert not list(ipam_audit.pod_ranges(cluster.objects))

    await run_pod(cluster, "a", "100.64.0.5")
    reported = cluster.get(Subnet, "default")
    await run_pod(cluster, "b", "100.64.0.4")
    assert cluster.get(Subnet, "default") == reported, "each new status goes to all nodes"
    state = cluster.state(Subnet, "default", "PodsInRange")
    assert (state.status, state.reason) == ("False", "PodOutsideRange")
    assert "100.64.0.5 outside 10.244.0.0/16" in state.message
    assert "extraPodCIDRs" in state.message
    assert cluster.state(Subnet, "default").status == "True"
    (line,) = ipam_audit.pod_ranges(cluster.objects)
    assert line.startswith("Pod default/a has the address 100.64.0.5 outside 10.244.0.0/16")
    assert line.endswith("1 more")
    await cluster.delete(Pod, "a")
    assert "100.64.0.4" in cluster.state(Subnet, "default", "PodsInRange").message
    assert closed(cluster, "10.244.1.5", "100.64.0.4") == [True, False]

    await install(cluster, FIRST, SECOND)
    assert closed(cluster, "10.244.1.5", "100.64.0.4") == [True, True]
    assert cluster.state(Subnet, "default", "PodsInRange").status == "True"
    assert not list(ipam_audit.pod_ranges(cluster.objects))


async def test_an_outdated_cidr_is_unblocked_once_no_pod_is_in_it(cluster: Cluster):
    """As on EKS, with the whole AWS VPC as podCIDR."""
    pods, forgotten, database = "10.0.1.5", "10.0.2.5", "10.0.200.5"
    await install(cluster, "10.0.0.0/16")
    await run_pod(cluster, "a", forgotten)
    await install(cluster, "10.0.1.0/24")
    assert closed(cluster, pods, forgotten, database) == [True, True, True]
    assert cluster.state(Subnet, "default", "PodsInRange").status == "False"
    await install(cluster, "10.0.1.0/24", IPv4Network("10.0.2.0/24"))
    assert closed(cluster, pods, forgotten, database) == [True, True, False]


@pytest.mark.parametrize("cidr", ["10.128.0.0/14", "10.131.255.248/29"])
async def test_a_pod_cidr_need_not_have_the_size_of_a_subnet(cluster: Cluster, cidr: str):
    await install(cluster, cidr)
    assert cluster.state(Subnet, "default").status == "True"
    assert closed(cluster, "10.131.255.250", "10.132.0.1") == [True, False]


@pytest.mark.parametrize("cluster", ["embedded"], indirect=True)
async def test_with_an_earlier_controller_nodes_block_the_cidr_of_subnet_default(cluster: Cluster):
    await install(cluster, FIRST, SECOND)
    await cluster.stop()
    found = cluster.get(Subnet, "default")
    cluster.objects.put(
        found.model_copy(update={"status": found.status.model_copy(update={"pod_cidrs": ()})})
    )
    assert closed(cluster, "10.244.1.5", "100.64.0.4") == [True, False]


async def test_warnings_cover_all_pod_cidrs():
    cluster = Cluster(extra_pod_cidrs=[SECOND])
    await cluster.write(vpc("blue"))
    for text, expected in (
        (subnet("a", "blue", "100.64.1.0/24"), f"overlaps the cluster's Pod range {SECOND}"),
        (ours("NATGateway", "a", "{vpc: blue, allowedPrivateCIDRs: [100.64.1.0/24]}"), "stays blocked"),
    ):
        (warning,) = cluster.warn(cluster.objects, parse(text)[0], None)
        assert expected in warning.cause


def test_a_pod_outside_is_a_warning_event():
    async def run() -> list[tuple[str, str, str]]:
        cluster, api = Cluster(), JsonApi()
        await install(cluster, FIRST)
        before = cluster.get(Subnet, "default")
        await run_pod(cluster, "a", "100.64.0.5")
        await cluster.stop()
        events = ConditionEventRecorder(Client(api), "me")
        events.on_change(before, cluster.get(Subnet, "default"))
        running = asyncio.create_task(events.run())
        await asyncio.sleep(5)
        running.cancel()
        return [(each["type"], each["reason"], each["regarding"]["name"]) for each in api.objects.values()]

    with Network(0) as network:
        assert network.run(run()) == [("Warning", "PodOutsideRange", "default")]
