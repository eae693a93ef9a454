"""A cluster for DNS tests: three VPCs with egress and the same addresses. dnspython builds the queries."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv4Network
from typing import Any

import dns.message
import dns.rrset

from juneau.model.cluster import (
    ClusterView,
    EndpointSlice,
    Item,
    Pod,
    Route,
    RouteTable,
    Service,
    ServicePort,
    SliceAddress,
    SlicePort,
    Subnet,
    Vpc,
)
from juneau.model.ids import Mac, Protocol, TenantId
from juneau.model.name_grants import OpenGateway
from juneau.services.built_in.dns.resolver import Resolver
from juneau.services.built_in.dns.settings import DnsSettings, ResolverSettings
from juneau.services.per_subnet_settings import SettingsReader

ALPHA, BETA, BARE = TenantId(1, 100), TenantId(2, 200), TenantId(3, 300)
SUFFIX = "svc.cluster.local."
TCP, UDP = Protocol.TCP, Protocol.UDP


def subnet(name: str, vpc: str, vni: int) -> Subnet:
    net, mac = IPv4Network("10.80.0.0/24"), Mac("0a:00:00:00:00:02")
    return Subnet(name, vpc, vni, net, net[1], mac, net[2], route_table=vpc)


def routes_to(vpc: str, *gateways: str) -> RouteTable:
    """Return the VPC's main table, with a route to each of these NAT gateways."""
    routes = (Route(IPv4Network(f"{11 + n}.0.0.0/8"), "natGateway", name) for n, name in enumerate(gateways))
    return RouteTable(vpc, vpc, sum(vpc.encode()), tuple(routes))


def pod(vpc: str, name: str, ip: str, **fields: Any) -> Pod:
    fields.setdefault("namespace", "default")
    return Pod(name=name, vpc=vpc, subnet=f"{vpc}-net", ip=IPv4Address(ip), mac=Mac(b"\x0a" * 6), **fields)


def service(vpc: str, name: str, ip: str | None = None, *ports: tuple[str, int], **fields: Any) -> Service:
    fields.setdefault("namespace", "default")
    made = tuple(ServicePort(port, number, TCP, number + 8000) for port, number in ports)
    return Service(name=name, vpc=vpc, cluster_ip=IPv4Address(ip) if ip else None, ports=made, **fields)


SERVICES = [
    service("alpha", "web", "10.96.0.10", ("http", 80), ("", 81)),
    service("alpha", "db", None, ("pg", 5432), selector={"app": "db"}),
    service("alpha", "noports", None, selector={"app": "db"}),
    service("alpha", "sleeping", None, ("x", 1), selector={"app": "sleepy"}),
    service("alpha", "eager", None, ("x", 1), selector={"app": "sleepy"}, publish_not_ready=True),
    service("alpha", "big", None, selector={"app": "big"}, namespace="many"),
    service("alpha", "outside", external_name="www.example.com"),
    service("alpha", "inside", external_name="web.default.svc.cluster.local"),
    service("alpha", "hop", external_name="inside.default.svc.cluster.local."),
    service("alpha", "loop", external_name="loop.default.svc.cluster.local"),
    service("alpha", "dangling", external_name="nothing.default.svc.cluster.local"),
    service("beta", "secret", "10.96.0.20", ("http", 80), namespace="hidden"),
    service("beta", "given", "10.96.0.21", shared=True),
    service("beta", "given-headless", None, shared=True, selector={"app": "db"}),
    service("beta", "given-to-some", "10.96.0.22", shared=True, allowed_consumers=frozenset({"gamma"})),
]

PODS = [
    pod("alpha", "db-0", "10.80.0.10", labels={"app": "db"}, hostname="db-0", subdomain="db"),
    pod("alpha", "db-1", "10.80.0.11", labels={"app": "db", "more": "x"}),
    pod("alpha", "db-2", "10.80.0.12", labels={"app": "db"}, ready=False),
    pod("alpha", "elsewhere", "10.80.0.13", labels={"app": "db"}, namespace="other"),
    pod("alpha", "sleepy", "10.80.0.14", labels={"app": "sleepy"}, ready=False),
    pod("beta", "b-0", "10.80.0.98", labels={"app": "db"}, hostname="b-0", subdomain="given-headless"),
    pod("beta", "db-0", "10.80.0.99", labels={"app": "db"}, namespace="default-b"),
    *(pod("alpha", f"big-{n}", f"10.80.1.{n}", labels={"app": "big"}, namespace="many") for n in range(40)),
]


def slices(services: list[Service], pods: list[Pod]) -> Iterator[EndpointSlice]:
    """Yield what Kubernetes makes for these Services."""
    for found in services:
        selected = [
            SliceAddress(
                pod.ip,
                (pod.namespace, pod.name),
                "",
                pod.ready,
                pod.hostname if pod.subdomain == found.name else "",
            )
            for pod in pods
            if found.selector
            and pod.namespace == found.namespace
            and found.selector.items() <= pod.labels.items()
        ]
        ports = tuple(SlicePort(port.name, int(port.target_port), port.proto) for port in found.ports)
        if selected:
            yield EndpointSlice(found.namespace, f"{found.name}-1", found.name, ports, tuple(selected))


VIEW = ClusterView(
    vpcs={
        "alpha": Vpc("alpha", 1, consume=True),
        "beta": Vpc("beta", 2, nat_source_subnet="beta-net"),
        "bare": Vpc("bare", 3),
    },
    subnets={
        f"{vpc}-net": subnet(f"{vpc}-net", vpc, vni * 100)
        for vni, vpc in enumerate(("alpha", "beta", "bare"), 1)
    },
    services={(s.namespace, s.name): s for s in SERVICES},
    pods={(p.vpc + p.namespace, p.name): p for p in PODS},
    namespaces=frozenset({"default", "hidden", "many", "other", "empty"}),
)


for made in slices(SERVICES, PODS):
    VIEW.put(made)
for name in VIEW.vpcs:
    VIEW.put(OpenGateway(name, name))
    VIEW.put(routes_to(name, name))


def changed(view: ClusterView, *more: Item, **fields: Any) -> ClusterView:
    """Return a copy of `view` with `more` objects and other values for `fields`."""
    names = ("vpcs", "subnets", "services", "pods", "namespaces", "synced")
    found = ClusterView(**({name: getattr(view, name) for name in names} | fields))
    for group in (
        view.slices,
        view.endpoints,
        view.zones,
        view.records,
        view.route_tables,
        view.all(OpenGateway),
    ):
        for item in group.values():
            found.put(item)
    for item in more:
        found.put(item)
    return found


class DnsCluster:
    def __init__(self, view: ClusterView = VIEW, **settings: Any) -> None:
        self.view = view
        self.events: Counter[str] = Counter()
        self.now = 1000.0
        settings = {"upstreams": (), "finds_loops": False} | settings
        self.settings_reader = SettingsReader("dns", DnsSettings, lambda: self.view)
        self.resolver = Resolver(
            ResolverSettings(**settings),
            lambda: self.view,
            self.settings_reader.of,
            clock=lambda: self.now,
            rng=random.Random(1),
        )

    def raw(
        self, wire: bytes, tenant: TenantId = ALPHA, client: str = "10.80.0.10", *, tcp: bool = False
    ) -> Any:
        return self.resolver.resolve(wire, tenant, client, self.events, tcp=tcp)

    def ask(
        self, name: str, rtype: str = "A", tenant: TenantId = ALPHA, *, tcp: bool = False, **make: Any
    ) -> Any:
        """Return the parsed answer, after checking that it belongs to the query."""
        query = dns.message.make_query(name, rtype, **make)
        wire = self.raw(query.to_wire(), tenant, tcp=tcp)
        assert isinstance(wire, bytes), f"not answered at once: {wire!r}"
        return read(query, wire)

    async def ask_later(
        self,
        name: str,
        rtype: str = "A",
        tenant: TenantId = ALPHA,
        client: str = "10.80.0.10",
        *,
        tcp: bool = False,
        **make: Any,
    ) -> Any:
        query = dns.message.make_query(name, rtype, **make)
        wire = self.raw(query.to_wire(), tenant, client, tcp=tcp)
        return read(query, await wire() if callable(wire) else wire)

    def unsynced(self) -> DnsCluster:
        self.view = changed(self.view, synced=False)
        return self


def read(query: dns.message.Message, wire: bytes) -> Any:
    response = dns.message.from_wire(wire, raise_on_truncation=False, ignore_trailing=False)
    assert query.is_response(response)
    return response


def rows(section: list[dns.rrset.RRset]) -> list[str]:
    """Records as text, sorted."""
    return sorted(f"{rrset.name} {rdata.rdtype.name} {rdata}" for rrset in section for rdata in rrset)
