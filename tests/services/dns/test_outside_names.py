"""DNS goes no further than the Subnet's egress."""

from dataclasses import replace
from ipaddress import IPv4Network

import dns.rcode
import pytest

from juneau.model import change_impact
from juneau.model.cluster import Route, Vpc
from juneau.model.ids import TenantId
from juneau.model.name_grants import GatewayNames, NameRule, OpenGateway
from juneau.services.built_in.dns.diagnostic_requests import Inspector
from tests.services.dns.dns_cluster import ALPHA, routes_to, subnet
from tests.services.dns.grants_rig import ADDRESS, RULE, WWW, any_name
from tests.services.dns.grants_rig import node as node

OTHER = "data.other.test."
REVERSE = "1.0.0.11.in-addr.arpa."
NAMES = WWW, OTHER, REVERSE


async def forwarded(node, tenant=ALPHA, tcp=False):
    """Return the names that resolve, after checking that the upstream server has seen no other."""
    node.server.asked.clear()
    found = [name for name in NAMES if (await node.ask(name, tenant=tenant, tcp=tcp)).rcode() == 0]
    assert {str(query.question[0].name) for query, _ in node.server.asked} <= set(found)
    return found


def table(via, target=""):
    return replace(routes_to("alpha"), routes=(Route(IPv4Network("0.0.0.0/0"), via, target),))


@pytest.mark.parametrize("tcp", [False, True])
@pytest.mark.parametrize(
    ("routes", "expected"),
    [
        (routes_to("alpha"), ()),
        (routes_to("alpha", "out"), (WWW,)),
        (routes_to("alpha", "alpha"), NAMES),
        (routes_to("alpha", "out", "alpha"), NAMES),
        (routes_to("alpha", "deleted"), ()),
        (routes_to("alpha", "beta"), ()),
        (replace(routes_to("alpha", "alpha"), vpc="beta"), ()),
        (table("router", "default/vpn"), NAMES),
        (table("blackhole"), ()),
        (table("vpcPeering", "beta-net"), ()),
        (table("transitGateway", "hub"), ()),
    ],
)
async def test_the_routes_decide(node, routes, expected, tcp):
    node.put(routes)
    assert await forwarded(node, tcp=tcp) == list(expected)
    assert node.events["dns.denied"] == len(node.denied) == len(NAMES) - len(expected)


@pytest.mark.parametrize(
    ("of_vpc", "of_subnet", "expected"),
    [
        ({"allow": ["*"]}, {}, ()),
        ({"enabled": True}, {}, ()),
        ({"enabled": True, "allow": ["*"]}, {}, NAMES),
        ({"enabled": True, "allow": ["*"]}, {"enabled": False}, ()),
        ({"enabled": True, "allow": ["*"]}, {"allow": ["WWW.example.com:22", "0.0.0.0/0"]}, (WWW,)),
        ({"enabled": True, "allow": ["*:22"], "deny": ["*.test", "*.arpa"]}, {}, (WWW,)),
        ({"enabled": True, "allow": ["*.com", "*.test:22"], "deny": ["*:22", "*:80"]}, {}, (WWW,)),
    ],
)
async def test_the_lists_of_the_proxy_decide(node, of_vpc, of_subnet, expected):
    node.put(routes_to("alpha"), replace(node.view.vpcs["alpha"], settings={"proxy": of_vpc}))
    node.put(replace(node.view.subnets["alpha-net"], settings={"proxy": of_subnet}))
    assert await forwarded(node) == list(expected)


async def test_the_settings_allow_names_without_egress(node):
    node.put(routes_to("alpha"))
    node.configure(allow=["*"])
    assert await forwarded(node) == list(NAMES)
    node.configure(upstreams=[node.server.address])
    assert await forwarded(node) == list(NAMES)
    node.configure(forward=[{"domain": "other.test", "upstreams": [node.server.address]}])
    assert await forwarded(node) == [OTHER]


async def test_egress_does_not_widen_an_allowlist(node):
    node.configure(allow=[OTHER])
    assert await forwarded(node) == [OTHER]
    node.configure(allowFromGateways=True)
    assert await forwarded(node) == [WWW]


async def test_ordinary_pods_resolve_every_name(node):
    node.put(Vpc("default", 9), subnet("default", "default", 900))
    assert await forwarded(node, TenantId(9, 900)) == list(NAMES)


async def test_a_subnet_gets_no_cached_answer_of_a_neighbour_with_other_routes(node):
    node.put(replace(subnet("closed", "alpha", 101), route_table="none"))
    for _ in range(2):
        assert await forwarded(node) == list(NAMES)
        assert await forwarded(node, TenantId(1, 101)) == []


@pytest.mark.parametrize("change", ["route", "gateway", "list", "subnet"])
async def test_no_cache_outlasts_the_egress(node, change):
    for _ in range(2):
        assert (await node.ask()).answer
    assert node.for_kernel()
    invalidated = []
    node.resolver.on_invalidated = invalidated.append

    if change == "route":
        node.put(routes_to("alpha"))
    elif change == "subnet":
        node.put(replace(node.view.subnets["alpha-net"], route_table="none"))
    else:
        if change == "list":
            node.put(GatewayNames("alpha", "alpha", (NameRule(RULE, ("a.org",)),)))
        gateway = node.view.remove(OpenGateway("alpha", "alpha"))
        node.resolver.forget(change_impact.vpcs(node.view, [gateway]))

    assert set(invalidated) == {ALPHA.vpc_id}
    assert ((await node.ask()).rcode(), node.for_kernel()) == (dns.rcode.NXDOMAIN, None)


async def test_the_target_of_an_allowed_name_resolves_and_no_letter_case_leaves(node):
    node.put(routes_to("alpha", "out"))
    node.serve(f"{WWW} 60 CNAME {OTHER}", f"{OTHER} 60 A {ADDRESS}")
    await node.ask(WWW.upper())
    assert str(node.server.asked[0][0].question[0].name) == WWW
    node.server.answer = any_name
    assert await forwarded(node) == [WWW, OTHER]


async def test_an_external_name_service_is_no_way_out(node):
    node.put(routes_to("alpha"))
    response = await node.ask("outside.default.svc.cluster.local.")
    assert (response.rcode(), node.server.asked) == (dns.rcode.NXDOMAIN, [])


async def test_a_test_query_names_the_cause(node):
    node.put(routes_to("alpha"))
    found = await Inspector(node.resolver, lambda: node.view).query(WWW, subnet="alpha-net")
    assert found["source"] == "denied: no NATGateway or HTTP proxy of Subnet alpha-net allows it"
