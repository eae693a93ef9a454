"""Egress addresses: admission, and the gateway's id and guards."""

import json
from itertools import permutations

import pytest

from juneau.control.api.resources import AllocationClaim, NATGateway, Node
from juneau.control.ipam_audit import audit
from juneau.control.store.interface import Refused
from juneau.services.built_in.proxy.service import ProxyService
from juneau.worker.members import claim_of
from tests.control.cluster import Cluster, node, parse
from tests.manifests.manifest_text import ours, subnet, vpc

ADDRESS = "192.0.2.50"
PROXY = "virtualServices: {proxy: {enabled: true}}"
FORMS = {
    "plain": ({}, "table_id"),
    "domains": ({"allowedDomains": ["a.org"]}, "domain_table_id"),
    "address": ({"egressAddress": ADDRESS}, "egress_table_id"),
    "both": ({"egressAddress": ADDRESS, "allowedDomains": ["a.org"]}, "egress_table_id"),
}
"""The spec of each form of a gateway, and the only status field that may have its id."""


def owner(name="blue", addresses=ADDRESS):
    return vpc(name, f"{{egressAddresses: [{addresses}]}}")


def gateway(form="address", name="out", of="blue"):
    return ours("NATGateway", name, json.dumps({"vpc": of} | FORMS[form][0]))


def id_fields(cluster, name="out"):
    status = cluster.get(NATGateway, name).status
    return [field for field in ("table_id", "domain_table_id", "egress_table_id") if getattr(status, field)]


def warnings(cluster, text):
    [new] = parse(text)
    return " ".join(map(str, cluster.warn(cluster.objects, new, cluster.objects.at(new.key))))


@pytest.fixture
async def embedded():
    cluster = Cluster()
    await cluster.start()
    yield cluster
    assert await cluster.stop() is None


@pytest.mark.parametrize(
    "text", ["''", "192.0.2.50/32", "192.0.2.050", "192.0.2.256", "'2001:db8::1'", "3221226034"]
)
def test_only_an_ipv4_address_is_accepted(text):
    with pytest.raises(Exception, match=r"egressAddress.*is not an IPv4 address"):
        parse(ours("NATGateway", "out", f"{{vpc: blue, egressAddress: {text}}}"))


@pytest.mark.parametrize(
    ("manifest", "cause"),
    [
        (owner("green"), "is assigned to Vpc blue"),
        (gateway(of="green"), "is assigned to Vpc blue"),
        (owner("green", "192.0.2.1"), "is the address of Node one"),
        (owner("green", "10.244.0.9"), "Pod range"),
        (owner("green", "10.96.0.9"), "Service range"),
        (owner("green", "127.0.0.1"), "loopback"),
        (owner("green", "192.0.2.51, 192.0.2.51"), "twice"),
        (owner("default", "192.0.2.51"), "does not pass through juneau"),
    ],
)
async def test_an_address_that_others_use_is_refused(embedded, manifest, cause):
    await embedded.apply(owner(), vpc("green"), node("one", "192.0.2.1"))
    with pytest.raises(Refused, match=cause):
        await embedded.apply(manifest)


async def test_a_cluster_has_at_most_120_addresses(embedded):
    for number in range(15):
        await embedded.write(
            owner(f"vpc{number}", ", ".join(f"11.0.{number}.{last}" for last in range(1, 9)))
        )
    with pytest.raises(Refused, match="a cluster can have 120"):
        await embedded.write(owner())


async def test_a_gateway_is_ready_only_while_its_vpc_alone_has_the_address(embedded):
    await embedded.apply(vpc("blue"), gateway())
    assert "is not assigned to Vpc blue" in embedded.state(NATGateway, "out").message
    await embedded.apply(owner())
    assert embedded.state(NATGateway, "out").status == "True"

    await embedded.apply(node("late", ADDRESS))
    assert "is the address of Node late" in embedded.state(NATGateway, "out").message
    await embedded.delete(Node, "late")
    assert embedded.state(NATGateway, "out").status == "True"

    embedded.admits = False  # as if both Vpcs were written at the same moment
    await embedded.apply(owner("green"))
    assert "is assigned to Vpc green" in embedded.state(NATGateway, "out").message


async def test_removing_the_address_causes_a_warning(embedded):
    await embedded.apply(owner(), gateway())
    assert "servers see the address of each Pod's node" in warnings(embedded, gateway("plain"))
    assert "NATGateway out drops all packets" in warnings(embedded, vpc("blue"))
    assert warnings(embedded, gateway()) == warnings(embedded, owner()) == ""


@pytest.mark.parametrize(
    "with_proxy",
    [vpc("blue", f"{{egressAddresses: [{ADDRESS}], {PROXY}}}"), subnet("blue", "blue", more=f", {PROXY}")],
    ids=["Vpc", "Subnet"],
)
async def test_the_proxy_causes_a_warning_in_either_order(with_proxy):
    cluster = Cluster([claim_of(ProxyService())])
    await cluster.write(owner(), gateway())
    assert f"not from {ADDRESS}" in warnings(cluster, with_proxy)

    await cluster.write(with_proxy)
    assert f"not from {ADDRESS}" in warnings(cluster, gateway(name="later"))


async def test_the_id_follows_each_change_and_no_claim_is_left(cluster: Cluster):
    await cluster.apply(owner())
    for forms in permutations(FORMS, 2):
        for form in forms:
            await cluster.apply(gateway(form))
            assert id_fields(cluster) == [FORMS[form][1]], forms
            assert (cluster.state(NATGateway, "out").status, audit(cluster.objects)) == ("True", [])

    await cluster.delete(NATGateway, "out")
    assert [claim.name for claim in cluster.objects.all(AllocationClaim) if "natgateway" in claim.name] == []


async def test_a_stored_gateway_that_has_lost_its_address_stays_closed(embedded):
    await embedded.apply(owner(), *(gateway(form, name=form) for form in FORMS))
    await embedded.stop()

    # A CRD without the fields has pruned them, and 0.13.0 has reported that.
    await embedded.write(vpc("blue"), gateway("plain", name="address"), gateway("domains", name="both"))
    for name in ("address", "both"):
        await embedded.clear_status(NATGateway, name, reason="AddressLost")

    await embedded.start()
    await embedded.apply(owner())
    for name in ("address", "both"):
        assert (embedded.state(NATGateway, name).reason, id_fields(embedded, name)) == ("AddressLost", [])
        await embedded.apply(gateway(name, name=name))
        assert (embedded.state(NATGateway, name).status, id_fields(embedded, name)) == (
            "True",
            ["egress_table_id"],
        )
