"""A message that tells a user to delete or change something is followed word for word, and that cures it.

test_service_without_address.py does the same for the addresses of services, and test_ingress_resources.py and
test_pod_addresses.py for the reason NameTaken.
"""

import pytest

from juneau.control.api import resources as res
from juneau.control.api.admission import vpcs_subnets_route_tables
from juneau.control.api.conversion.storage_keys import annotation_of, key_of
from juneau.control.store.interface import Refused
from juneau.model.egress_addresses import MAX_PER_CLUSTER
from tests.control.cluster import node, parse
from tests.control.controller_manifests import (
    GATEWAY,
    GUEST,
    ONE_IP,
    POOL,
    PROVIDER,
    ZONE,
    attachment,
    record,
)
from tests.control.running_pods import member, set_running
from tests.manifests.manifest_text import ROUTING, backends, endpoint, ours, pod, subnet, vpc, with_ip

pytestmark = pytest.mark.parametrize("cluster", ["embedded"], indirect=True)

SHOP = (vpc("shop"), subnet("a", "shop"))
WEB = (with_ip("web"), backends("web"))
EGRESS = "{egressAddresses: [198.51.100.7]}"
CLOSED = vpc("shop", "{allowedNamespaces: {matchLabels: {team: other}}}")


def delete(kind, name):
    return lambda cluster: cluster.delete(kind, name)


def running(name, address=""):
    return lambda cluster: set_running(cluster, name, address)


def unchecked(*manifests):
    """Store objects that admission would refuse, as when two are created at the same moment."""

    async def step(cluster):
        cluster.admits = False
        await cluster.apply(*manifests)
        cluster.admits = True

    return step


def put(manifest):
    """Create the object, or update it. `apply` would replace a Pod by itself."""

    async def step(cluster):
        [new] = parse(manifest)
        old = cluster.objects.at(new.key)
        if old is None:
            await cluster.store.create(new)
        else:
            await cluster.store.update(old.with_metadata(annotations=new.metadata.annotations))

    return step


def with_egress_addresses(number, count=8):
    """Return a Vpc with egress addresses of its own. Eight are the most that a Vpc can have."""
    addresses = ", ".join(f"11.0.{number}.{last}" for last in range(1, count + 1))
    return vpc(f"v{number}", f"{{egressAddresses: [{addresses}]}}")


def ids(pool, last):
    return ours("AllocationPool", pool, f"{{type: number, number: {{min: 2, max: {last}}}}}")


async def run(cluster, steps):
    for step in steps:
        await (step(cluster) if callable(step) else cluster.apply(step))


def case(steps, reporter, advice, *cures):
    """Return a test case for each cure, which is a tuple of steps. `reporter` is a kind and a name."""
    return [
        pytest.param(steps, reporter, advice, cure, id=f"{reporter[0].__name__}: {advice[-60:]} {number}")
        for number, cure in enumerate(cures)
    ]


CONDITIONS = [
    *case(
        (*SHOP, unchecked(subnet("b", "shop", "10.80.0.128/25"))),
        (res.Subnet, "b"),
        "has addresses of Subnet a, which is older: delete one of the two",
        (delete(res.Subnet, "a"),),
    ),
    *case(
        (GUEST, ZONE, unchecked(ours("DNSZone", "z2", "{vpc: guest, domain: internal}"))),
        (res.DNSZone, "z2"),
        "DNSZone z has the domain internal too and is older: delete one of the two",
        (delete(res.DNSZone, "z"),),
    ),
    *case(
        (GUEST, ZONE, record("www", ONE_IP), unchecked(record("www2", ONE_IP))),
        (res.DNSRecord, "www2"),
        "DNSRecord www has the name www too and is older: delete one of the two",
        (delete(res.DNSRecord, "www"),),
    ),
    *case(
        (vpc("other"), unchecked(ours("RouteTable", "shop", "{vpc: other}"), vpc("shop"))),
        (res.Vpc, "shop"),
        "RouteTable shop belongs to Vpc other: delete it, because the main table needs this name",
        (delete(res.RouteTable, "shop"),),
    ),
    *case(
        (
            ours("TransitGateway", "other", "{}"),
            unchecked(ours("TransitGatewayRouteTable", "hub", "{transitGateway: other}"), GATEWAY),
        ),
        (res.TransitGateway, "hub"),
        "belongs to TransitGateway other: delete it, because the default table needs this name",
        (delete(res.TransitGatewayRouteTable, "hub"),),
    ),
    *case(
        (ids("vpc-id", 2), vpc("other"), vpc("shop")),
        (res.Vpc, "shop"),
        "raise its spec.number.max, or delete objects that have one",
        (ids("vpc-id", 3),),
        (delete(res.Vpc, "other"),),
    ),
    *case(
        (vpc("guest", POOL % "10.80.255.1/32"), *WEB, endpoint("e", "guest"), endpoint("late", "guest")),
        (res.VpcEndpoint, "late"),
        "add a CIDR to spec.endpointPool of Vpc guest, or delete a VpcEndpoint",
        (vpc("guest", POOL % "10.80.255.1/32, 10.80.255.2/32"),),
        (delete(res.VpcEndpoint, "e"),),
    ),
    *case(
        # A /28 has 11 addresses from .4 on, and two services have one each.
        (vpc("shop"), subnet("a", "shop", "10.80.0.0/28"), *(pod(f"p{n}", "a") for n in range(10))),
        (res.NetworkInterface, "p9.eth0"),
        "delete Pods in Subnet a, or use another Subnet",
        (delete(res.Pod, "p0"),),
        (subnet("b", "shop", "10.80.1.0/24"), delete(res.Pod, "p9"), pod("p9", "b")),
    ),
    *case(
        (*SHOP, pod("p", "a"), running("p"), unchecked(pod("q", "a", "10.80.0.5"))),
        (res.NetworkInterface, "q.eth0"),
        "10.80.0.5 is taken by Pod default/p: ask for another, or delete Pod default/p",
        (delete(res.Pod, "q"), pod("q", "a", "10.80.0.50")),
        (delete(res.Pod, "p"),),
    ),
    *case(
        (*SHOP, member("db-0"), running("db-0"), unchecked(pod("q", "a", "10.80.0.5"))),
        (res.NetworkInterface, "q.eth0"),
        "scale StatefulSet default/db down until Pod default/db-0 is gone,"
        " delete NetworkInterface default/db-0.eth0, and scale it up again",
        (delete(res.Pod, "db-0"), delete(res.NetworkInterface, "db-0.eth0"), member("db-0")),
    ),
    *case(
        (*SHOP, pod("p", "a"), running("p", "10.244.0.9")),
        (res.NetworkInterface, "p.eth0"),
        "is not in Subnet a: delete Pod default/p, and create it again",
        (delete(res.Pod, "p"), pod("p", "a"), running("p")),
    ),
    *case(
        (ours("NetworkInterface", "p.eth0", "{subnet: a, podRef: {name: p}}"),),
        (res.NetworkInterface, "p.eth0"),
        "Subnet a does not exist: create it",
        SHOP,
    ),
    *case(
        (node("n1", "192.0.2.1"), vpc("shop", PROVIDER % "a")),
        (res.Vpc, "shop"),
        "Subnet a does not exist: create it, or name another in spec.service.provider.natSourceSubnet",
        (subnet("a", "shop"),),
        (subnet("b", "shop"), vpc("shop", PROVIDER % "b")),
    ),
    *case(
        (vpc("other"), subnet("a", "other"), subnet("b", "shop"), vpc("shop", PROVIDER % "a")),
        (res.Vpc, "shop"),
        "name a Subnet of Vpc shop in spec.service.provider.natSourceSubnet",
        (vpc("shop", PROVIDER % "b"),),
    ),
    *case(
        (vpc("guest"), *WEB, unchecked(endpoint("e", "guest"))),
        (res.VpcEndpoint, "e"),
        "Vpc guest has no spec.endpointPool: add one with its cidrs",
        (GUEST,),
    ),
    *case(
        (GUEST, endpoint("e", "guest")),
        (res.VpcEndpoint, "e"),
        "Service default/web does not exist: create it",
        WEB,
    ),
    *case(
        (GUEST, ZONE, record("www", "{vpcEndpoint: {name: e}}")),
        (res.DNSRecord, "www"),
        "VpcEndpoint e does not exist: create it, or name another in vpcEndpoint",
        (*WEB, endpoint("e", "guest")),
        (*WEB, endpoint("f", "guest"), record("www", "{vpcEndpoint: {name: f}}")),
    ),
    *case(
        (GATEWAY, attachment("x", "a")),
        (res.TransitGatewayAttachment, "x"),
        "Vpc a does not exist: create it",
        (vpc("a"),),
    ),
]


@pytest.mark.parametrize(("steps", "reporter", "advice", "cure"), CONDITIONS)
async def test_the_advice_of_a_condition_makes_its_object_ready(cluster, steps, reporter, advice, cure):
    await run(cluster, steps)
    assert cluster.state(*reporter).status == "False"
    assert advice in cluster.state(*reporter).message

    await run(cluster, cure)
    assert cluster.state(*reporter).status == "True"


async def test_the_advice_for_a_pod_whose_namespace_may_no_longer_use_its_subnet(cluster):
    await run(cluster, (*SHOP, pod("p", "a"), running("p"), CLOSED))
    message = cluster.state(res.NetworkInterface, "p.eth0", "NamespaceAllowed").message
    assert "so the Pod has no network: delete the Pod, or " in message

    await cluster.delete(res.Pod, "p")
    assert cluster.objects.get(res.NetworkInterface, "p.eth0", "default") is None


REFUSALS = {
    "a pool that an endpoint uses": (
        (GUEST, endpoint("e", "guest")),
        vpc("guest"),
        "(delete VpcEndpoint e first)",
        (delete(res.VpcEndpoint, "e"),),
    ),
    "a CIDR that an endpoint uses": (
        (GUEST, endpoint("e", "guest")),
        vpc("guest", POOL % "10.80.254.0/28"),
        "or delete VpcEndpoint e first)",
        (delete(res.VpcEndpoint, "e"),),
    ),
    "another Subnet for a Pod": (
        (*SHOP, subnet("b", "shop", "10.80.1.0/24"), pod("p", "a")),
        put(pod("p", "b")),
        "(delete the Pod and create it again)",
        (delete(res.Pod, "p"),),
    ),
    "the egress address of another Vpc": (
        (vpc("other", EGRESS),),
        vpc("shop", EGRESS),
        "is assigned to Vpc other (remove it there first)",
        (vpc("other"),),
    ),
    "a Subnet that is in use": (
        (*SHOP, pod("p", "a")),
        delete(res.Subnet, "a"),
        "used by Pod default/p (delete what uses it first)",
        (delete(res.Pod, "p"),),
    ),
    "more egress addresses than a cluster can have": (
        [with_egress_addresses(number) for number in range(MAX_PER_CLUSTER // 8)],
        vpc("shop", "{egressAddresses: [203.0.113.7]}"),
        "(remove one that no NATGateway uses)",
        (with_egress_addresses(0, count=7),),
    ),
    "Service routing beside a Subnet in the Service CIDR": (
        (vpc("shop"), subnet("a", "shop", "10.96.0.0/24")),
        vpc("shop", ROUTING),
        "or replace the Subnet)",
        (delete(res.Subnet, "a"), subnet("a", "shop")),
    ),
}


@pytest.mark.parametrize(("steps", "change", "advice", "cure"), REFUSALS.values(), ids=REFUSALS)
async def test_after_the_advice_of_a_refusal_the_same_change_is_admitted(
    cluster, steps, change, advice, cure
):
    await run(cluster, steps)
    with pytest.raises(Refused) as refused:
        await run(cluster, [change])
    assert advice in str(refused.value)

    await run(cluster, (*cure, change))


def table(via):
    return ours("RouteTable", "t", f"{{vpc: shop, routes: [{{dst: 192.168.0.0/16, via: {{{via}}}}}]}}")


ROUTER = "router: {namespace: default, name: web}"
CORRECTIONS = {
    "an egress address twice": (
        vpc("shop", "{egressAddresses: [198.51.100.7, 198.51.100.7]}"),
        "(remove one of the two)",
        [vpc("shop", EGRESS)],
    ),
    "overlapping CIDRs of a pool": (
        vpc("shop", POOL % "10.80.255.0/28, 10.80.255.0/29"),
        "(remove one of the two)",
        [vpc("shop", POOL % "10.80.255.0/28"), vpc("shop", POOL % "10.80.255.0/29")],
    ),
    "overlapping routed CIDRs": (
        vpc("default", "{routedCIDRs: [10.64.0.0/16, 10.64.0.0/17]}"),
        "(remove one of the two)",
        [vpc("default", "{routedCIDRs: [10.64.0.0/16]}"), vpc("default", "{routedCIDRs: [10.64.0.0/17]}")],
    ),
    "a router in a route of another type": (
        table(f"type: blackhole, {ROUTER}"),
        "(remove it, or set via.type to router)",
        [table("type: blackhole"), table(f"type: router, {ROUTER}")],
    ),
}


@pytest.mark.parametrize(("wrong", "advice", "corrections"), CORRECTIONS.values(), ids=CORRECTIONS)
async def test_a_manifest_that_is_corrected_as_advised_is_admitted(cluster, wrong, advice, corrections):
    await run(cluster, SHOP)
    with pytest.raises(Refused) as refused:
        await run(cluster, [wrong])
    assert advice in str(refused.value)

    await run(cluster, corrections)


WARNINGS = {
    "upstreams beside allowedDomains": (
        (unchecked(vpc("shop", "{virtualServices: {dns: {upstreams: [198.51.100.53]}}}")),),
        ours("NATGateway", "out", "{vpc: shop, allowedDomains: [example.org]}"),
        "(remove its spec.virtualServices.dns.upstreams)",
        (vpc("shop"),),
    ),
    "an egress address that its Vpc lacks": (
        (vpc("shop"),),
        ours("NATGateway", "out", "{vpc: shop, egressAddress: 198.51.100.7}"),
        "(add it to spec.egressAddresses of the Vpc)",
        (vpc("shop", EGRESS),),
    ),
}


def warnings_about(cluster, new):
    return [str(each) for each in cluster.warn(cluster.objects, new, cluster.objects.at(new.key))]


@pytest.mark.parametrize(("steps", "change", "advice", "cure"), WARNINGS.values(), ids=WARNINGS)
async def test_after_the_advice_of_a_warning_the_same_change_gets_none(cluster, steps, change, advice, cure):
    await run(cluster, steps)
    [warning] = warnings_about(cluster, *parse(change))
    assert advice in warning

    await run(cluster, cure)
    assert warnings_about(cluster, *parse(change)) == []


async def test_the_advice_for_a_backup_that_is_applied_over_a_newer_vpc(cluster):
    await run(cluster, [vpc("shop")])
    first = cluster.get(res.Vpc, "shop")
    backup = parse(vpc("shop"))[0].with_metadata(annotations=annotation_of(first))
    await run(cluster, [delete(res.Vpc, "shop"), vpc("shop")])
    newer_key = key_of(cluster.get(res.Vpc, "shop"))
    [warning] = warnings_about(cluster, backup)
    assert "delete the Vpc and then apply the backup" in warning
    assert f"services then no longer find the data of {newer_key}" in warning

    await run(cluster, [delete(res.Vpc, "shop"), backup])
    assert key_of(cluster.get(res.Vpc, "shop")) == key_of(first)


async def test_the_advice_for_a_new_pod_in_a_subnet_that_is_being_deleted(cluster):
    # Only a deployment tool, such as Helm, may delete a Subnet that is in use.
    release = {"meta.helm.sh/release-name": "shop", "meta.helm.sh/release-namespace": "default"}
    of_helm = parse(subnet("a", "shop"))[0].with_metadata(annotations=release)
    await run(cluster, (vpc("shop"), of_helm, pod("p", "a"), delete(res.Subnet, "a")))
    [warning] = warnings_about(cluster, *parse(pod("q", "a")))
    assert "delete its Pods, wait until it is gone, and create it again" in warning

    await cluster.delete(res.Pod, "p")
    assert cluster.objects.get(res.Subnet, "a") is None
    await run(cluster, SHOP)
    assert warnings_about(cluster, *parse(pod("q", "a"))) == []


async def test_the_advice_for_a_grant_that_would_outlive_its_vpc(cluster):
    await run(cluster, (vpc("shop"), with_ip("web", owner="shop")))
    shop = cluster.get(res.Vpc, "shop")
    [warning] = cluster.warn(cluster.objects, None, shop)
    assert "Service default/web still belongs to it" in str(warning)
    assert "change or delete it" in str(warning)

    await cluster.delete(res.Service, "web")
    assert cluster.warn(cluster.objects, None, shop) == []


async def test_the_advice_for_a_vpc_with_too_many_subnets(cluster, monkeypatch):
    monkeypatch.setattr(vpcs_subnets_route_tables, "MAX_SUBNETS", 1)
    await run(cluster, SHOP)
    second = subnet("b", "shop", "10.80.1.0/24")
    with pytest.raises(Refused, match=r"\(delete one, or use another Vpc\)"):
        await run(cluster, [second])

    await run(cluster, (vpc("other"), subnet("c", "other", "10.80.1.0/24")))
    await run(cluster, (delete(res.Subnet, "a"), second))
