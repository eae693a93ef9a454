"""The setting `aliases` answers an outside name with the address of a service."""

from dataclasses import replace
from ipaddress import IPv4Address

import dns.rcode
import pytest

from juneau.model import change_impact
from juneau.model.cluster import DnsZone
from juneau.model.dns_aliases import aliases_of
from juneau.model.virtual_service_settings import InvalidSettings, read
from juneau.services.built_in.dns.settings import DnsSettings
from tests.services.dns.dns_cluster import BETA, SUFFIX, VIEW, DnsCluster, changed, rows
from tests.services.dns.upstream import reply_to, upstream

NAME = "www.example.com."
WITH_BROKER = replace(VIEW.subnets["alpha-net"], services=(("broker", IPv4Address("10.80.0.4")),))


def alpha(**settings):
    return replace(VIEW.vpcs["alpha"], settings={"dns": {"aliases": {NAME: "broker"}, **settings}})


def real_address(query, tcp):
    return reply_to(query, f"{query.question[0].name} 60 A 192.0.2.1")


async def test_it_applies_to_exactly_that_name_in_that_vpc():
    async with upstream(real_address) as server:
        cluster = DnsCluster(changed(VIEW, alpha(), WITH_BROKER), upstreams=[server.address])
        assert rows(cluster.ask(NAME).answer) == [f"{NAME} A 10.80.0.4"]
        assert rows(cluster.ask(NAME.upper()).answer) == [f"{NAME.upper()} A 10.80.0.4"]
        for other in (f"files.{NAME}", "example.com."):
            assert rows((await cluster.ask_later(other)).answer) == [f"{other} A 192.0.2.1"]
        assert rows((await cluster.ask_later(NAME, tenant=BETA)).answer) == [f"{NAME} A 192.0.2.1"]


@pytest.mark.parametrize("rtype", ["AAAA", "HTTPS", "CNAME"])
def test_other_types_do_not_reveal_the_real_host(rtype):
    answer = DnsCluster(changed(VIEW, alpha(), WITH_BROKER)).ask(NAME, rtype)
    assert (answer.rcode(), answer.answer) == (dns.rcode.NOERROR, [])


def test_it_needs_no_entry_in_the_allowlist():
    cluster = DnsCluster(changed(VIEW, alpha(allow=[]), WITH_BROKER))
    assert rows(cluster.ask(NAME).answer) == [f"{NAME} A 10.80.0.4"]


async def test_each_change_replaces_the_cached_answer():
    async def answers_after(item):
        cluster.settings_reader.forget()
        cluster.resolver.forget(change_impact.vpcs(cluster.view, [cluster.view.put(item), item]))
        replies = [await cluster.ask_later(NAME) for _ in range(3)]  # the later ones come from caches
        return {(reply.rcode(), *rows(reply.answer)) for reply in replies}

    real = {(dns.rcode.NOERROR, f"{NAME} A 192.0.2.1")}
    async with upstream(real_address) as server:
        cluster = DnsCluster(changed(VIEW), upstreams=[server.address])
        assert await answers_after(VIEW.vpcs["alpha"]) == real
        assert await answers_after(alpha()) == {(dns.rcode.SERVFAIL,)}  # the service does not run
        assert await answers_after(WITH_BROKER) == {(dns.rcode.NOERROR, f"{NAME} A 10.80.0.4")}
        assert await answers_after(VIEW.subnets["alpha-net"]) == {(dns.rcode.SERVFAIL,)}
        assert await answers_after(VIEW.vpcs["alpha"]) == real


def test_a_private_zone_hides_it():
    cluster = DnsCluster(changed(VIEW, alpha(), WITH_BROKER, DnsZone("corp", "alpha", "example.com")))
    assert cluster.ask(NAME).rcode() == dns.rcode.NXDOMAIN


def test_an_external_name_service_leads_to_it():
    outside = f"outside.default.{SUFFIX}"
    answer = DnsCluster(changed(VIEW, alpha(), WITH_BROKER)).ask(outside).answer
    assert rows(answer) == [f"{outside} CNAME {NAME}", f"{NAME} A 10.80.0.4"]


async def test_an_outside_name_with_a_cname_to_it_keeps_its_real_address():
    def with_cname(query, tcp):
        return reply_to(query, f"gist.example.com. 60 CNAME {NAME}", f"{NAME} 60 A 192.0.2.1")

    async with upstream(with_cname) as server:
        cluster = DnsCluster(changed(VIEW, alpha(), WITH_BROKER), upstreams=[server.address])
        assert f"{NAME} A 192.0.2.1" in rows((await cluster.ask_later("gist.example.com.")).answer)
        assert rows(cluster.ask(NAME).answer) == [f"{NAME} A 10.80.0.4"]


@pytest.mark.parametrize(
    ("aliases", "message"),
    [
        ({"*.example.com": "broker"}, "without a wildcard or a port"),
        ({"example.com:443": "broker"}, "without a wildcard or a port"),
        ({"10.0.0.1": "broker"}, "allowed a name such as"),
        ({"example.com": "10.80.0.4"}, "allowed the name of a service"),
        ({"example.com": "a", "Example.com.": "b"}, "example.com is listed twice"),
        ({f"host{number}.example.com": "broker" for number in range(65)}, "at most 64"),
    ],
)
def test_invalid_aliases_are_refused(aliases, message):
    with pytest.raises(InvalidSettings, match=message):
        read(DnsSettings, {"aliases": aliases})


@pytest.mark.parametrize("of_subnet", [{}, {"aliases": {}}, {"aliases": {"B.example.": "other"}}])
def test_raw_settings_give_the_same_aliases_as_parsed_ones(of_subnet):
    of_vpc = {"aliases": {"a.example": "broker"}}
    assert aliases_of({"dns": of_vpc}, {"dns": of_subnet}) == read(DnsSettings, of_vpc, of_subnet).aliases
