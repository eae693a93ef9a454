"""The manifests of docs/operate/networks.md work together."""

from __future__ import annotations

import re
from pathlib import Path

from juneau.control.api.resources import DNSRecord, RouteTable, TransitGatewayRouteTable, VpcEndpoint
from tests.control.cluster import Cluster
from tests.docs.doc_blocks import block
from tests.manifests.manifest_text import service

PAGE = (Path(__file__).parents[2] / "docs/operate/networks.md").read_text()


async def test_the_manifests_work_together(cluster: Cluster):
    api = service("api", "{clusterIP: 10.96.0.80, ports: [{port: 80}]}")
    dns = block("docs/operate/built-in-services.md", "dns", "yaml")
    await cluster.apply(api, *re.findall(r"```yaml\n(.*?)```", PAGE, re.S), dns)
    assert cluster.state(DNSRecord, "shop-web").status == "True"
    assert cluster.get(VpcEndpoint, "api").status.address == "10.80.255.2"
    assert cluster.get(VpcEndpoint, "api").status.is_true("ServiceAccepted")
    tables = cluster.get(RouteTable, "bank-routes"), cluster.get(TransitGatewayRouteTable, "hub-guests")
    for table in tables:
        assert {route.state for route in table.status.routes} == {"Active"}
