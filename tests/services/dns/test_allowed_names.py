"""One list for DNS and gateways, the targets of allowed names, and the renewal of grants."""

import pytest

from juneau.model.name_grants import SWEEP_S, GatewayNames, NameRule
from juneau.packetplane.bpf.abi_name_grants import GRANT, GRANT_USED
from juneau.services.built_in.dns import renewal
from juneau.services.built_in.dns.aliases import MAX_ORIGINS, MAX_TARGETS, Aliases, Origin
from juneau.services.built_in.dns.answer_grants import GRACE_S
from tests.services.dns.dns_cluster import ALPHA, BETA
from tests.services.dns.grants_rig import ADDRESS, OTHER, RULE, WWW, any_name
from tests.services.dns.grants_rig import node as node
from tests.services.dns.upstream import upstream

EDGE = "edge.cdn.test."


async def resolves(node, name, tenant=ALPHA):
    node.server.answer = any_name
    return bool((await node.ask(name, tenant=tenant)).answer)


async def test_the_allowlist_follows_the_gateways_of_its_vpc(node):
    node.configure(allowFromGateways=True)
    assert await resolves(node, WWW.upper())
    assert str(node.server.asked[0][0].question[0].name) == WWW
    assert not await resolves(node, WWW, BETA)
    assert not await resolves(node, EDGE)
    node.put(GatewayNames("out", "alpha", (NameRule(RULE, ("*.test",)),)))
    assert [await resolves(node, each) for each in (WWW, EDGE)] == [False, True]
    node.configure(allowFromGateways=True, allow=[WWW])
    assert [await resolves(node, each) for each in (WWW, EDGE)] == [True, True]


@pytest.mark.parametrize("rtype", ["A", "AAAA", "CNAME"])
async def test_a_target_counts_as_its_allowed_name_until_that_expires(node, rtype):
    node.configure(allow=[WWW])
    assert not await resolves(node, EDGE)
    node.serve(f"{WWW} 60 CNAME Middle.test.", "unrelated.test. 60 CNAME other.test.")
    await node.ask(WWW, rtype)
    node.serve(f"middle.test. 9999 CNAME {EDGE}")
    await node.ask("middle.test.", rtype)
    assert await resolves(node, EDGE)
    assert node.is_open()
    for name, tenant in (EDGE, BETA), (f"x.{EDGE}", ALPHA), ("other.test.", ALPHA):
        assert not await resolves(node, name, tenant)
    node.now += 60 + GRACE_S
    assert not await resolves(node, EDGE)


async def test_a_target_is_denied_with_its_name(node):
    node.configure(allow=[WWW])
    node.serve(f"{WWW} 60 CNAME {EDGE}")
    await node.ask()
    assert await resolves(node, EDGE)
    node.configure(allow=[])
    assert not await resolves(node, EDGE)


async def test_an_alias_from_a_tenants_server_opens_nothing(node):
    node.serve(f"{WWW} 60 CNAME {EDGE}")
    async with upstream(node.server.answer) as own:
        node.configure(forward=[{"domain": "example.com", "upstreams": [own.address]}])
        assert (await node.ask()).answer
    assert await resolves(node, EDGE)
    assert not node.held


def test_targets_and_origins_are_bounded():
    aliases = Aliases()
    for n in range(MAX_TARGETS):
        for target in (b"%d" % n, b"shared"):
            aliases.add(target, Origin(b"origin %d" % n, 1, True), 0)
    assert [len(aliases.origins(each, 0)) for each in (b"0", b"1", b"shared")] == [0, 1, MAX_ORIGINS]


@pytest.mark.parametrize(("first", "second"), [(True, True), (True, False), (False, True)])
def test_a_chain_of_aliases_is_trusted_only_if_each_link_is(first, second):
    aliases = Aliases()
    aliases.add(b"middle", Origin(b"start", 1, first), 0)
    aliases.add(b"end", Origin(b"middle", 1, second), 0)
    assert Origin(b"start", 1, first and second) in aliases.origins(b"end", 0)


async def half_an_hour(node, *, connects):
    """Return whether the address was open in each minute, while no client looks it up."""
    seen = []
    for _ in range(30):
        seen.append(node.is_open())
        for key, value in node.held.items() if connects and seen[-1] else ():
            until, pattern, name = GRANT.unpack(value)
            node.held[key] = GRANT.pack(until, pattern, name | GRANT_USED)
        await renewal.sweep(node.grants, node.resolver, lambda: node.view)
        node.now += SWEEP_S
    return seen


async def test_a_grant_is_renewed_by_its_own_name_only_while_it_is_used(node):
    await node.ask()
    await node.ask("unlisted.test.")
    assert all(await half_an_hour(node, connects=True))
    assert len(node.server.asked) < 10
    assert not (await half_an_hour(node, connects=False))[-1]


@pytest.mark.parametrize("change", ["address", "allowlist"])
async def test_a_grant_ends_on_time_if_a_lookup_would_not_renew_it(node, change):
    await node.ask()
    if change == "address":
        node.serve(f"{WWW} 60 A {OTHER}")
    else:
        node.configure(allow=[])
    assert sum(await half_an_hour(node, connects=True)) == (60 + GRACE_S) // SWEEP_S
    assert (node.is_open(ADDRESS), node.denied) == (False, [])
