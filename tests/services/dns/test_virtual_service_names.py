"""`NAME.juneau.DOMAIN` is the address of a service in the client's Subnet."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import IPv4Address

import dns.rcode

from juneau.model import change_impact
from tests.services.dns.dns_cluster import BETA, VIEW, DnsCluster, changed, rows

NAME = "broker.juneau.cluster.local."


def with_broker(subnet: str, address: str):
    return replace(VIEW.subnets[subnet], services=(("broker", IPv4Address(address)),))


def test_the_name_exists_only_where_the_service_runs():
    cluster = DnsCluster(changed(VIEW, with_broker("alpha-net", "10.80.0.4")))
    for missing in ("brokex.juneau.cluster.local.", "broker.juneax.cluster.local."):  # NXDOMAIN templates
        assert cluster.ask(missing).rcode() == dns.rcode.NXDOMAIN
    assert rows(cluster.ask(NAME).answer) == [f"{NAME} A 10.80.0.4"]
    assert cluster.ask(NAME, tenant=BETA).rcode() == dns.rcode.NXDOMAIN
    for empty in (cluster.ask(NAME, "AAAA"), cluster.ask("juneau.cluster.local.")):
        assert (empty.rcode(), empty.answer) == (dns.rcode.NOERROR, [])


def test_a_change_of_the_subnet_invalidates_cached_answers():
    cluster = DnsCluster(changed(VIEW))
    for address in ("", "10.80.0.4", "10.80.0.5", ""):
        subnet = with_broker("alpha-net", address) if address else VIEW.subnets["alpha-net"]
        cluster.resolver.forget(change_impact.vpcs(cluster.view, [cluster.view.put(subnet), subnet]))
        for _ in range(2):
            assert rows(cluster.ask(NAME).answer) == [f"{NAME} A {address}"] * bool(address)
