"""A service is installed on a cluster that is in use, and a Subnet has no address for it."""

from dataclasses import replace

import pytest

from juneau.control.api.admission import Admission
from juneau.control.api.resources import NetworkInterface, Pod, ServiceNATAttachment, Subnet
from juneau.model.addressing import InstalledService, PodFile
from tests.control.cluster import Cluster, node, parse
from tests.control.controller_manifests import PROVIDER
from tests.control.running_pods import member, set_running
from tests.manifests.manifest_text import pod, subnet, vpc

DNS = InstalledService("dns", 2)
CONTAINER = "{containers: [{name: main, image: app}]}"
SHOP = (vpc("shop"), subnet("a", "shop"))
EFFECT = "so the Pod cannot reach it, and gets none of its variables or files"

embedded = pytest.mark.parametrize("cluster", ["embedded"], indirect=True)


def late(offset, name="late"):
    return InstalledService(
        name, offset, PodFile(f"/etc/{name}/at", "{address}"), {name.upper(): "{address}"}
    )


async def install(cluster: Cluster, *services, **settings):
    await cluster.stop()
    cluster.installation = replace(cluster.installation, services=(DNS, *services), **settings)
    await cluster.start()
    await cluster.settled()


def admit(cluster, namespace="default", installation=None):
    """Return the variables, the volumes and the warnings that a new Pod of Subnet `a` gets."""
    [new] = parse(pod("new", "a", spec=CONTAINER))
    new = new.with_metadata(namespace=namespace)
    admission = Admission(installation or cluster.installation)
    warnings = []
    made = admission(cluster.objects, new, None, warnings)
    assert admission.too_early(cluster.objects, made) == ""
    variables = {each.name: each.value for each in made.spec.containers[0].env}
    return variables, [each.name for each in made.spec.volumes], [str(each) for each in warnings]


def listed(cluster):
    """Return the addresses with which DNS answers the names of services."""
    return {
        each.name: each.address for each in cluster.get(Subnet, "a").status.services if each.name != "dns"
    }


def advice(cluster):
    state = cluster.state(Subnet, "a")
    assert (state.status, state.reason) == ("True", "ServiceWithoutAddress")
    return state.message.partition(": ")[2]


def assert_cured(cluster, address):
    assert listed(cluster) == {"late": address}
    assert (cluster.state(Subnet, "a").reason, cluster.state(Subnet, "a").message) == (
        "ReconcileSucceeded",
        "",
    )
    assert admit(cluster) == ({"LATE": address}, ["juneau-files-0"], [])


async def test_nothing_leads_to_the_pod_that_has_the_address_until_that_pod_is_deleted(cluster):
    await cluster.apply(*SHOP, pod("p", "a"))
    await install(cluster, late(5))  # .4 was that of the service `hello`, so the Pod has .5

    cause = "because Pod default/p had 10.80.0.5 before it"
    assert listed(cluster) == {}
    assert cluster.state(Subnet, "a").message == f"service late has no address, {cause}: delete Pod default/p"
    hint = "delete Pod default/p; then create this Pod again"
    assert admit(cluster) == (
        {},
        [],
        [f"service late has no address in Subnet a, {cause}, {EFFECT} ({hint})"],
    )

    await cluster.store.delete(Pod, "p", "default")
    await cluster.settled()
    assert_cured(cluster, "10.80.0.5")


async def test_the_warning_does_not_name_a_pod_of_another_namespace(cluster):
    await cluster.apply(*SHOP, pod("secret-project", "a"))
    await install(cluster, late(5))
    [warning] = admit(cluster, namespace="other")[2]
    assert "because a Pod of another namespace had that address before it" in warning
    assert "secret-project" not in warning


async def test_a_disabled_service_asks_for_no_deletion(cluster):
    await cluster.apply(vpc("shop", "{virtualServices: {hello: {enabled: false}}}"), SHOP[1], pod("p", "a"))
    await install(cluster, late(4, "hello"))
    assert (cluster.state(Subnet, "a").message, admit(cluster)) == ("", ({}, [], []))


@embedded
async def test_the_advice_for_a_pod_of_a_stateful_set(cluster):
    await cluster.apply(*SHOP, member("db-0"))
    await set_running(cluster, "db-0")
    await install(cluster, late(5))
    assert advice(cluster) == (
        "scale StatefulSet default/db down until Pod default/db-0 is gone,"
        " delete NetworkInterface default/db-0.eth0, and scale it up again"
    )

    await cluster.delete(Pod, "db-0")
    await cluster.delete(NetworkInterface, "db-0.eth0")
    await cluster.apply(member("db-0"))
    assert_cured(cluster, "10.80.0.5")
    assert cluster.state(NetworkInterface, "db-0.eth0").status == "True"


@embedded
async def test_the_advice_for_an_address_that_a_stateful_set_has_kept(cluster):
    await cluster.apply(*SHOP, member("db-0"))
    await cluster.delete(Pod, "db-0")
    await install(cluster, late(5))
    assert advice(cluster) == "delete NetworkInterface default/db-0.eth0"

    await cluster.delete(NetworkInterface, "db-0.eth0")
    assert_cured(cluster, "10.80.0.5")


async def test_the_advice_for_a_pod_with_a_fixed_address(cluster):
    await cluster.apply(*SHOP, pod("p", "a", "10.80.0.20"))
    await install(cluster, late(20))
    assert advice(cluster) == (
        "change the annotation juneau.loutres.me/address in the manifest of Pod default/p,"
        " and delete Pod default/p"
    )

    await cluster.delete(Pod, "p")
    await cluster.apply(pod("p", "a", "10.80.0.21"))
    assert_cured(cluster, "10.80.0.20")


async def test_the_advice_for_the_snat_address_of_a_node(cluster):
    await cluster.apply(node("n1", "192.0.2.1"), vpc("shop", PROVIDER % "a"), subnet("a", "shop"))
    address = cluster.get(ServiceNATAttachment, "n1--shop").status.assigned_ip  # .4 if it was before `hello`
    await install(cluster, late(int(address.removeprefix("10.80.0."))))
    assert advice(cluster) == "delete ServiceNATAttachment n1--shop"

    await cluster.delete(ServiceNATAttachment, "n1--shop")
    assert_cured(cluster, address)
    assert cluster.state(ServiceNATAttachment, "n1--shop").status == "True"


async def test_the_advice_for_an_offset_outside_the_subnet(cluster):
    await cluster.apply(*SHOP)
    await install(cluster, late(300))
    assert advice(cluster) == "remove the service's offset, so that each Subnet chooses a free address"
    variables, volumes, [warning] = admit(cluster)
    assert (variables, volumes) == ({}, [])
    assert "because 10.80.0.0/24 has no address for the offset 300" in warning

    await install(cluster, late(None))
    assert_cured(cluster, "10.80.0.5")  # .4 stays recorded for the service `hello`


async def test_a_service_keeps_its_address_when_its_offset_is_removed(cluster):
    """Otherwise the variables of running Pods would lead to the next Pod that gets the old address."""
    await cluster.apply(*SHOP)
    await install(cluster, late(20))
    await install(cluster, late(None))
    assert_cured(cluster, "10.80.0.20")
    assert cluster.get(Subnet, "a").status.condition("AddressKept") is None


async def test_a_service_gets_nothing_where_another_package_has_its_offset(cluster):
    await cluster.apply(*SHOP)
    await install(cluster, late(20, "hello"), late(20), outranked_by={"late": ["hello"]})
    assert listed(cluster) == {"hello": "10.80.0.20"}
    variables, _, [warning] = admit(cluster)
    assert variables == {"HELLO": "10.80.0.20"}
    assert "because service hello of another package has the offset 20 too" in warning

    await cluster.apply(vpc("shop", "{virtualServices: {hello: {enabled: false}}}"))
    assert_cured(cluster, "10.80.0.20")


async def test_a_full_subnet_stays_ready_and_gives_the_service_its_next_free_address(cluster):
    # Of a /28, the gateway, DNS and NTP leave .4 to .14. The service `hello` takes .4.
    await install(cluster, InstalledService("hello"))
    await cluster.apply(vpc("shop"), subnet("a", "shop", "10.80.0.0/28"), pod("p", "a"))
    await cluster.apply(*(pod(f"p{n}", "a") for n in range(9)))
    await install(cluster, InstalledService("hello"), late(None))
    assert advice(cluster) == "delete a Pod in Subnet a, or disable the service there"
    variables, _, [warning] = admit(cluster)
    assert variables == {}
    assert "because all addresses of 10.80.0.0/28 are in use" in warning

    await cluster.delete(Pod, "p")
    assert listed(cluster) == {"hello": "10.80.0.4", "late": "10.80.0.5"}
    assert admit(cluster) == ({"LATE": "10.80.0.5"}, ["juneau-files-0"], [])


async def test_a_webhook_that_is_ahead_of_the_controller_gives_no_address_that_a_pod_may_still_get(cluster):
    await cluster.apply(*SHOP)
    newer = replace(cluster.installation, services=(DNS, late(5)))
    variables, _, [warning] = admit(cluster, installation=newer)
    assert variables == {}
    assert "because juneau's controller has not reserved 10.80.0.5 for it" in warning


@embedded
async def test_a_pod_that_is_created_together_with_its_subnet_gets_the_variable(cluster):
    await install(cluster, late(5))
    await cluster.stop()
    await cluster.write(*SHOP)
    assert admit(cluster) == ({"LATE": "10.80.0.5"}, ["juneau-files-0"], [])
    await cluster.start()
