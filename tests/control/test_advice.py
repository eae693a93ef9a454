"""A message that tells a user to delete or change something is followed word for word, and that cures it.

test_service_without_address.py does the same for the addresses of services, and test_ingress_resources.py and
test_pod_addresses.py for the reason NameTaken.
"""

import pytest

from juneau.control.api import resources as res
from juneau.control.api.admission.bandwidth import RECORD as BANDWIDTH_RECORD
from juneau.control.store.interface import Refused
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
from tests.manifests.manifest_text import backends, endpoint, ours, pod, subnet, vpc, with_ip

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
    assert "stays only while it runs: delete the Pod, or " in message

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


async def test_the_advice_for_limits_that_a_rollback_has_removed(cluster):
    [lost] = parse(vpc("shop"))
    await run(cluster, [unchecked(lost.with_metadata(annotations={BANDWIDTH_RECORD: "egress 10M"}))])
    stored = cluster.get(res.Vpc, "shop")
    [warning] = warnings_about(cluster, stored)
    assert f"or remove the annotation {BANDWIDTH_RECORD}" in warning

    others = {key: text for key, text in stored.metadata.annotations.items() if key != BANDWIDTH_RECORD}
    assert warnings_about(cluster, await cluster.store.update(stored.with_metadata(annotations=others))) == []
