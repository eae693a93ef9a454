"""Objects may be created and deleted in any order, as those of a Helm chart are."""

from __future__ import annotations

import asyncio

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from juneau.control.api.mutation.service_labels import PROXY_NAME
from juneau.control.api.resources import (
    USER_KINDS,
    DNSRecord,
    Namespace,
    Pod,
    RouteTable,
    Service,
    Subnet,
    TransitGatewayAttachment,
    TransitGatewayRouteTable,
    Vpc,
    VpcEndpoint,
    VpcPeering,
    creation_order,
)
from juneau.control.ipam_audit import audit
from juneau.control.store.interface import NotFound, Refused
from tests.control.cluster import Cluster
from tests.control.tenant_chart import BRIDGE, CHART, HUB, POOL, attachment, keys
from tests.manifests.manifest_text import ROUTING, endpoint, namespace, ours, plain_service, pod, subnet, vpc
from tests.stand_ins import node_view

AS_HELM = sorted(CHART, key=lambda each: (not isinstance(each, Service), each.kind))


def outcome(cluster):
    """Return the conditions and routes of all objects. Numbers depend on the order."""
    found = (
        each for kind in USER_KINDS if kind not in (Namespace, Pod) for each in cluster.objects.all(kind)
    )
    return {
        each.key: (
            {(c.type, c.status, c.reason) for c in each.status.conditions},
            getattr(each.status, "routes", ()),
        )
        for each in found
        if each.name != "kubernetes" and each.namespace != "juneau-system"
    }


async def install_and_remove(cluster, created, deleted, *, waits):
    """Return the outcome of the installation. `waits`: the controllers follow each change."""
    await cluster.settled()
    before = keys(cluster)
    for each in created:
        await (cluster.apply if waits else cluster.write)(each)
    await cluster.apply(pod("p", "a"))
    found = outcome(cluster)
    assert not audit(cluster.objects)
    for each in deleted:
        try:
            await cluster.store.delete(type(each), each.name, each.namespace)
        except NotFound:
            assert each.key == ("RouteTable", "blue", ""), "only it goes with its Vpc"
        await (cluster.settled() if waits else asyncio.sleep(0))
    await cluster.delete(Pod, "p")
    assert keys(cluster) == before
    return found


async def alone(created, deleted, *, waits):
    cluster = Cluster()
    await cluster.start()
    try:
        return await install_and_remove(cluster, created, deleted, waits=waits)
    finally:
        assert await cluster.stop() is None


@pytest.fixture(scope="module")
def in_order():
    found = asyncio.run(alone(sorted(CHART, key=creation_order), CHART, waits=True))
    waiting = {key for key, (conditions, _) in found.items() if any(c[1] != "True" for c in conditions)}
    assert waiting == {("VpcEndpoint", "e", "")}, "its Service has no Pod"
    return found


@settings(max_examples=15)
@given(st.permutations(CHART), st.permutations(CHART), st.booleans())
def test_every_order_has_the_same_result_and_leaves_nothing(in_order, created, deleted, waits):
    assert asyncio.run(alone(created, deleted, waits=waits)) == in_order


async def test_the_order_of_helm_works(in_order, cluster: Cluster):
    assert await install_and_remove(cluster, AS_HELM, AS_HELM, waits=False) == in_order


async def test_helm_cannot_delete_what_others_use(cluster: Cluster):
    await cluster.apply(CHART[0], subnet("mine", "blue"))
    with pytest.raises(Refused, match="used by Subnet mine"):
        await cluster.delete(Vpc, "blue")


async def test_what_waits_says_why_and_reaches_no_node(cluster: Cluster):
    await cluster.apply(*(each for each in CHART if each.kind not in ("Vpc", "TransitGateway", "DNSZone")))
    reasons = {
        (Subnet, "a"): "VpcNotFound",
        (RouteTable, "extra"): "VpcNotFound",
        (VpcPeering, "bridge"): "VpcNotFound",
        (TransitGatewayAttachment, "red"): "VpcNotFound",
        (TransitGatewayRouteTable, "spokes"): "TransitGatewayNotFound",
        (VpcEndpoint, "e"): "VpcUnavailable",
        (DNSRecord, "www"): "ZoneNotFound",
    }
    assert {each: cluster.state(*each).reason for each in reasons} == reasons
    web = cluster.get(Service, "web")
    assert (web.problem.reason, web.metadata.labels[PROXY_NAME]) == ("VpcNotFound", "juneau")
    view = node_view.view(cluster.objects)
    assert (list(view.subnets), view.attachments, view.endpoints) == (["default"], {}, {})
    assert not view.transit_tables["spokes"].routes


async def test_a_pod_is_refused_until_its_subnet_and_its_vpc_exist(cluster: Cluster):
    for missing, document in (("Subnet a", subnet("a", "blue")), ("Vpc blue", vpc("blue"))):
        with pytest.raises(Refused, match=f"there is no {missing}"):
            await cluster.apply(pod("p", "a"))
        await cluster.apply(document)
    await cluster.apply(pod("p", "a"))


async def test_a_subnet_does_not_use_the_later_table_of_another_vpc(cluster: Cluster):
    await cluster.apply(vpc("blue"), vpc("green"), subnet("a", "blue", more=", routeTable: extra"))
    assert cluster.state(Subnet, "a").reason == "RouteTableNotFound"
    await cluster.apply(ours("RouteTable", "extra", "{vpc: green}"))
    assert cluster.state(Subnet, "a").reason == "RouteTableForeign"
    assert "a" not in node_view.view(cluster.objects).subnets
    await cluster.apply(subnet("a", "blue"))
    assert cluster.state(Subnet, "a").status == "True"


@pytest.mark.parametrize("field", ["association: spokes", "propagations: [spokes]"])
async def test_an_attachment_does_not_use_the_later_table_of_another_gateway(cluster: Cluster, field):
    await cluster.apply(vpc("blue"), subnet("a", "blue"), HUB, attachment("blue"))
    await cluster.apply(attachment("blue", f", {field}"), ours("TransitGateway", "other", "{}"))
    await cluster.apply(ours("TransitGatewayRouteTable", "spokes", "{transitGateway: other}"))
    assert cluster.state(TransitGatewayAttachment, "blue").reason == "RouteTableForeign"
    assert not cluster.get(TransitGatewayRouteTable, "spokes").status.routes
    assert not node_view.view(cluster.objects).attachments


async def test_a_record_is_checked_against_its_later_zone(cluster: Cluster):
    await cluster.apply(ours("DNSRecord", "r", "{zone: z, name: web.cluster, sources: [{ip: 10.0.0.1}]}"))
    await cluster.apply(vpc("blue"), ours("DNSZone", "z", "{vpc: blue, domain: local}"))
    assert cluster.state(DNSRecord, "r").reason == "InvalidName"


async def test_settings_are_checked_against_those_of_the_later_vpc(cluster: Cluster):
    await cluster.apply(subnet("a", "blue", more=", virtualServices: {hello: {enabld: true}}"), vpc("blue"))
    state = cluster.state(Subnet, "a")
    assert (state.reason, "hello.enabld" in state.message) == ("InvalidSettings", True)


async def test_a_later_vpc_is_refused_if_its_pool_has_addresses_of_a_subnet(cluster: Cluster):
    await cluster.apply(subnet("a", "blue", "10.80.255.0/24"), endpoint("e", "blue"))
    with pytest.raises(Refused, match="overlaps Subnet a"):
        await cluster.apply(vpc("blue", POOL))
    await cluster.apply(vpc("blue"))
    assert cluster.state(VpcEndpoint, "e").reason == "EndpointPoolNotConfigured"


@pytest.mark.parametrize(
    ("first", "late", "end"),
    [
        ((vpc("blue", POOL),), subnet("late", "blue", "10.80.255.0/24"), vpc("blue")),
        ((vpc("blue", ROUTING),), subnet("late", "blue", "10.96.0.0/24"), vpc("blue")),
        ((vpc("blue"), vpc("green"), subnet("z", "green"), BRIDGE), subnet("late", "blue"), None),
    ],
    ids=["pool", "Services", "peer"],
)
async def test_a_subnet_that_slipped_past_admission_waits(cluster: Cluster, first, late, end):
    """It was created at the same moment as the other object."""
    await cluster.apply(*first)
    cluster.admits = False
    await cluster.apply(late)
    cluster.admits = True
    assert cluster.state(Subnet, "late").reason == "Overlapping"
    assert "late" not in node_view.view(cluster.objects).subnets
    await (cluster.apply(end) if end else cluster.delete(VpcPeering, "bridge"))
    assert cluster.state(Subnet, "late").status == "True"


@pytest.mark.parametrize(
    ("kind", "name", "link"),
    [(VpcPeering, "bridge", BRIDGE), (TransitGatewayAttachment, "green", attachment("green"))],
    ids=["peering", "attachment"],
)
async def test_a_connection_that_slipped_past_admission_waits(cluster: Cluster, kind, name, link):
    await cluster.apply(vpc("blue"), vpc("green"), subnet("a", "blue"), subnet("b", "green"))
    await cluster.apply(HUB, attachment("blue"))
    cluster.admits = False
    await cluster.apply(link)
    assert cluster.state(kind, name).reason == "Overlapping"
    assert cluster.state(TransitGatewayAttachment, "blue").status == "True", "what worked goes on"
    assert [route.vpc for route in cluster.get(TransitGatewayRouteTable, "hub").status.routes] == ["blue"]
    await cluster.delete(Subnet, "b")
    assert cluster.state(kind, name).status == "True"


async def test_a_service_gets_the_vpc_of_a_later_subnet(cluster: Cluster):
    await cluster.apply(namespace("early", "a"), plain_service("early"))
    for document, owner, reason in (
        (subnet("a", "blue"), "subnet:a", "SubnetNotFound"),
        (vpc("blue"), "blue", "VpcNotFound"),
        (vpc("blue", ROUTING), "blue", "ServiceRoutingDisabled"),
    ):
        web = cluster.get(Service, "web", "early")
        assert (web.vpc, web.problem.reason, web.metadata.labels[PROXY_NAME]) == (owner, reason, "juneau")
        await cluster.apply(document)
    web = cluster.get(Service, "web", "early")
    assert (web.problem, web.metadata.labels["juneau.loutres.me/in-vpc"]) == (None, "blue")


async def test_only_new_services_inherit_the_vpc_of_their_namespace(cluster: Cluster):
    await cluster.apply(vpc("blue"), vpc("green"), subnet("a", "blue"), subnet("b", "green"))
    await cluster.apply(namespace("older", ""), plain_service("older"), namespace("older", "a"))
    await cluster.apply(plain_service("older", "{version: '2'}"))
    web = cluster.get(Service, "web", "older")
    assert (web.vpc, web.metadata.labels) == ("default", {"version": "2"})

    await cluster.delete(Service, "web", "older")
    await cluster.apply(plain_service("older"), namespace("older", "b"))
    replaced = cluster.get(Service, "web", "older").with_metadata(annotations={}, labels={})
    web = await cluster.store.update(replaced)
    assert (web.vpc, web.metadata.labels[PROXY_NAME]) == ("blue", "juneau")
