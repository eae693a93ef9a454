"""Each admission rule with a change that it refuses, and a similar one that it allows."""

from __future__ import annotations

from typing import NamedTuple

from juneau.control.api.resources import now
from tests.manifests.manifest_text import endpoint, ours, pod, service, subnet, vpc


class Case(NamedTuple):
    given: tuple[str, ...]
    refused: str
    why: str
    allowed: str


def pool(*cidrs: str, more: str = "") -> str:
    return f"{{endpointPool: {{cidrs: [{', '.join(cidrs)}]}}{more}}}"


def attachment(name: str, vpc: str, gateway: str = "hub", more: str = "") -> str:
    return ours("TransitGatewayAttachment", name, f"{{transitGateway: {gateway}, vpc: {vpc}{more}}}")


def table(name: str, vpc: str, routes: str = "[]") -> str:
    return ours("RouteTable", name, f"{{vpc: {vpc}, routes: {routes}}}")


def annotated(document: str, annotation: str) -> str:
    return document.replace("annotations: {", f"annotations: {{juneau.loutres.me/{annotation}, ")


def named(name: str, vpc: str, dns_names: str) -> str:
    return endpoint(name, vpc).replace(f"vpc: {vpc}", f"vpc: {vpc}, dnsNames: [{dns_names}]")


def record(of: str, zone: str = "internal", name: str = "www", sources: str = "{ip: 10.80.0.9}") -> str:
    return ours("DNSRecord", of, f"{{zone: {zone}, name: {name}, sources: [{sources}]}}")


def selected(selector: str) -> str:
    return f"{{podSelector: {{namespace: default, selector: {selector}}}}}"


CALLS = "{service: {consume: true}}"
BLUE, GREEN, RED = vpc("blue"), vpc("green"), vpc("red")
A = subnet("a", "blue")
POOL = vpc("blue", pool("10.80.255.0/28"))
PEERED = ours("VpcPeering", "bridge", "{vpcs: [blue, green]}")
HUB = ours("TransitGateway", "hub", "{}")
ATTACHED = (HUB, attachment("blue", "blue"), attachment("green", "green"))
NGINX = endpoint("nginx", "blue") + "status: {address: 10.80.255.2}\n"


def settings(*fields: str) -> str:
    return f"{{virtualServices: {{greet: {{{', '.join(fields)}}}}}}}"


def with_settings(*fields: str) -> str:
    return subnet("a", "blue", more=f", {settings(*fields)[1:-1]}")


_TRY = "(try: juneau explain %s.spec.virtualServices.greet)"
SETTINGS = {
    "unknown service": Case(
        (),
        vpc("blue", "{virtualServices: {great: {}}}"),
        "Vpc blue: spec.virtualServices.great: no service of this name is installed (did you mean greet?)",
        vpc("blue", "{virtualServices: {greet: {}}}"),
    ),
    "unknown field": Case(
        (),
        vpc("blue", settings("greating: hi")),
        f"Vpc blue: spec.virtualServices.greet.greating: unknown {_TRY % 'vpc'}",
        vpc("blue", settings("greeting: hi")),
    ),
    "a service without settings": Case(
        (),
        vpc("blue", "{virtualServices: {dns: {enabled: 3}}}"),
        "Vpc blue: spec.virtualServices.dns.enabled: input should be a valid boolean, not 3 "
        "(try: juneau explain vpc.spec.virtualServices.dns)",
        vpc("blue", "{virtualServices: {dns: {enabled: false}}}"),
    ),
    "type": Case(
        (BLUE,),
        with_settings("mostWords: '3'"),
        "Subnet a: spec.virtualServices.greet.mostWords: input should be a valid integer, not '3' "
        + _TRY % "subnet",
        with_settings("mostWords: 3"),
    ),
    "a subnet together with its vpc": Case(
        (vpc("blue", settings("greeting: good day")),),
        with_settings("mostWords: 1"),
        f"Subnet a: spec.virtualServices.greet: the greeting has too many words {_TRY % 'subnet'}",
        with_settings("mostWords: 2"),
    ),
    "a vpc together with its subnets": Case(
        (BLUE, with_settings("mostWords: 1")),
        vpc("blue", settings("greeting: good day")),
        "Vpc blue: with those of Subnet a: spec.virtualServices.greet: the greeting has too many words "
        + _TRY % "vpc",
        vpc("blue", settings("greeting: hi")),
    ),
}

POOLS = {
    "own subnet": Case(
        (BLUE, A),
        vpc("blue", pool("10.80.0.240/28")),
        "Vpc blue: endpoint pool 10.80.0.240/28 overlaps Subnet a 10.80.0.0/24 of the same Vpc "
        "(choose another range)",
        vpc("blue", pool("10.80.1.0/28")),
    ),
    "subnet of a peer": Case(
        (BLUE, GREEN, PEERED, subnet("b", "green")),
        vpc("blue", pool("10.80.0.0/28")),
        "Vpc blue: endpoint pool 10.80.0.0/28 overlaps Subnet b 10.80.0.0/24 of Vpc green, which is "
        "connected "
        "to Vpc blue (choose another range)",
        vpc("blue", pool("10.80.1.0/28")),
    ),
    "subnet behind a transit gateway": Case(
        (BLUE, GREEN, *ATTACHED, subnet("b", "green")),
        vpc("blue", pool("10.80.0.0/28")),
        "Vpc blue: endpoint pool 10.80.0.0/28 overlaps Subnet b 10.80.0.0/24 of Vpc green, which is "
        "connected "
        "to Vpc blue (choose another range)",
        vpc("blue", pool("10.80.1.0/28")),
    ),
    "pools of connected vpcs may overlap": Case(
        (BLUE, vpc("green", pool("10.9.0.0/24")), PEERED),
        vpc("blue", pool("10.96.0.0/28")),
        "Vpc blue: endpoint pool 10.96.0.0/28 overlaps the Service CIDR 10.96.0.0/12 (choose another range)",
        vpc("blue", pool("10.9.0.0/24")),
    ),
    "itself": Case(
        (),
        vpc("blue", pool("10.0.0.0/24", "10.0.0.9/32")),
        "Vpc blue: endpoint pool 10.0.0.9/32 overlaps 10.0.0.0/24 of the same pool (remove one of the two)",
        vpc("blue", pool("10.0.0.0/24", "10.0.1.9/32")),
    ),
    "/15": Case(
        (),
        vpc("blue", pool("10.0.0.0/15")),
        "Vpc blue: endpoint pool 10.0.0.0/15: prefix /15, allowed /16 to /32 "
        "(choose a smaller range, such as a /24)",
        vpc("blue", pool("10.0.0.0/16")),
    ),
    "multicast": Case(
        (),
        vpc("blue", pool("240.0.0.0/24")),
        "Vpc blue: endpoint pool 240.0.0.0/24: no unicast addresses (choose a range in 10.0.0.0/8)",
        vpc("blue", pool("10.0.0.0/32")),
    ),
    "smaller than its addresses in use": Case(
        (POOL, NGINX),
        vpc("blue", pool("10.80.255.8/29")),
        "Vpc blue: spec.endpointPool: VpcEndpoint nginx uses 10.80.255.2, which would no longer be in the "
        "pool "
        "(keep the CIDR of this address, or delete VpcEndpoint nginx first)",
        vpc("blue", pool("10.80.255.0/29", "10.80.254.0/28")),
    ),
    "removed while in use": Case(
        (POOL, endpoint("nginx", "blue")),
        BLUE,
        "Vpc blue: spec.endpointPool cannot be removed: VpcEndpoint nginx uses it "
        "(delete VpcEndpoint nginx first)",
        vpc("blue", pool("10.80.254.0/28")),
    ),
}

ENDPOINTS = {
    "no pool": Case(
        (BLUE, vpc("green", pool("10.9.0.0/28"))),
        endpoint("nginx", "blue"),
        "VpcEndpoint nginx: Vpc blue has no spec.endpointPool (add one with its cidrs to the Vpc first)",
        endpoint("nginx", "green"),
    ),
    "no vpc": Case(
        (POOL,),
        endpoint("nginx", "green"),
        "VpcEndpoint nginx: spec.vpc: there is no Vpc green (create it first, or name another: blue, "
        "default)",
        endpoint("nginx", "blue"),
    ),
    "another vpc": Case(
        (POOL, vpc("green", pool("10.9.0.0/28")), endpoint("nginx", "blue")),
        endpoint("nginx", "green"),
        "VpcEndpoint nginx: spec.vpc cannot be changed from blue to green (create another VpcEndpoint "
        "instead)",
        endpoint("nginx", "blue").replace("name: web", "name: other"),
    ),
}

_OWN_DNS = "Pods of Vpc default use the cluster's DNS server, which does not know private names"
_RESERVED = "names in cluster.local, in-addr.arpa, ip6.arpa belong to the cluster"
NAMES_OF_ENDPOINTS = {
    "of another endpoint": Case(
        (POOL, vpc("green", pool("10.9.0.0/28")), named("nginx", "blue", "db.internal, www.internal")),
        named("web", "blue", "db.internal"),
        "VpcEndpoint web: spec.dnsNames: VpcEndpoint nginx of the same Vpc has the name db.internal already "
        "(choose another name)",
        named("web", "green", "db.internal"),
    ),
    "added later": Case(
        (POOL, named("nginx", "blue", "db.internal"), named("web", "blue", "www.internal")),
        named("web", "blue", "www.internal, db.internal"),
        "VpcEndpoint web: spec.dnsNames: VpcEndpoint nginx of the same Vpc has the name db.internal already "
        "(choose another name)",
        named("web", "blue", "www.internal, api.internal"),
    ),
    "the wildcard of another endpoint": Case(
        (POOL, named("nginx", "blue", "'*.example.com'")),
        named("web", "blue", "'*.example.com'"),
        "VpcEndpoint web: spec.dnsNames: VpcEndpoint nginx of the same Vpc has the name *.example.com "
        "already (choose another name)",
        named("web", "blue", "'*.s3.example.com', www.example.com, example.com"),
    ),
    "a wildcard in the cluster's domain": Case(
        (POOL,),
        named("web", "blue", "'*.cluster.local'"),
        f"VpcEndpoint web: spec.dnsNames: *.cluster.local would match nothing, because {_RESERVED} "
        "(list exact names, or choose another domain)",
        named("web", "blue", "'*.local', web.shop.svc.cluster.local"),
    ),
    "in the cluster network": Case(
        (vpc("default", pool("10.9.0.0/28", more=", service: {provider: {natSourceSubnet: default}}")), POOL),
        named("web", "default", "db.internal"),
        f"VpcEndpoint web: spec.dnsNames: {_OWN_DNS} (leave them out)",
        named("web", "default", ""),
    ),
}

INTERNAL = ours("DNSZone", "internal", "{vpc: blue, domain: shop.internal}")
LONG_DOMAIN = ".".join(["x" * 60] * 4)
_CHOOSE_DOMAIN = "(choose another domain, such as shop.internal)"
ZONES = {
    "no vpc": Case(
        (BLUE,),
        ours("DNSZone", "internal", "{vpc: green, domain: shop.internal}"),
        "DNSZone internal: spec.vpc: there is no Vpc green (create it first, or name another: blue, default)",
        INTERNAL,
    ),
    "the cluster network": Case(
        (BLUE,),
        ours("DNSZone", "internal", "{vpc: default, domain: shop.internal}"),
        f"DNSZone internal: spec.vpc: {_OWN_DNS} (name another Vpc)",
        INTERNAL,
    ),
    "same domain": Case(
        (BLUE, GREEN, INTERNAL),
        ours("DNSZone", "second", "{vpc: blue, domain: shop.internal}"),
        "DNSZone second: DNSZone internal has the domain shop.internal in Vpc blue already "
        "(add records to DNSZone internal, or choose another domain)",
        ours("DNSZone", "second", "{vpc: green, domain: shop.internal}"),
    ),
    "domain of services": Case(
        (BLUE,),
        ours("DNSZone", "internal", "{vpc: blue, domain: svc.cluster.local}"),
        f"DNSZone internal: spec.domain svc.cluster.local: {_RESERVED} {_CHOOSE_DOMAIN}",
        ours("DNSZone", "internal", "{vpc: blue, domain: my-cluster.local}"),
    ),
    "domain of addresses": Case(
        (BLUE,),
        ours("DNSZone", "internal", "{vpc: blue, domain: in-addr.arpa}"),
        f"DNSZone internal: spec.domain in-addr.arpa: {_RESERVED} {_CHOOSE_DOMAIN}",
        ours("DNSZone", "internal", "{vpc: blue, domain: internal}"),
    ),
    "another domain": Case(
        (BLUE, INTERNAL),
        ours("DNSZone", "internal", "{vpc: blue, domain: internal}"),
        "DNSZone internal: spec.domain cannot be changed from shop.internal to internal "
        "(create another DNSZone instead)",
        INTERNAL,
    ),
}

RECORDS = {
    "no zone": Case(
        (BLUE, INTERNAL),
        record("www", "other"),
        "DNSRecord www: spec.zone: there is no DNSZone other (create it first, or name another: internal)",
        record("www"),
    ),
    "same name": Case(
        (BLUE, INTERNAL, record("www")),
        record("second", name="www"),
        "DNSRecord second: DNSRecord www has the name www in DNSZone internal already "
        "(add the sources to DNSRecord www)",
        record("second", name='"@"'),
    ),
    "too long together with the domain": Case(
        (BLUE, ours("DNSZone", "internal", f"{{vpc: blue, domain: {LONG_DOMAIN}}}")),
        record("www", name="a.b.c.d.e.f"),
        "DNSRecord www: spec.name: with the domain of DNSZone internal, it has 255 characters, "
        "allowed 1..253 (choose a shorter name)",
        record("www", name="a.b.c.d.e"),
    ),
    "reserved together with the domain": Case(
        (BLUE, ours("DNSZone", "internal", "{vpc: blue, domain: local}")),
        record("www", name="svc.cluster"),
        f"DNSRecord www: svc.cluster.local: {_RESERVED} (choose another name)",
        record("www", name="printer"),
    ),
    "two sources in one item": Case(
        (BLUE, INTERNAL),
        record("www", sources="{ip: 10.80.0.9, vpcEndpoint: {name: e}}"),
        "DNSRecord www: spec.sources.0: has ip and vpcEndpoint, but needs exactly one field "
        "(write each source as an item of its own)",
        record("www", sources="{ip: 10.80.0.9}, {vpcEndpoint: {name: e}}"),
    ),
    "all pods": Case(
        (BLUE, INTERNAL),
        record("www", sources=selected("{}")),
        "DNSRecord www: spec.sources.0.podSelector.selector: it would select all Pods "
        "(add matchLabels or matchExpressions)",
        record("www", sources=selected("{matchExpressions: [{key: app, operator: Exists}]}")),
    ),
    "selector without values": Case(
        (BLUE, INTERNAL),
        record("www", sources=selected("{matchExpressions: [{key: app, operator: In}]}")),
        "DNSRecord www: spec.sources.0.podSelector.selector: app In needs values "
        "(In and NotIn have values, Exists and DoesNotExist have none)",
        record("www", sources=selected("{matchExpressions: [{key: app, operator: In, values: [web]}]}")),
    ),
    "another name": Case(
        (BLUE, INTERNAL, record("www")),
        record("www", name="web"),
        "DNSRecord www: spec.name cannot be changed from www to web (create another DNSRecord instead)",
        record("www", sources="{ip: 10.80.0.10}"),
    ),
}

VPCS = {
    "security groups": Case(
        (),
        vpc("blue", "{enforceSecurityGroups: true}"),
        "Vpc blue: spec.enforceSecurityGroups: security groups are not supported"
        " (use a ClusterNetworkPolicy)",
        vpc("blue", "{enforceSecurityGroups: false}"),
    ),
    "service routing with a subnet in the service cidr": Case(
        (BLUE, subnet("a", "blue", "10.96.0.0/24")),
        vpc("blue", CALLS),
        "Vpc blue: spec.service: Subnet a 10.96.0.0/24 overlaps the Service CIDR 10.96.0.0/12 "
        "(Pods could not reach both: leave spec.service out, or replace the Subnet)",
        vpc("blue", "{service: {}}"),
    ),
    "service routing with a peer in the service cidr": Case(
        (BLUE, GREEN, PEERED, subnet("b", "green", "10.96.0.0/24"), RED),
        vpc("blue", CALLS),
        "Vpc blue: spec.service: Subnet b 10.96.0.0/24 overlaps the Service CIDR 10.96.0.0/12 "
        "(Pods could not reach both: leave spec.service out, or replace the Subnet)",
        vpc("red", CALLS),
    ),
    "name of a route table": Case(
        (BLUE, table("extra", "blue")),
        vpc("extra"),
        "Vpc extra: RouteTable extra of Vpc blue has the name that the main table of this Vpc needs "
        "(choose another name for the Vpc)",
        vpc("other"),
    ),
}

SUBNETS = {
    "no vpc": Case(
        (BLUE,),
        subnet("a", "bleu"),
        "Subnet a: spec.vpc: there is no Vpc bleu (create it first, or name another: blue, default)",
        subnet("a", "blue"),
    ),
    "vpc being deleted": Case(
        (
            BLUE,
            vpc("green").replace(
                "{name: green}", f"{{name: green, deletionTimestamp: '{now().isoformat()}'}}"
            ),
        ),
        subnet("a", "green"),
        "Subnet a: spec.vpc: Vpc green is being deleted (wait until it is gone, and create it again)",
        subnet("a", "blue"),
    ),
    "same vpc": Case(
        (BLUE, GREEN, A),
        subnet("b", "blue", "10.80.0.128/25"),
        "Subnet b: spec.cidr 10.80.0.128/25 overlaps Subnet a 10.80.0.0/24 of the same Vpc "
        "(choose another range)",
        subnet("b", "green", "10.80.0.128/25"),
    ),
    "wider than another": Case(
        (BLUE, A),
        subnet("b", "blue", "10.80.0.0/16"),
        "Subnet b: spec.cidr 10.80.0.0/16 overlaps Subnet a 10.80.0.0/24 of the same Vpc (choose another "
        "range)",
        subnet("b", "blue", "10.81.0.0/16"),
    ),
    "endpoint pool": Case(
        (POOL,),
        subnet("b", "blue", "10.80.255.0/24"),
        "Subnet b: spec.cidr 10.80.255.0/24 overlaps endpoint pool 10.80.255.0/28 of the same Vpc "
        "(choose another range)",
        subnet("b", "blue", "10.80.254.0/24"),
    ),
    "peer": Case(
        (BLUE, GREEN, RED, PEERED, A),
        subnet("b", "green"),
        "Subnet b: spec.cidr 10.80.0.0/24 overlaps Subnet a 10.80.0.0/24 of Vpc blue, which is connected to "
        "Vpc green (choose another range)",
        subnet("b", "red"),
    ),
    "endpoint pool behind a transit gateway": Case(
        (POOL, GREEN, *ATTACHED),
        subnet("b", "green", "10.80.255.0/24"),
        "Subnet b: spec.cidr 10.80.255.0/24 overlaps endpoint pool 10.80.255.0/28 of Vpc blue, which is "
        "connected to Vpc green (choose another range)",
        subnet("b", "green", "10.80.254.0/24"),
    ),
    "service cidr": Case(
        (vpc("blue", CALLS), GREEN),
        subnet("a", "blue", "10.100.0.0/24"),
        "Subnet a: spec.cidr 10.100.0.0/24 overlaps the Service CIDR 10.96.0.0/12 "
        "(Pods of Vpc blue call Services there; take a range such as 10.80.0.0/24)",
        subnet("a", "green", "10.100.0.0/24"),
    ),
    "service cidr of a peer": Case(
        (vpc("blue", CALLS), GREEN, PEERED, RED),
        subnet("b", "green", "10.96.0.0/24"),
        "Subnet b: spec.cidr 10.96.0.0/24 overlaps the Service CIDR 10.96.0.0/12 "
        "(Pods of Vpc blue call Services there; take a range such as 10.80.0.0/24)",
        subnet("b", "red", "10.96.0.0/24"),
    ),
    "/29": Case(
        (BLUE,),
        subnet("a", "blue", "10.0.0.0/29"),
        "Subnet a: spec.cidr 10.0.0.0/29: prefix /29, allowed /16 to /28 "
        "(gateway, DNS and a service need addresses too)",
        subnet("a", "blue", "10.0.0.0/28"),
    ),
    "/15": Case(
        (BLUE,),
        subnet("a", "blue", "10.0.0.0/15"),
        "Subnet a: spec.cidr 10.0.0.0/15: prefix /15, allowed /16 to /28 (use several Subnets)",
        subnet("a", "blue", "10.0.0.0/16"),
    ),
    "loopback": Case(
        (BLUE,),
        subnet("a", "blue", "127.1.0.0/24"),
        "Subnet a: spec.cidr 127.1.0.0/24: no unicast addresses (choose a range in 10.0.0.0/8)",
        subnet("a", "blue", "126.1.0.0/24"),
    ),
    "in vpc default": Case(
        (BLUE,),
        subnet("a", "default"),
        "Subnet a: Subnet default must be in Vpc default, and no other Subnet can be in it (choose another "
        "Vpc)",
        subnet("a", "blue"),
    ),
    "another cidr": Case(
        (BLUE, A),
        subnet("a", "blue", "10.80.0.0/23"),
        "Subnet a: spec.cidr cannot be changed from 10.80.0.0/24 to 10.80.0.0/23 (create another Subnet "
        "instead)",
        subnet("a", "blue", "10.80.0.7/24"),
    ),
    "the cluster network from a backup of another cluster": Case(
        (subnet("default", "default", "10.244.0.0/16"),),
        subnet("default", "default", "10.245.0.0/16"),
        "Subnet default: spec.cidr cannot be changed from 10.244.0.0/16 to 10.245.0.0/16 (write "
        "10.244.0.0/16, as the installation has)",
        subnet("default", "default", "10.244.0.0/16"),
    ),
    "another vpc": Case(
        (BLUE, GREEN, A, table("extra", "blue")),
        subnet("a", "green"),
        "Subnet a: spec.vpc cannot be changed from blue to green (create another Subnet instead)",
        subnet("a", "blue", more=", routeTable: extra"),
    ),
    "no route table": Case(
        (BLUE, A, table("extra", "blue")),
        subnet("a", "blue", more=", routeTable: other"),
        "Subnet a: spec.routeTable: there is no RouteTable other (create it first, or name another: extra)",
        subnet("a", "blue", more=", routeTable: extra"),
    ),
    "route table of another vpc": Case(
        (BLUE, GREEN, table("extra", "green")),
        subnet("a", "blue", more=", routeTable: extra"),
        "Subnet a: spec.routeTable: RouteTable extra belongs to Vpc green, not to Vpc blue "
        "(leave it out for the main table of the Vpc)",
        subnet("a", "green", more=", routeTable: extra"),
    ),
    "route table of the default subnet": Case(
        (table("default", "default"),),
        subnet("default", "default", "10.244.0.0/16", ", routeTable: default"),
        "Subnet default: spec.routeTable: Subnet default always uses the main table (leave it out)",
        subnet("default", "default", "10.244.0.0/16"),
    ),
    "network acl": Case(
        (BLUE,),
        subnet("a", "blue", more=", networkACL: web"),
        "Subnet a: spec.networkACL: network ACLs are not supported (use a ClusterNetworkPolicy)",
        subnet("a", "blue", more=", networkACL: ''"),
    ),
}

ROUTES = {
    "no vpc": Case(
        (BLUE,),
        table("extra", "green"),
        "RouteTable extra: spec.vpc: there is no Vpc green (create it first, or name another: blue, default)",
        table("extra", "blue"),
    ),
    "another vpc": Case(
        (BLUE, GREEN, table("extra", "blue")),
        table("extra", "green"),
        "RouteTable extra: spec.vpc cannot be changed from blue to green (create another RouteTable instead)",
        table("extra", "blue", "[{dst: 10.9.0.0/16, via: {type: blackhole}}]"),
    ),
    "name of a vpc": Case(
        (BLUE, GREEN),
        table("green", "blue"),
        "RouteTable green: the main table of Vpc green has this name (choose another name)",
        table("green", "green"),
    ),
    "no peering in a route": Case(
        (BLUE,),
        table("blue", "blue", "[{dst: 10.9.0.0/16, via: {type: vpcPeering}}]"),
        "RouteTable blue: spec.routes: 10.9.0.0/16: via.vpcPeering is missing "
        "(name one, because via.type is vpcPeering)",
        table("blue", "blue", "[{dst: 10.9.0.0/16, via: {type: vpcPeering, vpcPeering: later}}]"),
    ),
}

CONNECTIONS = {
    "peering without a vpc": Case(
        (BLUE, GREEN),
        ours("VpcPeering", "bridge", "{vpcs: [blue, red]}"),
        "VpcPeering bridge: spec.vpcs: there is no Vpc red "
        "(create it first, or name another: blue, default, green)",
        PEERED,
    ),
    "peering with itself": Case(
        (BLUE, GREEN),
        ours("VpcPeering", "bridge", "{vpcs: [blue, blue]}"),
        "VpcPeering bridge: spec.vpcs: both are Vpc blue (name two different Vpcs)",
        PEERED,
    ),
    "second peering": Case(
        (BLUE, GREEN, RED, PEERED),
        ours("VpcPeering", "second", "{vpcs: [green, blue]}"),
        "VpcPeering second: VpcPeering bridge connects Vpc green and Vpc blue already (use VpcPeering "
        "bridge)",
        ours("VpcPeering", "second", "{vpcs: [green, red]}"),
    ),
    "peering with other vpcs": Case(
        (BLUE, GREEN, RED, PEERED),
        ours("VpcPeering", "bridge", "{vpcs: [blue, red]}"),
        "VpcPeering bridge: spec.vpcs cannot be changed from blue, green to blue, red "
        "(create another VpcPeering instead)",
        PEERED,
    ),
    "peering of equal subnets": Case(
        (BLUE, GREEN, RED, A, subnet("b", "green")),
        PEERED,
        "VpcPeering bridge: Subnet a 10.80.0.0/24 of Vpc blue overlaps Subnet b 10.80.0.0/24 of Vpc green "
        "(Vpcs with the same addresses cannot be connected)",
        ours("VpcPeering", "bridge", "{vpcs: [blue, red]}"),
    ),
    "peering of a pool and a subnet": Case(
        (POOL, GREEN, RED, subnet("b", "green", "10.80.255.0/24")),
        PEERED,
        "VpcPeering bridge: endpoint pool 10.80.255.0/28 of Vpc blue overlaps Subnet b 10.80.255.0/24 of "
        "Vpc green "
        "(Vpcs with the same addresses cannot be connected)",
        ours("VpcPeering", "bridge", "{vpcs: [blue, red]}"),
    ),
    "peering that hides services": Case(
        (vpc("blue", CALLS), GREEN, RED, subnet("b", "green", "10.96.0.0/24")),
        PEERED,
        "VpcPeering bridge: Subnet b 10.96.0.0/24 of Vpc green would hide Services from Pods of Vpc blue "
        "(Vpcs whose Subnets overlap the Service CIDR cannot be connected to Vpcs that call Services)",
        ours("VpcPeering", "bridge", "{vpcs: [red, green]}"),
    ),
    "peering that hides services from the other side": Case(
        (BLUE, vpc("green", CALLS), RED, subnet("a", "blue", "10.96.0.0/24")),
        PEERED,
        "VpcPeering bridge: Subnet a 10.96.0.0/24 of Vpc blue would hide Services from Pods of Vpc green "
        "(Vpcs whose Subnets overlap the Service CIDR cannot be connected to Vpcs that call Services)",
        ours("VpcPeering", "bridge", "{vpcs: [blue, red]}"),
    ),
    "attachment without a vpc": Case(
        (BLUE, HUB),
        attachment("x", "green"),
        "TransitGatewayAttachment x: spec.vpc: there is no Vpc green "
        "(create it first, or name another: blue, default)",
        attachment("x", "blue"),
    ),
    "peering of the cluster network": Case(
        (BLUE, GREEN),
        ours("VpcPeering", "p", "{vpcs: [blue, default]}"),
        "VpcPeering p: Vpc default is the cluster network, which juneau cannot connect to others "
        "(share a Service, or create a VpcEndpoint)",
        ours("VpcPeering", "p", "{vpcs: [blue, green]}"),
    ),
    "attachment of the cluster network": Case(
        (BLUE, HUB),
        attachment("x", "default"),
        "TransitGatewayAttachment x: Vpc default is the cluster network, which juneau cannot connect "
        "to others (share a Service, or create a VpcEndpoint)",
        attachment("x", "blue"),
    ),
    "attachment without a gateway": Case(
        (BLUE, HUB),
        attachment("x", "blue", "hbu"),
        "TransitGatewayAttachment x: spec.transitGateway: there is no TransitGateway hbu "
        "(create it first, or name another: hub)",
        attachment("x", "blue"),
    ),
    "second attachment": Case(
        (BLUE, GREEN, HUB, attachment("x", "blue")),
        attachment("y", "blue"),
        "TransitGatewayAttachment y: TransitGatewayAttachment x connects Vpc blue to TransitGateway hub "
        "already "
        "(change TransitGatewayAttachment x instead)",
        attachment("y", "green"),
    ),
    "attachment with a missing table": Case(
        (BLUE, HUB, ours("TransitGatewayRouteTable", "spokes", "{transitGateway: hub}")),
        attachment("x", "blue", more=", propagations: [spoke]"),
        "TransitGatewayAttachment x: spec.propagations: there is no TransitGatewayRouteTable spoke "
        "(create it first, or name another: spokes)",
        attachment("x", "blue", more=", propagations: [spokes]"),
    ),
    "attachment with a table of another gateway": Case(
        (
            BLUE,
            HUB,
            ours("TransitGateway", "other", "{}"),
            ours("TransitGatewayRouteTable", "t", "{transitGateway: other}"),
        ),
        attachment("x", "blue", more=", association: t"),
        "TransitGatewayAttachment x: TransitGatewayRouteTable t belongs to TransitGateway other, not to hub "
        "(name a table of the same gateway)",
        attachment("x", "blue", "other", ", association: t"),
    ),
    "attachment of equal subnets": Case(
        (BLUE, GREEN, RED, HUB, A, subnet("b", "green"), attachment("x", "blue")),
        attachment("y", "green"),
        "TransitGatewayAttachment y: Subnet b 10.80.0.0/24 of Vpc green overlaps Subnet a 10.80.0.0/24 of "
        "Vpc blue "
        "(Vpcs with the same addresses cannot be connected)",
        attachment("y", "red"),
    ),
    "changed attachment of equal subnets": Case(
        (
            *(BLUE, GREEN, HUB, A, subnet("b", "green"), attachment("x", "blue")),
            *(ours("TransitGatewayRouteTable", name, "{transitGateway: hub}") for name in ("s", "t")),
            attachment("y", "green", more=", association: s, propagations: []"),
        ),
        attachment("y", "green", more=", association: s, propagations: [hub]"),
        "TransitGatewayAttachment y: Subnet b 10.80.0.0/24 of Vpc green overlaps Subnet a 10.80.0.0/24 of "
        "Vpc blue "
        "(Vpcs with the same addresses cannot be connected)",
        attachment("y", "green", more=", association: s, propagations: [t]"),
    ),
    "attachment to another vpc": Case(
        (BLUE, GREEN, HUB, attachment("x", "blue")),
        attachment("x", "green"),
        "TransitGatewayAttachment x: spec.vpc cannot be changed from blue to green "
        "(create another TransitGatewayAttachment instead)",
        attachment("x", "blue", more=", propagations: []"),
    ),
    "gateway with the name of a table": Case(
        (HUB, ours("TransitGatewayRouteTable", "t", "{transitGateway: hub}")),
        ours("TransitGateway", "t", "{}"),
        "TransitGateway t: TransitGatewayRouteTable t of TransitGateway hub has the name that the default "
        "table needs "
        "(choose another name for the gateway)",
        ours("TransitGateway", "u", "{}"),
    ),
    "table with the name of a gateway": Case(
        (HUB, ours("TransitGateway", "t", "{}")),
        ours("TransitGatewayRouteTable", "t", "{transitGateway: hub}"),
        "TransitGatewayRouteTable t: the default table of TransitGateway t has this name (choose another "
        "name)",
        ours("TransitGatewayRouteTable", "hub", "{transitGateway: hub}"),
    ),
    "table without a gateway": Case(
        (HUB,),
        ours("TransitGatewayRouteTable", "t", "{transitGateway: hbu}"),
        "TransitGatewayRouteTable t: spec.transitGateway: there is no TransitGateway hbu "
        "(create it first, or name another: hub)",
        ours("TransitGatewayRouteTable", "t", "{transitGateway: hub}"),
    ),
}

_WHERE = "Pod default/p: annotation juneau.loutres.me/"
PODS = {
    "no subnet": Case(
        (BLUE, A),
        pod("p", "b"),
        f"{_WHERE}subnet: there is no Subnet b (create it first, or name another: a, default)",
        pod("p", "a"),
    ),
    "another subnet": Case(
        (BLUE, A, subnet("b", "blue", "10.80.1.0/24"), pod("p", "a")),
        pod("p", "b"),
        f"{_WHERE}subnet cannot be changed from a to b (delete the Pod and create it again)",
        pod("p", "a").replace("name: p,", "name: p, labels: {x: y},"),
    ),
    "misspelt": Case(
        (BLUE, A),
        annotated(pod("p", "a"), "adress: 10.80.0.9"),
        f"{_WHERE}adress: unknown (did you mean address?)",
        annotated(pod("p", "a"), "address: 10.80.0.10"),
    ),
    "security groups": Case(
        (BLUE, A),
        annotated(pod("p", "a"), "security-groups: web"),
        f"{_WHERE}security-groups: security groups are not supported"
        " (use a NetworkPolicy or a ClusterNetworkPolicy)",
        annotated(pod("p", "a"), "security-groups: ''"),
    ),
    "additional networks": Case(
        (BLUE, A),
        annotated(pod("p", "a"), "networks: '[]'"),
        f"{_WHERE}networks: additional networks are not supported (leave it out)",
        annotated(pod("p", "a"), 'dns-inject-skip: "true"'),
    ),
    "elastic ip": Case(
        (BLUE, A),
        annotated(pod("p", "a"), "elastic-ip: x"),
        f"{_WHERE}elastic-ip: elastic IPs are not supported (leave it out)",
        pod("p", "a"),
    ),
    "host network": Case(
        (BLUE, A),
        pod("p", "a", spec="{hostNetwork: true}"),
        f"{_WHERE}subnet: a Pod with spec.hostNetwork is in no Subnet (leave out one of the two)",
        pod("p", spec="{hostNetwork: true}"),
    ),
    "address taken": Case(
        (BLUE, A, pod("q", "a", "10.80.0.10")),
        pod("p", "a", "10.80.0.10"),
        f"{_WHERE}address 10.80.0.10: taken by Pod default/q (choose another, or leave it out to get a "
        "free one)",
        pod("p", "a", "10.80.0.11"),
    ),
    "address outside": Case(
        (BLUE, A),
        pod("p", "a", "10.80.1.1"),
        f"{_WHERE}address 10.80.1.1: outside Subnet a 10.80.0.0/24 "
        "(choose another, or leave it out to get a free one)",
        pod("p", "a", "10.80.0.254"),
    ),
    "address of a service": Case(
        (BLUE, A),
        pod("p", "a", "10.80.0.9"),
        f"{_WHERE}address 10.80.0.9: reserved in Subnet a for service proxy "
        "(choose another, or leave it out to get a free one)",
        pod("p", "a", "10.80.0.8"),
    ),
    "not an address": Case(
        (BLUE, A),
        pod("p", "a", "10.80.0.10/24"),
        f"{_WHERE}address 10.80.0.10/24: not an IPv4 address (write it as 10.80.0.10, without a prefix)",
        pod("p", "a", "10.80.0.10"),
    ),
    "address in the cluster network": Case(
        (BLUE, A),
        pod("p", "", "10.244.0.10"),
        f"{_WHERE}address 10.244.0.10: the cluster's CNI plugin allocates addresses in Subnet default "
        "(leave it out)",
        pod("p"),
    ),
}

SERVICES = {
    "no vpc": Case(
        (BLUE,),
        service("web", vpc="green"),
        "Service default/web: annotation juneau.loutres.me/vpc: there is no Vpc green "
        "(create it first, or name another: blue, default)",
        service("web", vpc="blue"),
    ),
    "changed to a missing vpc": Case(
        (BLUE, service("web")),
        service("web", vpc="green"),
        "Service default/web: annotation juneau.loutres.me/vpc: there is no Vpc green "
        "(create it first, or name another: blue, default)",
        service("web", vpc="blue"),
    ),
    "misspelt": Case(
        (BLUE,),
        annotated(service("web"), "vcp: blue"),
        "Service default/web: annotation juneau.loutres.me/vcp: unknown (did you mean vpc?)",
        annotated(service("web"), 'shared-service: "true"'),
    ),
}

SHOP = "apiVersion: v1\nkind: Namespace\nmetadata: {name: shop, annotations: {}, labels: {x: y}}\n"
NAMES = {
    "annotation of another kind": Case(
        (BLUE,),
        ours("TransitGateway", "a", "{}").replace(
            "name: a", "name: a, annotations: {juneau.loutres.me/vpc: blue}"
        ),
        "TransitGateway a: annotation juneau.loutres.me/vpc: unknown (juneau reads none of a TransitGateway)",
        ours("TransitGateway", "a", "{}").replace("name: a", "name: a, annotations: {example.org/vpc: blue}"),
    ),
    "added to an object": Case(
        (pod("p"),),
        annotated(pod("p"), "subnett: a"),
        f"{_WHERE}subnett: unknown (did you mean subnet?)",
        pod("p").replace("annotations: {", "annotations: {example.org/x: y"),
    ),
    "label of a namespace": Case(
        (SHOP,),
        SHOP.replace("{x", "{juneau.loutres.me/subnett: a, x"),
        "Namespace shop: label juneau.loutres.me/subnett: unknown (did you mean subnet?)",
        SHOP.replace("{x", "{juneau.loutres.me/subnet: a, x"),
    ),
    "annotation instead of a label": Case(
        (),
        annotated(SHOP, "subnet: a"),
        "Namespace shop: annotation juneau.loutres.me/subnet: unknown (write it as a label)",
        SHOP,
    ),
}

CASES = {
    f"{group}, {name}": case
    for group, cases in {
        "settings": SETTINGS,
        "pool": POOLS,
        "endpoint": ENDPOINTS,
        "endpoint name": NAMES_OF_ENDPOINTS,
        "zone": ZONES,
        "record": RECORDS,
        "vpc": VPCS,
        "subnet": SUBNETS,
        "route table": ROUTES,
        "connection": CONNECTIONS,
        "pod": PODS,
        "service": SERVICES,
        "names": NAMES,
    }.items()
    for name, case in cases.items()
}
