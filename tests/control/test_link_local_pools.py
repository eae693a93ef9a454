"""Admission of endpoint pools with link-local or metadata addresses."""

from dataclasses import replace
from ipaddress import IPv4Address

import pytest

from juneau.control.api.admission import Admission, Denied
from juneau.model.link_local_service_addresses import HOST_LINK
from juneau.packetplane.bpf.abi import GATEWAY_SOURCE
from juneau.packetplane.types import HOST_LINK_ADDRESS, HOST_NAT_SOURCE
from tests.control.admission_cases import pool
from tests.control.admission_kit import INSTALLATION, existing, parse, refusal, warnings
from tests.manifests.manifest_text import endpoint, vpc

ALL = "169.254.0.0/16"


def blue(*cidrs, more=""):
    return vpc("blue", pool(*cidrs, more=more))


def test_the_reserved_range_has_all_addresses_that_juneau_uses():
    assert HOST_LINK_ADDRESS.network.subnet_of(HOST_LINK)
    assert HOST_NAT_SOURCE in HOST_LINK
    assert IPv4Address(GATEWAY_SOURCE) in HOST_LINK


@pytest.mark.parametrize("cidr", [ALL, "169.254.76.0/23", "169.254.77.4/32"])
@pytest.mark.parametrize("stored", [(), (vpc("blue"),), (blue("169.254.170.0/24"),)])
def test_a_new_pool_must_not_overlap_the_addresses_of_juneau(stored, cidr):
    assert refusal(existing(*stored), blue(cidr)) == (
        f"Vpc blue: endpoint pool {cidr} overlaps 169.254.77.0/24, which juneau uses itself "
        "(choose another range)"
    )


def test_a_new_pool_must_not_have_the_address_of_a_service():
    admit = Admission(replace(INSTALLATION, link_local={"greet": IPv4Address("169.254.200.1")}))
    (overlapping,) = parse(blue("169.254.200.0/24"))
    (beside,) = parse(blue("169.254.201.0/24"))
    with pytest.raises(Denied, match=r"has the address 169\.254\.200\.1 of service greet"):
        admit(existing(), overlapping, None)
    assert admit(existing(), beside, None).spec == beside.spec


@pytest.mark.parametrize("cidr", ["169.254.170.0/24", "169.254.78.0/24", "100.100.100.0/24"])
def test_another_new_pool_gets_a_warning(cidr):
    (warning,) = warnings(existing(), blue("10.9.0.0/24", cidr))
    assert f"endpoint pool {cidr} has link-local or metadata addresses, which cloud SDKs trust" in warning
    assert warnings(existing(), blue("10.9.0.0/24", "169.255.0.0/24")) == []


def test_the_warning_for_the_cluster_network_names_the_nodes():
    changed = vpc(
        "default", pool("169.254.170.0/24", more=", service: {provider: {natSourceSubnet: default}}")
    )
    (warning,) = warnings(existing(), changed)
    assert "to the nodes and their Pods" in warning


@pytest.mark.parametrize(
    "change",
    [
        blue(ALL, more=", service: {consume: true}"),
        blue("10.9.0.0/24", ALL),
        blue("169.254.0.0/17"),
        endpoint("web", "blue"),
    ],
    ids=["another field", "another CIDR", "a smaller CIDR", "an endpoint"],
)
def test_a_stored_pool_stays_usable(change):
    assert warnings(existing(blue(ALL)), change) == []
