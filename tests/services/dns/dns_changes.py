"""Objects to add to the cluster of `dns_cluster.py` or remove from it, and the names that they affect."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import IPv4Address
from typing import Final

from juneau.model.cluster import DnsRecord, DnsZone, EndpointSlice, Item, SliceAddress, VpcEndpoint
from tests.services.dns.dns_cluster import SUFFIX, VIEW, pod, service

NAMES: Final = (
    *(f"{name}.default.{SUFFIX}" for name in ("web", "db", "given", "eager", "new", "db-0.db")),
    f"default.{SUFFIX}",
    f"hidden.{SUFFIX}",
    f"new.{SUFFIX}",
    "ns.dns.cluster.local.",
    "10-80-0-10.default.pod.cluster.local.",
    "10.0.80.10.in-addr.arpa.",
    "10.0.96.10.in-addr.arpa.",
    "corp.internal.",
    "db.corp.internal.",
    "nginx.corp.internal.",
    "any.corp.internal.",
)
WEB, GIVEN = (VIEW.services["default", n] for n in ("web", "given"))
ZONE = DnsZone("corp", "alpha", "corp.internal")
RECORD = DnsRecord("db", "corp", "db", 60, (IPv4Address("10.80.0.10"),))
ENDPOINT = VpcEndpoint(
    "nginx", "alpha", IPv4Address("10.80.255.2"), ("default", "web"), True, ("nginx.corp.internal",)
)
ITEMS: Final[tuple[Item, ...]] = (
    WEB,
    replace(WEB, cluster_ip=IPv4Address("10.96.0.77")),
    replace(WEB, shared=True),
    GIVEN,
    replace(GIVEN, shared=False),
    replace(GIVEN, allowed_consumers=frozenset({"gamma"})),
    service("beta", "new", "10.96.0.99", namespace="new", shared=True),
    VIEW.pods["default", "db-0"],
    VIEW.slices["default", "db-1"],
    replace(VIEW.slices["default", "db-1"], addresses=VIEW.slices["default", "db-1"].addresses[:1]),
    EndpointSlice("default", "more", "db", (), (SliceAddress(IPv4Address("10.80.0.10"), hostname="other"),)),
    ZONE,
    replace(ZONE, ready=False),
    replace(ZONE, vpc="beta"),
    RECORD,
    replace(RECORD, hostname="@", addresses=()),
    ENDPOINT,
    replace(ENDPOINT, accepted=False),
    replace(ENDPOINT, dns_names=("*.corp.internal", "*.local")),
    pod("alpha", "db-9", "10.80.0.19", labels={"app": "db"}),
    VIEW.vpcs["alpha"],
    replace(VIEW.vpcs["alpha"], consume=False),
    replace(VIEW.vpcs["bare"], consume=True),
    VIEW.subnets["alpha-net"],
    replace(VIEW.subnets["alpha-net"], dns=IPv4Address("10.80.0.200")),
)
