"""With strict tenancy, a new Subnet has no address of the cluster network."""

from __future__ import annotations

from contextlib import AsyncExitStack
from ipaddress import IPv4Network

import pytest

from juneau.control.api.resources import Node, Subnet
from juneau.control.store.interface import Refused
from juneau.model.tenant_trust import Tenancy
from tests.control.cluster import Cluster, node, parse
from tests.manifests.manifest_text import subnet, vpc

OVERLAPS = {
    "10.244.7.0/24": "Pod range 10.244.0.0/16",
    "100.64.0.0/16": "Pod range 100.64.0.0/10",
    "10.96.0.0/24": "Service CIDR 10.96.0.0/12",
    "192.168.0.0/24": "address 192.168.0.5 of Node n1",
    "169.254.169.0/24": "metadata range 169.254.0.0/16",
    "10.250.0.0/24": "endpoint pool 10.250.0.0/28 of Vpc default",
}
DEFAULT = "{service: {provider: {natSourceSubnet: default}}, endpointPool: {cidrs: [10.250.0.0/28]}}"


@pytest.fixture(params=["embedded", pytest.param("kubernetes", marks=pytest.mark.api)])
async def start(request):
    async with AsyncExitStack() as stack:

        async def start(tenancy: Tenancy) -> Cluster:
            options = {"tenancy": tenancy, "extra_pod_cidrs": [IPv4Network("100.64.0.0/10")]}
            if request.param == "embedded":
                cluster = Cluster(**options)
            else:
                from tests.control.kubernetes_cluster import KubernetesCluster

                installed = request.getfixturevalue("installed")
                cluster = await stack.enter_async_context(KubernetesCluster(installed, **options))
            await cluster.start()
            stack.push_async_callback(cluster.stop)
            await cluster.apply(node("n1", "192.168.0.5"), vpc("default", DEFAULT), vpc("blue"))
            return cluster

        yield start


async def test_it_is_refused_and_without_webhooks_it_gets_no_addresses(start):
    cluster = await start(Tenancy(strict=True))
    for number, (cidr, named) in enumerate(OVERLAPS.items()):
        cluster.admits = True
        with pytest.raises(Refused, match=rf"{named}.*tenancy\.allowSubnetOverlap"):
            await cluster.write(subnet("refused", "blue", cidr))
        cluster.admits = False
        await cluster.apply(subnet(f"s{number}", "blue", cidr))
        assert cluster.get(Subnet, f"s{number}").status.vni == 0
        assert named in cluster.state(Subnet, f"s{number}").message
    await cluster.delete(Node, "n1")
    assert cluster.state(Subnet, "s3").status == "True"


async def test_a_subnet_that_works_stays_ready_and_editable(start):
    cluster = await start(Tenancy(strict=True))
    await cluster.apply(subnet("a", "blue", "192.168.1.0/24"))
    await cluster.apply(node("n2", "192.168.1.5"))
    await cluster.apply(subnet("a", "blue", "192.168.1.0/24", ", allowedNamespaces: {matchLabels: {a: b}}"))
    assert cluster.state(Subnet, "a").status == "True"


@pytest.mark.parametrize(
    "tenancy", [Tenancy(), Tenancy(True, allow_subnet_overlap=True)], ids=["default", "allowed"]
)
async def test_otherwise_it_works_with_a_warning(start, tenancy):
    cluster = await start(tenancy)
    (warning,) = cluster.warn(cluster.objects, parse(subnet("a", "blue", "10.244.7.0/24"))[0], None)
    assert "may reach the wrong host" in warning.cause
    await cluster.apply(*(subnet(f"s{number}", "blue", cidr) for number, cidr in enumerate(OVERLAPS)))
    assert {cluster.state(Subnet, f"s{number}").status for number in range(len(OVERLAPS))} == {"True"}
