"""The model says what the manual says."""

import subprocess
import sys

import pytest

from tests.docs.doc_blocks import ROOT
from tests.histories.examples import CLUSTER_IP, DENY_INGRESS, Example
from tests.histories.model import addresses as at
from tests.histories.model import names
from tests.histories.model.config import Grade
from tests.histories.model.paths import may_forward, paths
from tests.histories.model.probes import Probe


@pytest.fixture
def example():
    return Example()


def reached(example, address, port=at.PORT, sender=None):
    probe = Probe(sender or example.client, address, port, "tcp")
    return [path.receiver for path in paths(example.now, probe) if path.grade]


def test_the_model_and_the_judge_import_nothing_of_juneau():
    modules = "tests.histories.judge, tests.histories.model.timeline"
    program = f"import sys, {modules}; print('juneau' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, text=True) == "False\n"


def test_an_address_means_the_pod_of_the_senders_vpc(example):
    example.add_vpc("blue", "10.80.0.0/24")
    example.add_pod("blue", "10.80.0.11")
    ordinary = example.add_pod("default", "10.244.1.2")

    assert reached(example, "10.80.0.11") == [example.server]
    assert reached(example, "10.80.0.11", sender=ordinary) == []


def test_the_ready_pod_with_the_lowest_address_is_the_router(example):
    standby = example.add_pod("red", "10.80.0.100")
    example.set_route("red", at.SITE, "router", {"namespace": "red", "name": "web"})
    assert reached(example, at.PRIVATE_SERVER) == [example.server]
    assert not may_forward(
        example.now, example.pods[standby], example.pods[example.client], at.PRIVATE_SERVER
    )

    example.change_pod(example.server, state="unready")
    assert reached(example, at.PRIVATE_SERVER) == [standby]


def test_a_peering_needs_routes_on_both_sides(example):
    example.add_vpc("blue", "10.81.0.0/24")
    peer = example.add_pod("blue", "10.81.0.10")
    example.put("VpcPeering", "pair", {"vpcs": ["blue", "red"]})
    example.set_route("red", "10.81.0.0/24", "vpcPeering", "pair")
    assert reached(example, "10.81.0.10") == []

    example.set_route("blue", "10.80.0.0/24", "vpcPeering", "pair")
    assert reached(example, "10.81.0.10") == [peer]


def test_a_transit_gateway_delivers_by_the_main_table_of_the_receiver(example):
    example.add_vpc("blue", "10.81.0.0/24")
    first, second = (example.add_pod("blue", f"10.81.0.{host}") for host in (10, 11))
    example.put("TransitGateway", "hub", {})
    for vpc in ("red", "blue"):
        spec = {"transitGateway": "hub", "vpc": vpc, "association": "hub", "propagations": ["hub"]}
        example.put("TransitGatewayAttachment", vpc, spec)
        example.set_route(vpc, "10.80.0.0/13", "transitGateway", "hub")
    assert reached(example, "10.81.0.10") == [first]

    blackhole = {"dst": "10.81.0.10/32", "via": {"type": "blackhole"}}
    routes = [*example.now.spec("RouteTable", "blue")["routes"], blackhole]
    example.put("RouteTable", "blue", {"vpc": "blue", "routes": routes})
    assert reached(example, "10.81.0.10") == []
    assert reached(example, "10.80.0.11", sender=first) == []
    assert reached(example, "10.81.0.11") == [second]


def test_a_terminating_backend_serves_only_while_none_is_ready(example):
    example.change_pod(example.server, state="terminating")
    assert reached(example, CLUSTER_IP, 80) == [example.server]

    successor = example.add_pod("red", "10.80.0.12")
    assert reached(example, CLUSTER_IP, 80) == [successor]


@pytest.mark.parametrize(
    ("domain", "address", "port", "expected"),
    [
        ("public.example.test", at.PUBLIC_SERVER, 80, [at.OUTSIDE]),
        ("public.example.test", at.PUBLIC_SERVER, 7000, []),
        ("public.example.test", at.SECOND_SERVER, 80, []),
        ("*.example.test:7000", at.SECOND_SERVER, 7000, [at.OUTSIDE]),
        ("*.example.test:7000", at.PRIVATE_SERVER, 7000, []),
        ("*.example.test:7000", at.NODES["one"], 7000, []),
    ],
)
def test_allowed_domains(example, domain, address, port, expected):
    spec = {"vpc": "red", "allowedDomains": [domain], "allowedPrivateCIDRs": ["192.0.2.0/24"]}
    example.put("NATGateway", "out", spec)
    example.set_route("red", at.ANYWHERE, "natGateway", "out")
    assert reached(example, address, port) == expected


@pytest.mark.parametrize(("tier", "is_reached"), [("Admin", True), ("Baseline", False)])
def test_only_the_admin_tier_overrides_a_network_policy(example, tier, is_reached):
    everybody = {"pods": {"podSelector": {}, "namespaceSelector": {}}}
    rules = [{"action": "Accept", "from": [everybody]}]
    example.put("NetworkPolicy", "red/deny", DENY_INGRESS)
    example.put(
        "ClusterNetworkPolicy", "a", {"tier": tier, "priority": 1, "subject": everybody, "ingress": rules}
    )
    assert bool(reached(example, "10.80.0.11")) == is_reached


def test_cluster_ports_need_a_routed_range_and_open_nothing_for_other_vpcs(example):
    example.add_vpc("blue", "10.81.0.0/24")
    foreign = example.add_pod("blue", "10.81.0.10")
    example.put("Vpc", "red", {"service": {"provider": {"natSourceSubnet": "red"}}})
    example.put("Subnet", "red", {"vpc": "red", "cidr": "10.80.0.0/24", "clusterPorts": [at.PORT]})
    assert reached(example, "10.80.0.11", sender="one") == []

    example.put("Routed", "default", {"cidrs": ["10.80.0.0/16"]})
    assert reached(example, "10.80.0.11", sender="one") == [example.server]
    assert reached(example, "10.80.0.11", port=80, sender="one") == []
    assert reached(example, "10.80.0.11", sender=foreign) == []


def test_a_revoked_pod_reaches_only_itself_and_is_not_reached(example):
    example.put("Subnet", "guest", {"vpc": "red", "cidr": "10.81.0.0/24"})
    guest = example.add_pod("guest", "10.81.0.10")
    term = {"key": "kubernetes.io/metadata.name", "operator": "NotIn", "values": ["guest"]}
    example.put("Vpc", "red", {"allowedNamespaces": {"matchExpressions": [term]}})

    assert reached(example, "10.81.0.10") == reached(example, "10.80.0.11", sender=guest) == []
    assert reached(example, "10.81.0.10", sender=guest) == [guest]
    assert reached(example, "10.80.0.11") == [example.server]


def test_a_label_that_names_a_missing_subnet_keeps_the_last_decision(example):
    def reached_with(label):
        example.label_namespace("red", label)
        return reached(example, "10.80.0.11")

    home = example.pods[example.server].subnet
    example.put("Vpc", "red", {"byLabel": True})
    assert reached_with("typo") == []
    assert reached_with(home) == reached_with("typo") == [example.server]
    assert reached_with("revoked") == reached_with("typo") == []


def test_dns_forwards_the_names_to_which_the_subnet_has_egress(example):
    def forwarded():
        client = example.pods[example.client]
        return [names.is_forwarded(example.now, client, name) for name in ("a.test", "b.test")]

    assert forwarded() == [Grade.NEVER, Grade.NEVER]
    example.put("NATGateway", "out", {"vpc": "red", "allowedDomains": ["a.test:7000"]})
    example.set_route("red", at.ANYWHERE, "natGateway", "out")
    assert forwarded() == [Grade.MUST, Grade.NEVER]
