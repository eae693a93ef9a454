"""What a query costs does not grow with the products of a tenant's lists."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from juneau.model.cluster import DnsRecord, DnsZone, EndpointSlice, SliceAddress, SlicePort
from juneau.model.ids import TenantId
from juneau.model.list_limits import DNS_UPSTREAMS
from juneau.model.tenant_trust import Tenancy
from juneau.model.virtual_service_settings import InvalidSettings, ServerNotAllowed, read
from juneau.services.built_in.dns.message import Type, build_query
from juneau.services.built_in.dns.names import encode
from juneau.services.built_in.dns.settings import DnsSettings, Upstream, parse_upstream
from juneau.services.built_in.dns.upstream_health import MOST_PROBED, UpstreamHealth
from juneau.services.per_subnet_settings import SettingsReader
from tests.services.dns.dns_cluster import ALPHA, SUFFIX, TCP, VIEW, DnsCluster, changed, service, subnet
from tests.timing.counted_calls import counted_calls


def headless(addresses: int, ports: int) -> DnsCluster:
    wide = replace(VIEW.subnets["alpha-net"], cidr=IPv4Network("10.80.0.0/16"))
    found = EndpointSlice(
        "default",
        "rtp-1",
        "rtp",
        tuple(SlicePort(f"p{number}", 1000 + number, TCP) for number in range(ports)),
        tuple(SliceAddress(IPv4Address("10.80.8.0") + n, None, "", True, "") for n in range(addresses)),
    )
    return DnsCluster(changed(VIEW, wide, service("alpha", "rtp"), found))


def calls(world: DnsCluster, name: str, rtype: Type) -> int:
    query = build_query(encode(name), rtype)
    with counted_calls() as found:
        world.raw(query)
    return found.total


def test_an_srv_query_costs_neither_ports_nor_endpoints_for_each_endpoint():
    world = headless(300, 300)
    assert calls(world, f"_p1._tcp.rtp.default.{SUFFIX}", Type.SRV) < 300 * 100
    assert calls(world, f"_p2._tcp.rtp.default.{SUFFIX}", Type.SRV) < 300 * 30
    assert calls(world, f"10-80-8-7.rtp.default.{SUFFIX}", Type.A) < 300
    (answer,) = world.ask(f"_p2._tcp.rtp.default.{SUFFIX}", "SRV", tcp=True).answer
    assert (len(answer), {each.port for each in answer}) == (300, {1002})


def test_srv_records_of_all_ports_are_limited_and_name_every_host():
    world, name = headless(300, 300), f"rtp.default.{SUFFIX}"
    assert calls(world, name, Type.SRV) < 300 * 300
    assert calls(world, name, Type.A) < 300 * 30
    (answer,) = world.resolver.local.zone.node(encode(name), Type.SRV, VIEW.vpcs["alpha"], None).values()
    assert len({record.data[6:] for record in answer}) == 300


def test_many_addresses_are_rotated_instead_of_shuffled():
    world, name = headless(2_000, 1), f"rtp.default.{SUFFIX}"
    assert len(world.ask(name, tcp=True).answer[0]) == 2_000
    assert calls(world, name, Type.A) < 1_000
    assert len({world.raw(build_query(encode(name), Type.A))[2:] for _ in range(10)}) > 5


def test_the_first_query_after_a_change_encodes_no_record_of_a_private_zone():
    below = "a." * 50
    records = (
        DnsRecord(f"r{n}", "z", f"{below}r{n}", 30, (IPv4Address(n),), ready=True) for n in range(1_000)
    )
    world = DnsCluster(changed(VIEW, DnsZone("z", "alpha", "shop.internal", ready=True), *records))
    assert calls(world, "a.r7.shop.internal", Type.A) < 1_000 * 3
    rcodes = [
        world.ask(f"{host}.shop.internal").rcode() for host in (f"{below}r7", "a.r7", "b.r7", r"a\.r7", "7")
    ]
    assert rcodes == [0, 0, 3, 3, 3]


def test_a_change_does_not_cost_the_services_of_other_vpcs():
    def after_change(others: int) -> int:
        world = DnsCluster(
            changed(VIEW, *(service("beta", f"s{n}", f"10.97.{n >> 8}.{n & 255}") for n in range(others)))
        )
        assert world.ask(f"default.{SUFFIX}").rcode() == 0
        world.resolver.forget([VIEW.vpcs["alpha"]])
        return calls(world, f"many.{SUFFIX}", Type.A) + calls(world, "10.0.96.10.in-addr.arpa", Type.PTR)

    assert after_change(500) <= after_change(0) + 100


def servers(count: int) -> list[str]:
    return [f"192.0.2.1:{number + 1}" for number in range(count)]


def test_of_a_stored_list_above_the_limit_the_first_servers_are_used():
    found = read(
        DnsSettings, {"upstreams": servers(500), "forward": [{"domain": "a", "upstreams": servers(500)}]}
    )
    first = tuple(Upstream("192.0.2.1", number + 1) for number in range(DNS_UPSTREAMS))
    assert found.upstreams == found.rules[encode("a")] == first


@given(st.from_regex(r"[0-9]{1,3}(\.[0-9]{1,3}){3}(:[0-9]{1,5})?", fullmatch=True))
def test_the_fast_path_for_servers_agrees_with_the_general_one(text: str):
    def parsed(given: str) -> Upstream | None:
        with suppress(ValueError):
            return parse_upstream(given)
        return None

    assert parsed(text) == parsed(f" {text}")


def test_long_lists_are_checked_like_short_ones():
    strict, long = Tenancy(True, ("192.0.2.1",)), {"upstreams": [*servers(9), "192.0.2.2"]}
    with pytest.raises(ServerNotAllowed, match=r"upstreams\.9: 192\.0\.2\.2"):
        read(DnsSettings, {"enabled": False, **long}, {"enabled": True}, tenancy=strict)
    assert not read(DnsSettings, long, {"enabled": False}, tenancy=strict).enabled
    with pytest.raises(InvalidSettings, match=r"cacheSeconds: .*; upstreams\.9: DNS upstream 'x'"):
        read(DnsSettings, {"upstreams": [*servers(9), "x"]}, {"cacheSeconds": -1})


@pytest.mark.interpreted  # compiled, parsing makes fewer calls that can be counted
def test_settings_are_parsed_once_for_all_subnets_and_not_after_other_changes():
    def rules(name: str) -> dict[str, object]:
        return {"forward": [{"domain": f"{name}{number}", "upstreams": servers(2)} for number in range(50)]}

    own = [replace(subnet(f"s{n}", "alpha", 1000 + n), settings={"dns": rules(f"s{n}x")}) for n in range(100)]
    inheriting = [
        replace(subnet(f"t{n}", "alpha", 2000 + n), settings={"dns": {"staleSeconds": n}}) for n in range(100)
    ]
    view = changed(VIEW, replace(VIEW.vpcs["alpha"], settings={"dns": rules("v")}), *own, *inheriting)
    reader = SettingsReader("dns", DnsSettings, lambda: view)

    def calls_of(subnets: list) -> int:
        with counted_calls() as found:
            for each in subnets:
                reader.of(TenantId(1, each.vni))
        return found.total

    first = calls_of(own)
    assert calls_of(inheriting) < first / 10
    assert reader.of(TenantId(1, 2007)).stale_seconds == 7
    reader.forget()
    assert calls_of(own) < first / 10
    view.put(replace(view.vpcs["alpha"], settings={"dns": rules("w")}))
    reader.forget()
    assert (
        reader.of(ALPHA).rule_for(encode("w7"))
        == reader.of(TenantId(1, 2007)).rule_for(encode("w7"))
        == encode("w7")
    )


async def test_each_vpc_has_a_quota_of_probed_servers():
    health = UpstreamHealth(lambda *_: asyncio.Future(), probe_s=60, finds_loops=False, clock=lambda: 0)
    for port in range(1, 200):
        health.has_failed(Upstream("192.0.2.1", port), 1)
    health.has_failed(Upstream("192.0.2.2"), 2)
    assert len(health.failing()) == MOST_PROBED + 1
    assert health.all_fail([Upstream("192.0.2.2")])
    await asyncio.sleep(0)
    health.close()
    await asyncio.sleep(0)
    health.has_failed(Upstream("192.0.2.3"), 1)
    assert health.failing() == ["192.0.2.3:53"]
    health.close()
