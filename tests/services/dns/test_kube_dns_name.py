"""The name of the cluster's DNS Service leads to the Subnet's own resolver, unless the VPC may call it."""

from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network

import dns.rcode
import pytest

from juneau.model import change_impact
from juneau.model.ids import TenantId
from tests.services.dns.dns_cluster import (
    ALPHA,
    BARE,
    BETA,
    SUFFIX,
    VIEW,
    DnsCluster,
    changed,
    pod,
    rows,
    service,
    slices,
    subnet,
)

NAME = f"kube-dns.kube-system.{SUFFIX}"
KUBE_DNS = service(
    "beta", "kube-dns", "10.96.0.53", ("dns-tcp", 53), namespace="kube-system", selector={"a": "b"}
)


def address(world, tenant=ALPHA, name=NAME):
    return rows(world.ask(name, tenant=tenant).answer[-1:])[0].split()[-1]


@pytest.mark.parametrize(
    ("services", "expected"),
    [
        ([], ["10.80.0.2"] * 3),
        ([KUBE_DNS], ["10.80.0.2", "10.96.0.53", "10.80.0.2"]),
        ([replace(KUBE_DNS, shared=True)], ["10.96.0.53", "10.96.0.53", "10.80.0.2"]),
        (
            [replace(KUBE_DNS, shared=True, allowed_consumers=frozenset({"gamma"}))],
            ["10.80.0.2", "10.96.0.53", "10.80.0.2"],
        ),
    ],
    ids=["missing", "not shared", "shared", "shared with another"],
)
def test_for_a_consumer_the_owner_and_a_vpc_without_service_routing(services, expected):
    world = DnsCluster(changed(VIEW, *services))
    assert [address(world, tenant) for tenant in (ALPHA, BETA, BARE)] == expected


def test_each_subnet_gets_its_own_resolver():
    net = IPv4Network("10.81.0.0/24")
    world = DnsCluster(
        changed(VIEW, replace(subnet("two", "alpha", 101), cidr=net, gateway=net[1], dns=net[2]))
    )
    assert [address(world, tenant) for tenant in (ALPHA, TenantId(1, 101))] == ["10.80.0.2", "10.81.0.2"]


def test_a_cached_answer_follows_the_sharing():
    world = DnsCluster(view := changed(VIEW, KUBE_DNS))
    for shared, expected in (True, "10.96.0.53"), (False, "10.80.0.2"):
        address(world)
        new = replace(KUBE_DNS, shared=shared)
        world.resolver.forget(change_impact.vpcs(view, [view.put(new), new]))
        assert address(world) == expected


def test_a_missing_name_of_the_same_length_does_not_hide_it():
    world = DnsCluster()
    assert world.ask(NAME.replace("kube-dns", "kube-abc")).rcode() == dns.rcode.NXDOMAIN
    assert address(world) == "10.80.0.2"


def test_its_ports_its_namespace_and_an_alias():
    world = DnsCluster(changed(VIEW, service("alpha", "resolver", external_name=NAME)))
    for port in "_dns._udp", "_dns-tcp._tcp":
        assert rows(world.ask(f"{port}.{NAME}", "SRV").answer) == [f"{port}.{NAME} SRV 0 100 53 {NAME}"]
    assert world.ask(f"kube-system.{SUFFIX}").rcode() == dns.rcode.NOERROR
    assert address(world, name=f"resolver.default.{SUFFIX}") == "10.80.0.2"


@pytest.mark.parametrize("shared", [False, True])
def test_its_pods_have_names_only_in_their_own_vpc(shared):
    server = pod("beta", "coredns", "10.80.0.53", namespace="kube-system", labels={"a": "b"})
    world = DnsCluster(changed(VIEW, replace(KUBE_DNS, shared=shared), server, *slices([KUBE_DNS], [server])))
    assert IPv4Address(address(world, BETA, f"10-80-0-53.{NAME}")) == server.ip
    assert world.ask(f"10-80-0-53.{NAME}").rcode() == dns.rcode.NXDOMAIN
