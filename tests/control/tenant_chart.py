"""The objects of a tenant's Helm chart, which refer to each other."""

from __future__ import annotations

from juneau.control.api.resources import ALL, Namespace
from tests.control.cluster import parse
from tests.manifests.manifest_text import endpoint, ours, service, subnet, vpc

POOL = "{service: {consume: true}, endpointPool: {cidrs: [10.80.255.0/28]}}"
RELEASE = {"meta.helm.sh/release-name": "shop", "meta.helm.sh/release-namespace": "default"}
ROUTES = (
    "[{dst: 10.81.0.0/24, via: {type: vpcPeering, vpcPeering: bridge}},"
    " {dst: 10.82.0.0/16, via: {type: transitGateway, transitGateway: hub}}]"
)


def attachment(name, more=""):
    return ours("TransitGatewayAttachment", name, f"{{transitGateway: hub, vpc: {name}{more}}}")


HUB = ours("TransitGateway", "hub", "{}")
BRIDGE = ours("VpcPeering", "bridge", "{vpcs: [blue, green]}")
CHART = [
    resource.with_metadata(annotations=resource.metadata.annotations | RELEASE)
    for document in (
        *(vpc("blue", POOL), vpc("green"), vpc("red"), BRIDGE, HUB),
        subnet("a", "blue", more=", routeTable: extra"),
        *(subnet("b", "green", "10.81.0.0/24"), subnet("c", "red", "10.82.0.0/24")),
        *(ours("RouteTable", name, f"{{vpc: blue, routes: {ROUTES}}}") for name in ("blue", "extra")),
        *(attachment("blue", ", association: spokes"), attachment("red", ", propagations: [hub, spokes]")),
        ours("TransitGatewayRouteTable", "spokes", "{transitGateway: hub}"),
        service("web", "{clusterIP: 10.96.0.80, ports: [{port: 80}]}", vpc="blue"),
        endpoint("e", "blue"),
        ours("DNSZone", "internal", "{vpc: blue, domain: shop.internal}"),
        ours("DNSRecord", "www", "{zone: internal, name: www, sources: [{vpcEndpoint: {name: e}}]}"),
    )
    for resource in parse(document)
]


def keys(cluster):
    return {each.key for kind in ALL if kind is not Namespace for each in cluster.objects.all(kind)}
