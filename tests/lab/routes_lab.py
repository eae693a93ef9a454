"""A lab with five VPCs for tests of Services, peerings and TransitGateways.

`consumer` and `vendor` are peers. `shop` is the hub of a TransitGateway with the spokes `closed` and `plain`.
"""

from __future__ import annotations

import json
from typing import Final

from tests.manifests.manifest_text import ours, subnet, vpc

POOL: Final = "{endpointPool: {cidrs: [10.90.0.0/28]}}"
CONSUME: Final = "{service: {consume: true}}"
VPCS: Final = {
    "shop": "{service: {provider: {natSourceSubnet: shop}}}",
    "closed": CONSUME,
    "plain": "{}",
    "consumer": f"{CONSUME[:-1]}, {POOL[1:]}",
    "vendor": "{service: {provider: {natSourceSubnet: vendor}}}",
}
CIDRS: Final = {name: f"10.{81 + number}.0.0/24" for number, name in enumerate(VPCS)}
OWNERS: Final = ("default", "shop", "closed", "plain")
SHARED: Final = {
    "private": {},
    "shared": {"shared-service": "true"},
    "listed": {"shared-service": "true", "shared-service-allowed-consumer-vpcs": "x, consumer"},
    "unlisted": {"shared-service": "true", "shared-service-allowed-consumer-vpcs": "x"},
}
"""Each owner has a Service with each of these annotations."""
SERVER: Final = ("python3", "-m", "http.server", "8080")
RAW, RAW_TARGET = 81, 8081
"""The second port of each Service, and of its Pod. Tests listen there."""


def pod(name: str, app: str = "", subnet: str = "default", *command: str) -> str:
    """Return a Pod. The only one of a VPC has the address `.10`."""
    notes = {"subnet": subnet, "address": CIDRS[name].replace(".0/24", ".10")} if name in CIDRS else {}
    named = {f"juneau.loutres.me/{key}": value for key, value in ({"subnet": subnet} | notes).items()}
    metadata = {"name": name, "annotations": named}
    containers = [{"name": "main", "image": "none", "command": command}] if command else []
    document = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata | {"labels": {"app": app}}}
    return json.dumps(document | {"spec": {"containers": containers}})


def service(name: str, owner: str, notes: dict[str, str], app: str = "") -> str:
    named = {f"juneau.loutres.me/{key}": value for key, value in ({"vpc": owner} | notes).items()}
    ports = [{"name": f"p{port}", "port": port, "targetPort": port + 8_000} for port in (80, RAW)]
    spec = {"selector": {"app": app or owner}, "ports": ports}
    metadata = {"name": name, "annotations": named}
    return json.dumps({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec})


def routes(vpc: str, *written: str) -> str:
    return ours("RouteTable", vpc, f"{{vpc: {vpc}, routes: [{', '.join(written)}]}}")


def to_peer(name: str) -> str:
    return f"{{dst: {CIDRS[name]}, via: {{type: vpcPeering, vpcPeering: pair}}}}"


BY_GATEWAY: Final = "{dst: 10.80.0.0/13, via: {type: transitGateway, transitGateway: hub}}"
PEERING: Final = ours("VpcPeering", "pair", "{vpcs: [consumer, vendor]}")


def attached(vpc: str, association: str, *propagations: str) -> str:
    tables = f"association: {association}, propagations: [{', '.join(propagations)}]"
    return ours("TransitGatewayAttachment", f"hub-{vpc}", f"{{transitGateway: hub, vpc: {vpc}, {tables}}}")


GATEWAY: Final = (
    ours("TransitGateway", "hub", "{}"),
    ours("TransitGatewayRouteTable", "spokes", "{transitGateway: hub}"),
    attached("shop", "hub", "spokes"),
    attached("closed", "spokes", "hub"),
    attached("plain", "spokes", "hub"),
)
BASE: Final = (
    *(vpc(name, spec) for name, spec in VPCS.items()),
    *(subnet(name, name, cidr) for name, cidr in CIDRS.items()),
    *(pod(name, name, name, *SERVER) for name in ("default", *VPCS)),
    *(service(f"{owner}-{kind}", owner, notes) for owner in OWNERS for kind, notes in SHARED.items()),
    PEERING,
    routes("consumer", to_peer("vendor")),
    routes("vendor", to_peer("consumer")),
    *GATEWAY,
    *(routes(name, BY_GATEWAY) for name in ("shop", "closed", "plain")),
)
