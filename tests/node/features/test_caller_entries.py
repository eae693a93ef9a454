"""Only a provider that the operator allows gets caller addresses, and only from a Subnet of its own."""

from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network
from unittest.mock import MagicMock

import pytest

from juneau.model.cluster import ClusterView, NatSource, Service, Subnet, Vpc
from juneau.model.ids import Mac
from juneau.node.features.base import FeatureContext
from juneau.node.features.caller_addresses import CallerAddresses
from juneau.node.features.services import Services
from juneau.node.features.subnets import Subnets
from juneau.node.features.tracked_lookup import Lookup
from juneau.packetplane.bpf import abi, abi_callers

CONTEXT = FeatureContext(MagicMock(), MagicMock(), {}, None, (), MagicMock(), MagicMock())
RANGE = IPv4Network("240.1.16.0/20")
CIDR = IPv4Network("10.80.0.0/24")
PROVIDER = Vpc("blue", 2, nat_source_subnet="snat", caller_addresses=True, caller_range=RANGE)
SNAT = Subnet("snat", "blue", 5, CIDR, CIDR[1], Mac(bytes(6)), None)


def lookup_of(*items, only_used=False):
    view = ClusterView(only_used=only_used)
    for item in items:
        view.put(item)
    return Lookup(view)


@pytest.mark.parametrize(
    ("vpc", "subnet", "vni"),
    [
        (PROVIDER, SNAT, SNAT.vni),
        (replace(PROVIDER, caller_addresses=False), SNAT, 0),
        (PROVIDER, replace(SNAT, vpc="red"), 0),
    ],
)
def test_bpf_learns_only_the_own_snat_subnet_of_an_allowed_provider(vpc, subnet, vni):
    [entry] = CallerAddresses(CONTEXT).entries(lookup_of(vpc, subnet), vpc.vpc_id)
    assert abi_callers.VPC.unpack(entry.value)[:2] == (RANGE.network_address.packed, vni)


def test_the_entry_of_a_vpc_uses_its_own_quota():
    assert CallerAddresses(CONTEXT).tenant(lookup_of(PROVIDER).view, PROVIDER.vpc_id) == "blue"


def test_a_vpc_that_the_node_does_not_use_takes_no_entry():
    vpc = Vpc("red", 3, caller_range=RANGE)
    assert list(CallerAddresses(CONTEXT).entries(lookup_of(vpc, only_used=True), vpc.vpc_id)) == []


@pytest.mark.parametrize("is_allowed", [True, False])
def test_a_service_is_marked_before_it_is_reachable_and_only_if_its_vpc_allows_that(is_allowed):
    service = Service("shop", "web", vpc="blue", cluster_ip=IPv4Address("10.96.0.9"), caller_addresses=True)
    cluster = lookup_of(replace(PROVIDER, caller_addresses=is_allowed), service)
    first, *others = filter(None, Services(CONTEXT).entries(cluster, service.cluster_ip))
    assert (first.spec is abi.CALLER_SERVICE_MAP) == is_allowed
    assert abi.CALLER_SERVICE_MAP not in [entry.spec for entry in others]


def test_a_former_provider_has_no_snat_address_even_before_the_controller_frees_it():
    def entries(*items):
        return list(Subnets(CONTEXT).entries(lookup_of(SNAT, *items), SNAT.vni))

    source = NatSource("here.blue", "blue", CIDR[5])
    former = Vpc("blue", 2)
    assert entries(PROVIDER, source) != entries(PROVIDER)
    assert entries(former, source) == entries(former)
