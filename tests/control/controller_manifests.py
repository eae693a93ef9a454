"""Manifests that the tests of the controllers share."""

from __future__ import annotations

from tests.manifests.manifest_text import ours, vpc

POOL = "{endpointPool: {cidrs: [%s]}}"
GUEST = vpc("guest", POOL % "10.80.255.0/28")
PROVIDER = "{service: {provider: {natSourceSubnet: %s}}}"
GATEWAY = ours("TransitGateway", "hub", "{}")


def attachment(name: str, of: str, more: str = "") -> str:
    return ours("TransitGatewayAttachment", name, f"{{transitGateway: hub, vpc: {of}{more}}}")


ZONE = ours("DNSZone", "z", "{vpc: guest, domain: internal}")
ONE_IP = "{ip: 10.80.0.9}"


def record(of: str, sources: str) -> str:
    return ours("DNSRecord", of, f"{{zone: z, name: www, sources: [{sources}]}}")


NETWORK_ENDPOINT = ours(
    "NetworkEndpoint",
    "p.eth0",
    "{nodeName: n1, hostInterface: v, subnet: a, podRef: {name: p}, address: 10.80.0.4, "
    "macAddress: '02:00:00:00:00:01'}",
)
