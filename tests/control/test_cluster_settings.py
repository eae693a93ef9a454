"""A cluster with several Service CIDRs, and with a domain of its own."""

from __future__ import annotations

from ipaddress import IPv4Network

import pytest

from juneau.control.api.resources import Pod, RouteTable
from juneau.control.ipam_audit import service_ranges
from juneau.control.store.interface import Refused
from juneau.services.built_in.proxy.service import ProxyService
from juneau.worker.members import claim_of
from tests.control.cluster import SERVICES, Cluster, parse
from tests.manifests.manifest_text import ours, pod, service, subnet, vpc

ROUTING = "{service: {consume: true}, virtualServices: {proxy: {enabled: true, allow: [example.org]}}}"
EXTRA = [IPv4Network("172.20.0.0/16"), IPv4Network("100.64.0.0/10")]


@pytest.fixture
async def other():
    cluster = Cluster((SERVICES[0], claim_of(ProxyService())), extra_service_cidrs=EXTRA, domain="k8s.corp")
    await cluster.start()
    await cluster.apply(vpc("blue", ROUTING), subnet("a", "blue"))
    yield cluster
    await cluster.stop()


async def test_each_service_cidr_has_a_route(other: Cluster):
    routes = other.get(RouteTable, "blue").status.routes
    found = [str(route.dst) for route in routes if route.via.type == "service"]
    assert found == ["10.96.0.0/12", "172.20.0.0/16", "100.64.0.0/10"]


@pytest.mark.parametrize(
    ("document", "range_"),
    [
        (subnet("b", "blue", "172.20.1.0/24"), "172.20.0.0/16"),
        (vpc("green", "{endpointPool: {cidrs: [172.20.255.0/28]}}"), "172.20.0.0/16"),
        (vpc("late", "{service: {consume: true}}"), "100.64.0.0/10"),
    ],
)
async def test_nothing_may_shadow_a_service_cidr(other: Cluster, document: str, range_: str):
    await other.apply(vpc("late"), subnet("late", "late", "100.100.0.0/24"))
    with pytest.raises(Refused, match=f"overlaps the Service CIDR {range_}"):
        await other.apply(document)


async def test_the_audit_names_a_cluster_ip_outside_the_service_cidrs(other: Cluster):
    await other.apply(service("inside", "{clusterIP: 172.20.0.9}"), service("headless", "{clusterIP: None}"))
    assert not list(service_ranges(other.objects))
    other.objects.put(*parse(service("web", "{clusterIP: 10.43.0.7}")))
    assert list(service_ranges(other.objects)) == [
        "ClusterIP 10.43.0.7 of Service default/web is outside 10.96.0.0/12, 100.64.0.0/10, 172.20.0.0/16: "
        "Pods of a Vpc cannot call it"
    ]


async def test_pods_search_the_domain_and_do_not_ask_the_proxy_for_it(other: Cluster):
    await other.apply(pod("p", "a", spec="{containers: [{name: main}]}"))
    spec = other.get(Pod, "p").spec
    assert spec.dns_config.searches == ["default.svc.k8s.corp", "svc.k8s.corp", "k8s.corp"]
    assert ".k8s.corp" in {each.name: each.value for each in spec.containers[0].env}["no_proxy"].split(",")


async def test_no_private_zone_may_hide_the_domain(other: Cluster):
    with pytest.raises(Refused, match=r"names in k8s\.corp, cluster\.local, "):
        await other.apply(ours("DNSZone", "z", "{vpc: blue, domain: svc.k8s.corp}"))
