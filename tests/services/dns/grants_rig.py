"""A node with a DNS allowlist. Its maps are in memory, and its clock is virtual."""

from collections import Counter
from ipaddress import IPv4Address

import dns.message
import dns.rcode
import pytest

from bench.scale.fake_kernel import DictMap
from juneau.model import change_impact, virtual_service_settings
from juneau.model.name_grants import GatewayNames, NameRule
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps.name_grants import NameGrantMaps
from juneau.services.built_in.dns.message import parse_query
from juneau.services.built_in.dns.resolver import Resolver
from juneau.services.built_in.dns.settings import DnsSettings, ResolverSettings
from tests.services.dns.dns_cluster import ALPHA, VIEW, changed, read
from tests.services.dns.upstream import reply_to, upstream

RULE, ADDRESS, OTHER = 7, "11.0.0.1", "11.0.0.2"
WWW = "www.example.com."


class Node:
    def __init__(self, server, entries=1 << 17):
        self.server, self.now, self.events = server, 1000.0, Counter()
        self.settings, self.denied = DnsSettings(), []
        self.view = changed(VIEW, GatewayNames("out", "alpha", (NameRule(RULE, ("*.example.com", "a.org")),)))
        self.maps = {spec: DictMap(spec, entries) for spec in abi.NAME_GRANTS}
        self.grants = NameGrantMaps(self.maps, lambda: self.now)
        self.resolver = Resolver(
            ResolverSettings(upstreams=[server.address], finds_loops=False),
            lambda: self.view,
            lambda _: self.settings,
            clock=lambda: self.now,
            grants=self.grants,
        )
        self.resolver.on_denied = lambda *told: self.denied.append(told)

    def configure(self, **settings):
        self.settings = virtual_service_settings.read(DnsSettings, settings)
        self.resolver.forget(self.view.vpcs.values())

    def put(self, *items):
        for item in items:
            self.view.put(item)
        self.resolver.forget(change_impact.vpcs(self.view, items))

    def serve(self, *records, rcode="NOERROR"):
        self.server.answer = lambda query, tcp: reply_to(query, *records, rcode=rcode)

    async def ask(self, name=WWW, rtype="A", tenant=ALPHA, tcp=False):
        query = dns.message.make_query(name, rtype)
        outcome = self.resolver.resolve(query.to_wire(), tenant, "10.80.0.9", self.events, tcp=tcp)
        return read(query, await outcome() if callable(outcome) else outcome)

    def for_kernel(self):
        return self.resolver.repeatable(parse_query(dns.message.make_query(WWW, "A").to_wire()), ALPHA)

    def is_open(self, address=ADDRESS, tenant=ALPHA, rule=RULE):
        return self.grants.is_granted(tenant.vpc_id, rule, IPv4Address(address).packed)

    @property
    def held(self):
        return self.maps[abi.NAME_GRANT_MAP].held


def any_name(query, tcp):
    return reply_to(query, f"{query.question[0].name} 60 A {ADDRESS}")


@pytest.fixture
async def node():
    async with upstream(any_name) as server:
        made = Node(server)
        yield made
        made.resolver.close()
