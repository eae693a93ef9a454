"""The DNS allowlist, and the grants that answers make. The maps are in memory, and the clock is virtual."""

import asyncio
import errno
from ipaddress import IPv4Address

import dns.message
import dns.rcode
import pytest

from bench.scale.fake_kernel import DictMap
from juneau.control.api.conversion.cluster_network_policies import domain_name_rules_of
from juneau.control.api.resources import ClusterNetworkPolicy
from juneau.model import virtual_service_settings
from juneau.model.cluster import DnsRecord, DnsZone
from juneau.model.name_grants import EVERY_VPC, GatewayNames, NameRule, PolicyNames, pattern_id
from juneau.model.netpol.cluster_policy import NamespaceLabels
from juneau.packetplane.bpf import abi, abi_name_grants
from juneau.services.built_in.dns.answer_grants import GRACE_S, MAX_GRANTS, WRITES_PER_S
from juneau.services.built_in.dns.forwarder import STALE_TTL
from juneau.services.built_in.dns.settings import DnsSettings
from tests.manifests.cluster_policies import egress, manifest
from tests.services.dns.dns_cluster import ALPHA, BETA, SUFFIX, service
from tests.services.dns.grants_rig import ADDRESS, OTHER, WWW, Node, any_name
from tests.services.dns.grants_rig import node as node
from tests.services.dns.upstream import reply_to, upstream
from tests.timing.waiting import until

NAMES = {
    WWW: True,
    "x.y.example.com.": True,
    "A.Org.": True,
    "example.com.": False,
    "x.a.org.": False,
    "badexample.com.": False,
    "www.example.com.evil.net.": False,
    "x\\.example.com.": False,
    "a\\.org.": False,
    ".": False,
}


@pytest.mark.parametrize(("name", "matches"), NAMES.items())
async def test_only_a_matching_name_opens_its_address_and_rules_filter_no_query(node, name, matches):
    assert (await node.ask(name)).answer
    assert node.is_open() == matches
    assert not node.is_open(tenant=BETA)


@pytest.mark.parametrize("tcp", [False, True])
async def test_a_rule_that_comes_after_the_lookup_applies_from_the_next_cached_answer(node, tcp):
    for _ in range(3):
        await node.ask(tenant=BETA, tcp=tcp)
    node.put(PolicyNames("all", EVERY_VPC, (NameRule(9, ("*", "www.example.com")),)))
    assert not node.held
    await node.ask(tenant=BETA, tcp=tcp)
    assert node.is_open(tenant=BETA, rule=9)
    assert len(node.server.asked) == 1
    assert [abi_name_grants.GRANT.unpack(each)[1] for each in node.held.values()] == [
        pattern_id("www.example.com")
    ]


async def test_a_joined_query_opens_the_address_although_the_first_client_has_left(node):
    first, second = asyncio.create_task(node.ask()), asyncio.create_task(node.ask())
    await asyncio.sleep(0)
    first.cancel()
    await second
    assert node.events["dns.forward.joined"] == 1
    assert node.is_open()


async def test_a_stale_answer_opens_the_address_again(node):
    await node.ask()
    node.serve(rcode="SERVFAIL")
    for _ in range(2):
        node.now += 1000
        assert not node.is_open()
        assert (await node.ask()).answer[0].ttl == STALE_TTL
        assert node.is_open()


async def test_a_prefetched_reply_is_granted_for_as_long_as_the_kernel_may_repeat_it(node):
    for node.now in (1000, 1002, 1004):
        await node.ask()
    node.serve(f"{WWW} 60 A {OTHER}")
    node.now = 1058
    await node.ask()
    await until(lambda: not node.resolver.forwarder._pending)
    assert not node.is_open(OTHER)
    _, freshness = node.for_kernel()
    node.now = freshness.stale_until + STALE_TTL
    assert node.is_open(OTHER)


@pytest.mark.parametrize("ttl", [0, 7200])
async def test_a_grant_lasts_for_the_ttl_and_a_grace_period_and_the_name_longer(node, ttl):
    node.serve(f"{WWW} {ttl} A {ADDRESS}")
    await node.ask()
    node.now += ttl + GRACE_S - 1
    assert node.is_open()
    node.now += 1
    assert not node.is_open()
    assert node.grants.name_of(ALPHA.vpc_id, IPv4Address(ADDRESS)) == "www.example.com"


async def test_a_cname_chain_opens_its_end_and_no_other_record(node):
    node.configure(allow=["www.example.com"])
    chain = f"b.cdn.net. 60 A {ADDRESS}", f"{WWW} 60 CNAME A.cdn.net.", "a.cdn.net. 60 CNAME b.cdn.net."
    node.serve(*chain, f"other.net. 60 A {OTHER}")
    await node.ask()
    assert (node.is_open(), node.is_open(OTHER)) == (True, False)


async def test_a_local_alias_opens_its_target_and_its_ttl_counts_down(node):
    node.put(service("alpha", "alias", external_name="www.example.com"))
    await node.ask(f"alias.default.{SUFFIX}")
    assert node.is_open()
    node.now += 50
    assert (await node.ask(f"alias.default.{SUFFIX}")).answer[-1].ttl == 10


@pytest.mark.parametrize("domain", ["example.com", "cdn.net"])
async def test_a_private_zone_cannot_redefine_a_name_or_the_target_of_its_cname(node, domain):
    node.serve(f"{WWW} 60 CNAME www.cdn.net.", f"www.cdn.net. 60 A {ADDRESS}")
    node.put(DnsZone("z", "alpha", domain), DnsRecord("r", "z", "www", addresses=(IPv4Address(OTHER),)))
    assert (await node.ask()).answer[-1][0].address == OTHER
    assert not node.is_open(OTHER)


async def test_only_the_nameservers_of_the_node_open_addresses(node):
    async with upstream(any_name) as own:
        node.configure(upstreams=[own.address])
        assert (await node.ask()).answer
        node.configure(forward=[{"domain": "example.com", "upstreams": [own.address]}])
        assert (await node.ask()).answer
    assert (node.held, node.events["dns.grants.untrusted"]) == ({}, 2)
    node.configure(upstreams=[], forward=[{"domain": "example.com", "upstreams": [node.server.address]}])
    await node.ask()
    assert node.is_open()


async def test_new_addresses_in_each_answer_all_stay_open(node):
    addresses = [f"11.1.{answer}.{n}" for answer in range(25) for n in range(8)]
    for at in range(0, len(addresses), 8):
        node.serve(*(f"{WWW} 0 A {each}" for each in addresses[at : at + 8]))
        await node.ask()
    assert all(map(node.is_open, addresses))


async def test_the_grants_of_one_reply_are_bounded(node):
    node.put(GatewayNames("out", "alpha", tuple(NameRule(n, ("*",)) for n in range(20))))
    node.serve(*(f"{WWW} 60 A 11.1.0.{n}" for n in range(100)))
    await node.ask(tcp=True)
    assert (len(node.held), node.events["dns.grants.too_many"]) == (MAX_GRANTS, 1)


async def test_a_vpc_gets_no_grants_for_the_policies_of_other_tenants(node):
    subject = {"namespaces": {"matchLabels": {"team": "a"}}}
    given = manifest(egress("Accept", {"domainNames": [WWW]}), subject=subject)
    policy = domain_name_rules_of(ClusterNetworkPolicy.model_validate(given))
    node.put(policy, NamespaceLabels("default", {}), NamespaceLabels("default-b", {}))
    await node.ask(tenant=BETA)
    assert not node.held
    node.put(NamespaceLabels("default-b", {"team": "a"}))
    await node.ask(tenant=BETA)
    assert node.is_open(tenant=BETA, rule=policy.rules[0].rule_id)


async def test_a_vpc_above_its_rate_of_grants_fails_alone_and_only_for_that_second(node):
    node.put(PolicyNames("all", EVERY_VPC, tuple(NameRule(n, ("*",)) for n in range(MAX_GRANTS))))
    for n in range(WRITES_PER_S // MAX_GRANTS):
        assert (await node.ask(f"{n}.example.com.")).answer
    assert (await node.ask()).rcode() == dns.rcode.SERVFAIL
    assert node.events["dns.grants.rate_limited"] == 1
    assert (await node.ask(tenant=BETA)).answer
    assert (await node.ask("0.example.com.")).answer
    node.now += 1
    assert (await node.ask()).answer


@pytest.mark.slow
async def test_a_burst_of_a_thousand_names_gets_its_grants_within_one_second(node):
    def four_addresses(query, tcp):
        name = query.question[0].name
        return reply_to(
            query, *(f"{name} 60 A {IPv4Address(ADDRESS) + 4 * int(name[0]) + n}" for n in range(4))
        )

    node.put(GatewayNames("out", "alpha", tuple(NameRule(port, ("*",)) for port in (80, 443))))
    node.server.answer = four_addresses
    for n in range(1000):  # the clock stands still
        assert (await node.ask(f"{n}.example.com.")).answer
    assert len(node.held) == 8000


async def test_no_cache_repeats_an_answer_whose_grant_was_evicted(node):
    node, invalidated = Node(node.server, entries=8), []
    for _ in range(3):
        await node.ask()
    node.resolver.on_invalidated = invalidated.append
    node.serve(f"a.org. 60 A {OTHER}")
    await node.ask("a.org.")
    assert (node.is_open(), invalidated) == (False, [ALPHA.vpc_id])
    await node.ask()
    assert node.is_open()


async def test_no_answer_leaves_if_its_grant_cannot_be_written(node, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOMEM, "Cannot allocate memory")

    with monkeypatch.context() as patch:
        patch.setattr(DictMap, "set", fail)
        assert [(await node.ask()).rcode() for _ in range(2)] == [dns.rcode.SERVFAIL] * 2
        assert node.for_kernel() is None
    assert (await node.ask()).answer
    assert (node.is_open(), node.events["dns.grants.failed"]) == (True, 2)


# The allowlist


@pytest.mark.parametrize(("name", "matches"), NAMES.items())
async def test_only_allowed_names_leave_the_node_and_in_lower_case(node, name, matches):
    node.configure(allow=["*.Example.com.", "a.org"])
    response = await node.ask(name)
    assert response.rcode() == (dns.rcode.NOERROR if matches else dns.rcode.NXDOMAIN)
    assert str(response.question[0].name) == name
    assert [str(query.question[0].name) for query, _ in node.server.asked] == [name.lower()] * matches


async def test_each_denial_is_reported_also_of_a_name_that_was_cached(node):
    await node.ask()
    await node.ask()
    node.configure(allow=[])
    for rtype, tcp in ("A", False), ("A", False), ("A", True), ("TXT", False), ("ANY", False):
        assert (await node.ask(WWW, rtype, tcp=tcp)).rcode() == dns.rcode.NXDOMAIN
    assert node.denied == [(ALPHA, "10.80.0.9", "www.example.com", None)] * 5
    assert (node.events["dns.denied"], len(node.server.asked), node.for_kernel()) == (5, 1, None)


async def test_local_names_resolve_but_no_alias_or_forward_rule_avoids_the_allowlist(node):
    node.configure(allow=[], forward=[{"domain": "example.com", "upstreams": [node.server.address]}])
    node.put(service("alpha", "alias", external_name="secret.evil.net"))
    assert (await node.ask(f"web.default.{SUFFIX}")).answer
    for name in (f"alias.default.{SUFFIX}", WWW):
        assert (await node.ask(name)).rcode() == dns.rcode.NXDOMAIN
    assert [name for _, _, name, _ in node.denied] == ["secret.evil.net", "www.example.com"]
    assert not node.server.asked


@pytest.mark.parametrize(
    "text", ["", "a.org:443", "192.0.2.1", "a.*.org", "*a.org", "bücher.de", "https://a.org"]
)
def test_a_wrong_pattern_is_refused_with_its_position(text):
    with pytest.raises(ValueError, match=r"allow\.1: .* allowed example\.com"):
        virtual_service_settings.read(DnsSettings, {"allow": ["a.org", text]})


async def test_a_vpc_with_the_id_of_a_deleted_one_gets_neither_its_grants_nor_its_cached_replies(node):
    node.configure(queryLog=True)
    await node.ask()
    assert node.resolver.log.after(0, "alpha")
    old = node.view.remove(node.view.vpcs["alpha"])
    node.resolver.forget([old])
    node.put(old)
    assert not node.is_open()
    assert not node.maps[abi.RESOLVED_NAME_MAP].held
    assert not node.resolver.log.after(0, "alpha")
    await node.ask()
    assert len(node.server.asked) == 2
