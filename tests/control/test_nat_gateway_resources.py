"""NATGateway and its routes: admission, conditions, tenancy."""

import pytest

from juneau.control.api.resources import AllocationClaim, NATGateway, RouteTable, Vpc
from juneau.control.ipam_audit import audit
from juneau.control.store.interface import Refused
from juneau.model.tenant_trust import Tenancy
from tests.control.cluster import Cluster, parse
from tests.manifests.manifest_text import ours, vpc

STRICT = Tenancy(strict=True, servers=("192.168.0.0/16", "10.1.0.0/16:53", "logs.example.com"))


def gateway(owner="blue", private=""):
    return ours("NATGateway", "out", f"{{vpc: {owner}, allowedPrivateCIDRs: [{private}]}}")


def table(owner="blue", via="type: natGateway, natGateway: out"):
    return ours("RouteTable", owner, f"{{vpc: {owner}, routes: [{{dst: 0.0.0.0/0, via: {{{via}}}}}]}}")


def route(cluster, owner="blue"):
    [found] = cluster.get(RouteTable, owner).status.routes
    return found.state, found.message


async def test_the_advice_names_the_table_that_a_subnet_uses(cluster: Cluster):
    await cluster.apply(vpc("blue"), gateway(), ours("RouteTable", "own", "{vpc: blue}"))
    await cluster.apply(ours("Subnet", "a", "{vpc: blue, cidr: 10.80.0.0/24, routeTable: own}"))
    assert cluster.state(NATGateway, "out", "Routed").message.endswith("to spec.routes of RouteTable own")


async def test_each_step_says_what_is_missing(cluster: Cluster):
    await cluster.apply(gateway())
    assert cluster.state(NATGateway, "out").reason == "VpcNotFound"
    await cluster.apply(vpc("blue"))
    assert cluster.state(NATGateway, "out").status == "True"
    assert (
        "natGateway: out}} to spec.routes of RouteTable blue"
        in cluster.state(NATGateway, "out", "Routed").message
    )
    await cluster.apply(table())
    assert (route(cluster), cluster.state(NATGateway, "out", "Routed").status) == (("Active", ""), "True")
    assert audit(cluster.objects) == []
    with pytest.raises(Refused, match="used by NATGateway out"):
        await cluster.delete(Vpc, "blue")

    await cluster.apply(table(via="type: blackhole"))
    assert cluster.state(NATGateway, "out", "Routed").reason == "NoRoute"
    await cluster.apply(table())
    await cluster.delete(NATGateway, "out")
    assert route(cluster) == ("Blackhole", "NATGateway out does not exist: create it")
    assert not [claim for claim in cluster.objects.all(AllocationClaim) if "natgateway" in claim.name]


async def test_a_vpc_cannot_use_the_gateway_of_another_in_either_order(cluster: Cluster):
    await cluster.apply(vpc("blue"), vpc("green"), vpc("red"), table("green"), gateway())
    assert route(cluster, "green") == (
        "Blackhole",
        "NATGateway out belongs to Vpc blue, not to Vpc green: name another",
    )
    assert cluster.state(NATGateway, "out", "Routed").status == "False"
    await cluster.apply(
        table("green").replace("routes: [", "routes: [{dst: 8.0.0.0/8, via: {type: blackhole}}, ")
    )
    with pytest.raises(Refused, match="belongs to Vpc blue, not to Vpc red"):
        await cluster.apply(table("red"))


@pytest.mark.parametrize(
    ("manifest", "cause"),
    [
        (gateway("default"), "the cluster network"),
        (table(via="type: natGateway"), "via.natGateway is missing"),
    ],
)
async def test_what_cannot_work_is_refused(cluster: Cluster, manifest, cause):
    await cluster.apply(vpc("blue"))
    with pytest.raises(Refused, match=cause):
        await cluster.apply(manifest)


@pytest.mark.parametrize(
    ("private", "expected"),
    [
        ("169.254.169.254/32", "stays blocked, because it is a link-local"),
        ("10.244.3.0/24", "stays blocked, because it is in the cluster's Pod range"),
        ("10.96.0.0/12", "stays blocked, because it is in the cluster's Service range"),
        ("8.8.8.0/24", "public addresses are allowed anyway"),
        ("10.0.0.0/8", None),
    ],
)
async def test_a_cidr_without_effect_gets_a_warning(cluster: Cluster, private, expected):
    await cluster.apply(vpc("blue"))
    found = cluster.warn(cluster.objects, *parse(gateway(private=private)), None)
    assert [expected in str(each) for each in found] == [True] * bool(expected)


@pytest.mark.parametrize("domains", ["[]", "[a.test]"])
async def test_a_public_cidr_is_not_called_allowed_beside_domains(cluster: Cluster, domains):
    await cluster.apply(vpc("blue"))
    spec = f"{{vpc: blue, allowedPrivateCIDRs: [8.8.8.0/24], allowedDomains: {domains}}}"
    found = cluster.warn(cluster.objects, *parse(ours("NATGateway", "out", spec)), None)
    [warning] = [str(each) for each in found if "8.8.8.0/24" in str(each)]
    assert "only allowedDomains opens public addresses" in warning


async def test_strict_tenancy_allows_only_the_operators_private_cidrs():
    cluster = Cluster(tenancy=STRICT)
    await cluster.start()
    try:
        await cluster.apply(vpc("blue"), gateway(private="192.168.7.0/24"), table())
        assert route(cluster)[0] == "Active"
        for private in ("10.1.0.0/16", "192.168.0.0/15"):  # listed for one port only; wider than listed
            with pytest.raises(Refused, match=f"{private} is not in the operator's list"):
                await cluster.apply(gateway(private=private))
        cluster.admits = False
        await cluster.apply(gateway(private="10.1.0.0/16"))
        assert (cluster.state(NATGateway, "out").reason, route(cluster)[0]) == ("NotAllowed", "Blackhole")
    finally:
        await cluster.stop()
