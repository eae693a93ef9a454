"""Routes between VPCs: VpcPeering, TransitGateways with a hub and spokes, and ClusterIPs."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator
from ipaddress import IPv4Network

import pytest

from juneau.model.cluster import Route
from juneau.model.ids import TenantId
from tests.packetplane.plane_harness import PlaneHarness, Pod, within, world
from tests.stand_ins import plane_objects as objects
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

ALL = IPv4Network("10.0.0.0/8")
HUB, ONE, TWO = TenantId(2, 20), TenantId(3, 30), TenantId(4, 40)
CIDRS = {tenant: IPv4Network(f"10.{tenant.vpc_id}.0.0/24") for tenant in (HUB, ONE, TWO)}


class Vpcs:
    """A Pod in each of three VPCs."""

    def __init__(self, found: PlaneHarness) -> None:
        self.world = found
        self.pods = {
            tenant: found.pod(found.subnet(tenant, f"10.{tenant.vpc_id}.0.1/24"), f"10.{tenant.vpc_id}.0.10")
            for tenant in CIDRS
        }

    def route(self, source: TenantId, *routes: Route) -> None:
        self.world.put(objects.route_table(source, *routes))

    def attach(self, source: TenantId, table_id: int, *more: Route) -> None:
        """Route everything to a table of the TransitGateway."""
        self.world.put(objects.attachment(source, table_id))
        self.route(source, objects.transit(ALL), *more)

    def reached(self, source: TenantId, target: TenantId) -> tuple[bool, set[str]]:
        """Return whether a ping is answered, and why packets were dropped."""
        before = self.world.plane.drops()

        def reasons() -> set[str]:
            after = self.world.plane.drops()
            return {n.removeprefix("bpf.") for n in after if after[n] != before.get(n, 0)} - {"ipv6"}

        return ping(self.pods[source], self.pods[target].ip, reasons), reasons()


def ping(pod: Pod, ip: str, is_lost: Callable[[], object]) -> bool:
    """Return whether it is answered."""
    with subprocess.Popen(
        [*within(pod.netns), "ping", "-c1", "-W600", ip], stdout=subprocess.PIPE
    ) as process:
        try:
            wait_until(lambda: process.poll() is not None or is_lost())
            return process.poll() == 0
        finally:
            process.kill()


def peer(tenant: TenantId) -> Route:
    return objects.peering(CIDRS[tenant], tenant)


def behind(tenant: TenantId) -> tuple[IPv4Network, TenantId]:
    """A route of a TransitGateway to the Subnets of a VPC."""
    return CIDRS[tenant], tenant


@pytest.fixture(scope="module")
def made() -> Iterator[Vpcs]:
    with world() as found:
        yield Vpcs(found)


@pytest.fixture
def vpcs(made: Vpcs) -> Vpcs:
    view = made.world.view
    made.world.remove(*view.attachments.values(), *view.transit_tables.values(), *view.services.values())
    for tenant in CIDRS:
        made.world.put(objects.vpc(tenant), objects.route_table(tenant))
    made.world.apply()
    return made


def test_peers_reach_each_other_when_both_have_a_route(vpcs: Vpcs) -> None:
    assert vpcs.reached(ONE, TWO) == (False, {"no_route"})
    vpcs.route(ONE, peer(TWO))
    assert vpcs.reached(ONE, TWO) == (False, {"no_way_back"})
    vpcs.route(TWO, peer(ONE))
    assert vpcs.reached(ONE, TWO) == (True, set())
    assert vpcs.reached(TWO, ONE) == (True, set())
    assert vpcs.reached(ONE, HUB) == (False, {"no_route"})


def test_spokes_reach_the_hub_but_not_each_other(vpcs: Vpcs) -> None:
    """The hub's table has the spokes; that of the spokes has only the hub."""
    vpcs.world.put(objects.transit_table(1, behind(ONE), behind(TWO)), objects.transit_table(2, behind(HUB)))
    vpcs.attach(HUB, 1)
    for spoke in (ONE, TWO):
        vpcs.attach(spoke, 2)
    assert vpcs.reached(ONE, HUB) == vpcs.reached(HUB, TWO) == (True, set())
    assert vpcs.reached(ONE, TWO) == (False, {"no_route"})
    vpcs.world.put(objects.transit_table(2, behind(HUB), behind(ONE), behind(TWO)))
    assert vpcs.reached(ONE, TWO) == (True, set())


def test_a_gateway_routes_to_the_subnets_of_a_vpc_and_not_through_it(vpcs: Vpcs) -> None:
    """The wide route of the gateway covers another VPC, which only this VPC could reach."""
    vpcs.world.put(objects.transit_table(1, (ALL, HUB), behind(ONE)))
    vpcs.attach(ONE, 1)
    vpcs.attach(HUB, 1, peer(TWO))
    vpcs.route(TWO, peer(HUB), peer(ONE))
    assert vpcs.reached(ONE, HUB) == vpcs.reached(HUB, TWO) == (True, set())
    assert vpcs.reached(ONE, TWO) == (False, {"no_route"})


@pytest.mark.parametrize("place", ["vpc", "gateway"])
def test_a_blackhole_beats_a_shorter_prefix(vpcs: Vpcs, place: str) -> None:
    hole = "10.4.0.0/28"
    in_gateway, in_vpc = (
        ([(hole, None)], []) if place == "gateway" else ([], [objects.route(hole, "blackhole")])
    )
    vpcs.world.put(objects.transit_table(1, behind(TWO), behind(ONE), *in_gateway))
    vpcs.attach(ONE, 1, *in_vpc)
    vpcs.attach(TWO, 1)
    assert vpcs.reached(ONE, TWO) == (False, {"blackhole"})


@pytest.mark.parametrize(
    ("owner", "is_provider", "is_shared", "is_consumer", "counter"),
    [
        (TWO, False, True, True, "no_endpoint"),
        (TWO, True, False, True, "no_endpoint"),
        (ONE, True, False, False, "to_service"),
        (TWO, True, True, False, "no_endpoint"),
        (TWO, True, True, True, "to_service"),
    ],
    ids=["no provider", "not shared", "own", "no consumer", "shared"],
)
def test_a_cluster_ip_needs_a_permission(
    vpcs: Vpcs, owner: TenantId, is_provider: bool, is_shared: bool, is_consumer: bool, counter: str
) -> None:
    """The VPC's stack answers for it, as for an endpoint; here it only has to arrive there."""
    cluster_ip = "10.96.0.7"
    vpcs.world.put(objects.vpc(ONE, consume=is_consumer), objects.vpc(owner, is_provider=is_provider))
    vpcs.route(ONE, objects.route("10.96.0.0/12", "service"))
    vpcs.world.put(*objects.service(owner, cluster_ip, (80, 80), shared=is_shared))
    assert dropped(vpcs.world, vpcs.pods[ONE], cluster_ip) == counter


def dropped(found: PlaneHarness, pod: Pod, ip: str) -> str:
    """Return the counter that a ping to `ip` increases."""
    before = found.counts()

    def counters() -> str:
        return " ".join(sorted((found.counts() - before).keys() - {"arp_reply"}))

    ping(pod, ip, counters)
    return counters()
