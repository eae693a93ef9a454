"""A restore gives back the same addresses and routes, in any order. tests/e2e restores a whole cluster."""

from __future__ import annotations

import random

import pytest

from juneau.control.api import resources as res
from juneau.control.api.conversion import recorded_addresses
from juneau.control.api.resources import NetworkInterface, Pod, RouteTable, Subnet, VpcEndpoint
from juneau.control.apply import apply
from juneau.control.ipam_audit import audit
from juneau.control.store.embedded import EmbeddedStore
from juneau.control.store.interface import AlreadyExists, Refused
from tests.control.cluster import Cluster, node, parse
from tests.control.running_pods import member
from tests.manifests.manifest_text import endpoint, ours, pod, service, subnet, vpc
from tests.timing.waiting import until

embedded = pytest.mark.parametrize("cluster", ["embedded"], indirect=True)

POOL = "endpointPool: {cidrs: [10.80.255.0/28]}"
PROVIDER = "service: {provider: {natSourceSubnet: %s}}"
ROUTES = "{vpc: shop, routes: [{dst: 192.0.2.0/24, via: {type: blackhole}}]}"
INGRESS = "{vpc: default, service: {namespace: default, name: web}, ingress: true}"
ALLOCATED = "juneau.loutres.me/allocated"


def named(name, address):
    return endpoint(name, "shop").replace("{vpc: ", f"{{address: {address}, vpc: ")


async def build(cluster: Cluster):
    """No address is the lowest free one."""
    off = ", virtualServices: {hello: {enabled: false}}"
    await cluster.apply(
        node("n1", "192.0.2.1"),
        vpc("default", f"{{{PROVIDER % 'default'}, endpointPool: {{cidrs: [10.9.0.0/28]}}}}"),
        vpc("shop", f"{{{POOL}, {PROVIDER % 'a'}}}"),
        subnet("a", "shop", more=off),
        service("web", "{clusterIP: 10.96.0.80, ports: [{port: 80}]}"),
    )
    await cluster.apply(pod("gone", "a"), endpoint("gone", "shop"), endpoint("gone-too", "default"))
    await cluster.apply(subnet("a", "shop"), ours("RouteTable", "shop", ROUTES))
    billing = endpoint("billing", "shop").replace("{vpc: ", "{dnsNames: ['*.billing.example'], vpc: ")
    for each in (endpoint("orders", "shop"), billing, ours("VpcEndpoint", "in", INGRESS)):
        await cluster.apply(each)
    await cluster.apply(pod("web-1", "a"), pod("web-2", "a"))
    if isinstance(cluster.store, EmbeddedStore):
        await cluster.apply(member("db-1"), member("db-0"))
    for kind, name in ((Pod, "gone"), (VpcEndpoint, "gone"), (VpcEndpoint, "gone-too")):
        await cluster.delete(kind, name)


def network(cluster: Cluster):
    objects = cluster.objects
    return (
        {each.name: each.status.address for each in objects.all(VpcEndpoint)},
        {each.name: each.status.services for each in objects.all(Subnet)},
        {each.name: each.status.address for each in objects.all(NetworkInterface) if "db" in each.name},
        {each.name: each.spec.routes for each in objects.all(RouteTable)},
        [each.endpoints[0].addresses for each in objects.all(res.EndpointSlice) if "web-juneau" in each.name],
        cluster.state(VpcEndpoint, "in", "IngressServiceCreated").status,
    )


def back_up(cluster: Cluster, *, keeps_owners: bool):
    """The Pods of a Deployment come back under other names, so their interfaces are left over."""
    found = [each for kind in res.ALL if kind is not res.Namespace for each in cluster.objects.all(kind)]
    for each in found:
        if each.name == "kubernetes" or each.namespace not in ("", "default"):
            continue
        if isinstance(each, res.EndpointSlice) and "web-juneau" not in each.name:
            continue
        if isinstance(each, Pod) and "web" in each.name:
            each = each.with_metadata(name=f"new-{each.name}")
        owners = each.metadata.owner_references if keeps_owners or isinstance(each, Pod) else ()
        yield each.with_metadata(uid="", resource_version="", owner_references=owners)
    fields = "nodeName: gone, subnet: a, address: 10.80.0.9, macAddress: '02:00:0a:50:00:09'"
    spec = f"{{{fields}, podRef: {{name: web-1, uid: '1'}}, hostInterface: a}}"
    yield from parse(ours("NetworkEndpoint", "web-1.eth0", spec))


async def lose_everything(cluster: Cluster):
    await cluster.stop()
    if isinstance(cluster.store, EmbeddedStore):
        cluster.store = cluster.controllers = EmbeddedStore(cluster.admit)
    else:
        await cluster.clean()
    await cluster.start()


async def restore(cluster: Cluster, items, *, is_slow: bool):
    """What controllers have made meanwhile is skipped, as by Velero, unless users write that kind."""
    refused = []
    for each in items:
        try:
            await cluster.store.create(each)
        except AlreadyExists:
            if issubclass(type(each), res.CustomResource) and type(each) in res.USER_KINDS:
                await apply(cluster.store, each.with_metadata(uid="exported"))
        except Refused:  # a Pod before its Subnet, or a VpcEndpoint before the pool of Vpc default
            refused.append(each)
        if is_slow:
            await cluster.settled()
    await cluster.settled()
    for each in refused:
        await cluster.store.create(each)
    await cluster.settled()


async def check_restore(cluster: Cluster, arrange, *, keeps_owners: bool, is_slow: bool):
    await build(cluster)
    before, items = network(cluster), list(back_up(cluster, keeps_owners=keeps_owners))
    arrange(items)
    await lose_everything(cluster)
    await restore(cluster, items, is_slow=is_slow)

    async def is_complete():
        await cluster.settled()
        return all(each.status.address for each in cluster.objects.all(NetworkInterface)) and not audit(
            cluster.objects
        )

    await until(is_complete)
    assert network(cluster) == before
    pods = {each.name for each in cluster.objects.all(Pod) if each.namespace == "default"}
    assert {each.spec.pod_ref.name for each in cluster.objects.all(NetworkInterface)} == pods
    assert not cluster.objects.all(res.NetworkEndpoint)
    assert not [each for kind in (Subnet, VpcEndpoint) for each in cluster.objects.all(kind) if moved(each)]


def moved(resource):
    return resource.status.condition("AddressKept")


@pytest.mark.parametrize("keeps_owners", [True, False], ids=["kubectl", "velero"])
async def test_in_the_order_of_the_kinds_names(cluster: Cluster, keeps_owners):
    def arrange(items):
        items.sort(key=lambda each: each.plural)

    await check_restore(cluster, arrange, keeps_owners=keeps_owners, is_slow=False)


@embedded
@pytest.mark.parametrize("seed", range(16))
async def test_in_any_order(cluster: Cluster, seed):
    shuffle = random.Random(seed).shuffle
    await check_restore(cluster, shuffle, keeps_owners=bool(seed & 1), is_slow=bool(seed & 2))


@embedded
async def test_a_stateful_set_that_is_restored_alone_gets_its_addresses_unless_one_is_taken(cluster: Cluster):
    await cluster.apply(vpc("shop"), subnet("a", "shop"), member("db-0"), member("db-1"))
    before = {each.name: each.status.address for each in cluster.objects.all(NetworkInterface)}
    for name in ("db-0", "db-1"):
        await cluster.delete(Pod, name)
        await cluster.delete(NetworkInterface, f"{name}.eth0")
    await cluster.stop()  # a new controller knows no reuse delay
    await cluster.start()
    await cluster.apply(pod("pinned", "a", before["db-1.eth0"]), pod("other", "a"))
    await cluster.apply(member("db-1"), member("db-0"))
    kept, changed = (cluster.get(NetworkInterface, name) for name in before)
    assert (kept.status.address, moved(kept)) == (before["db-0.eth0"], None)
    assert f"was {before['db-1.eth0']}, which is taken" in moved(changed).message
    assert changed.status.address in recorded_addresses.record_of(cluster.get(Subnet, "a")).addresses


@embedded
async def test_a_full_subnet_uses_recorded_addresses_too(cluster: Cluster):
    await cluster.apply(vpc("shop"), subnet("a", "shop", "10.80.0.0/28"), member("db-0"))
    await cluster.delete(Pod, "db-0")
    await cluster.delete(NetworkInterface, "db-0.eth0")
    await cluster.stop()
    await cluster.start()
    free = cluster.get(res.AllocationPool, "subnet-ip-a").status
    await cluster.apply(*(pod(f"p{n}", "a") for n in range(free.capacity - free.allocated)))
    assert all(each.status.address for each in cluster.objects.all(NetworkInterface))


@embedded
async def test_a_record_is_bounded_and_prefers_pods_that_exist(cluster: Cluster, monkeypatch):
    monkeypatch.setattr(recorded_addresses, "MOST_RECORDED", 3)  # the service hello has one entry
    await cluster.apply(vpc("shop"), subnet("a", "shop"))
    for number in range(3):
        await cluster.apply(member(f"db-{number}"))
    assert "1 addresses" in cluster.state(res.AllocationPool, "subnet-ip-a", "WithinLimits").message
    await cluster.delete(Pod, "db-0")
    await cluster.delete(NetworkInterface, "db-0.eth0")
    assert not cluster.get(res.AllocationPool, "subnet-ip-a").status.condition("WithinLimits")
    recorded = recorded_addresses.record_of(cluster.get(Subnet, "a")).addresses
    assert recorded == {"10.80.0.4", "10.80.0.6", "10.80.0.7"}


@pytest.mark.parametrize("text", ["", "nonsense", "service/hello=10.80.0.999,=,a=b=c", "1" * 300])
async def test_an_edited_record_does_no_harm_and_is_written_again(cluster: Cluster, text):
    documents = parse(subnet("a", "shop")) + parse(endpoint("e", "shop"))
    await cluster.apply(
        vpc("shop", f"{{{POOL}}}"), *(each.with_metadata(annotations={ALLOCATED: text}) for each in documents)
    )
    assert cluster.get(VpcEndpoint, "e").metadata.annotations[ALLOCATED] == "10.80.255.2"
    assert "service/hello=10.80.0.4" in cluster.get(Subnet, "a").metadata.annotations[ALLOCATED]


async def test_an_endpoint_whose_address_was_taken_says_so_until_it_names_one(cluster: Cluster):
    await cluster.apply(vpc("shop", f"{{{POOL}}}"), endpoint("orders", "shop"))
    saved = cluster.get(VpcEndpoint, "orders")
    await cluster.delete(VpcEndpoint, "orders")
    await cluster.apply(endpoint("billing", "shop"))
    await cluster.apply(saved)
    state = cluster.state(VpcEndpoint, "orders", "AddressKept")
    assert (state.status, state.reason) == ("False", "AddressChanged")
    assert "was 10.80.255.2" in state.message
    assert "is 10.80.255.3 now" in state.message
    await cluster.apply(named("billing", "10.80.255.9"))
    await cluster.apply(named("orders", "10.80.255.2"))
    found = {each.name: (each.status.address, moved(each)) for each in cluster.objects.all(VpcEndpoint)}
    assert found == {"orders": ("10.80.255.2", None), "billing": ("10.80.255.9", None)}


async def test_an_endpoint_gets_the_address_that_it_names_before_one_that_names_none(cluster: Cluster):
    await cluster.apply(endpoint("any", "shop"), named("first", "10.80.255.2"))
    await cluster.apply(vpc("shop", f"{{{POOL}}}"))
    assert cluster.get(VpcEndpoint, "first").status.address == "10.80.255.2"
    for address, cause in (
        ("10.80.255.3", "taken by VpcEndpoint any"),
        ("10.80.255.1", "not a usable address of Vpc shop's pool 10.80.255.0/28"),
        ("10.80.0.999", "not a usable address"),
    ):
        with pytest.raises(Refused, match=cause):
            await cluster.write(named("second", address))


async def test_a_freed_address_of_vpc_default_goes_at_once_only_to_the_same_endpoint(cluster: Cluster):
    await cluster.apply(vpc("default", f"{{{PROVIDER % 'default'}, {POOL}}}"), endpoint("a", "default"))
    saved = cluster.get(VpcEndpoint, "a")
    await cluster.delete(VpcEndpoint, "a")
    await cluster.apply(named("b", saved.status.address).replace("shop", "default"))
    assert "in use by another object less than 10 minutes ago" in cluster.state(VpcEndpoint, "b").message
    await cluster.delete(VpcEndpoint, "b")
    await cluster.apply(saved)
    assert cluster.get(VpcEndpoint, "a").status.address == saved.status.address
