"""A running Pod cannot change its address, so it gets the same one when its NetworkInterface is deleted."""

from dataclasses import replace

import pytest

from juneau.control.api import generated_names
from juneau.control.api.resources import AllocationLease, NetworkInterface, Pod, Subnet
from juneau.model.addressing import InstalledService
from tests.control.running_pods import set_running
from tests.manifests.manifest_text import pod, subnet, vpc

ADDRESS = "10.80.0.5"
LEASE = f"subnet-ip-a--{ADDRESS}"


async def start(cluster, name="p", pinned="", cidr="10.80.0.0/24"):
    await cluster.apply(vpc("shop"), subnet("a", "shop", cidr), pod(name, "a", pinned))
    await set_running(cluster, name)


async def assert_gets_its_address_back(cluster, name="p"):
    interface = generated_names.interface(name)
    lease = cluster.get(AllocationLease, LEASE).metadata.uid
    deleted = cluster.get(NetworkInterface, interface).metadata.uid
    await cluster.delete(NetworkInterface, interface)

    found = cluster.get(NetworkInterface, interface)
    assert found.metadata.uid != deleted
    assert (found.status.address, found.status.is_true("Ready")) == (ADDRESS, True)
    assert cluster.get(AllocationLease, LEASE).metadata.uid == lease, "the address was free for a moment"


@pytest.mark.parametrize("pinned", ["", ADDRESS])
@pytest.mark.parametrize("name", ["p", "its---interface-has-a-hash"])
async def test_if_a_service_waits_for_the_address(cluster, name, pinned):
    await start(cluster, name, pinned)
    await cluster.stop()
    services = (*cluster.installation.services, InstalledService("late", 5))
    cluster.installation = replace(cluster.installation, services=services)
    await cluster.start()
    await cluster.settled()

    await assert_gets_its_address_back(cluster, name)
    assert "late" not in [each.name for each in cluster.get(Subnet, "a").status.services]


async def test_if_another_pod_waits_for_an_address(cluster):
    await start(cluster, cidr="10.80.0.0/28")  # .5 to .14 are for Pods, except the proxy's .9
    await cluster.apply(*(pod(f"p{n}", "a") for n in range(8)))
    await cluster.apply(pod("waiting", "a"))
    assert cluster.state(NetworkInterface, "waiting.eth0").reason == "AddressPending"
    await assert_gets_its_address_back(cluster)


async def test_if_its_namespace_may_no_longer_use_the_subnet(cluster):
    await start(cluster)
    await cluster.apply(vpc("shop", "{allowedNamespaces: {matchLabels: {team: other}}}"))
    await assert_gets_its_address_back(cluster)
    assert cluster.state(NetworkInterface, "p.eth0", "NamespaceAllowed").status == "False"


@pytest.mark.parametrize("cluster", ["embedded"], indirect=True)
@pytest.mark.parametrize("end", ["deleted", "Succeeded"])
async def test_without_a_new_interface_the_address_is_kept_until_the_pod_ends(cluster, end):
    await start(cluster)
    cluster.forbidden = NetworkInterface  # as in a namespace that is being deleted
    await cluster.delete(NetworkInterface, "p.eth0")
    assert cluster.objects.get(AllocationLease, LEASE) is not None

    await (cluster.delete(Pod, "p") if end == "deleted" else set_running(cluster, "p", ADDRESS, end))
    assert cluster.objects.get(AllocationLease, LEASE) is None


async def test_a_pod_that_has_lost_its_address_is_not_said_to_be_in_another_network(cluster):
    """As after a restore of etcd, which has given the address to another Pod."""
    await start(cluster, "other")
    await cluster.apply(pod("p", "a"))
    await set_running(cluster, "p", ADDRESS)
    assert cluster.state(NetworkInterface, "p.eth0").message == (
        "Pod default/p has 10.80.0.5, which Subnet a no longer allocates to it:"
        " delete Pod default/p, and create it again"
    )

    await cluster.delete(Pod, "p")
    await cluster.apply(pod("p", "a"))
    await set_running(cluster, "p")
    assert cluster.state(NetworkInterface, "p.eth0").status == "True"
