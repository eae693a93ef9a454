"""A route to a router that can have no effect is refused, or reported with its cause."""

import pytest

from juneau.control.api import resources as res
from juneau.control.api.admission import Denied
from juneau.control.controllers.metrics import ControllerMetrics
from juneau.model.addressing import InstalledService
from juneau.services.built_in.dns.settings import DnsSettings
from tests.control.cluster import Cluster, parse
from tests.manifests.manifest_text import ROUTING, backends, ours, service, subnet, vpc
from tests.node.observe.scraped_metrics import total

SITE = "192.168.7.0/24"
NAMED = "router: {namespace: default, name: vpn}"
HEADLESS = "{clusterIP: None}"
FORWARD = "virtualServices: {dns: {forward: [{domain: corp.example, upstreams: [192.168.7.53]}]}}"


def table(dst=SITE, via=f"type: router, {NAMED}", owner="blue", first=""):
    return ours("RouteTable", "edge", f"{{vpc: {owner}, routes: [{first}{{dst: {dst}, via: {{{via}}}}}]}}")


def router_pod(ready="true"):
    return backends("vpn", ready, "vpn").replace("10.244.0.9", "10.80.0.20")


def warnings(cluster, manifest):
    [new] = parse(manifest)
    return [each.cause for each in cluster.warn(cluster.objects, new, cluster.objects.at(new.key))]


@pytest.fixture
async def blue():
    cluster = Cluster([InstalledService("dns", 2, settings=DnsSettings)])
    await cluster.start()
    await cluster.apply(vpc("blue", ROUTING), subnet("blue", "blue"))
    await cluster.apply(service("vpn", HEADLESS, "blue"), router_pod(), table())
    assert cluster.state(res.RouteTable, "edge", "RoutesActive").status == "True"
    yield cluster
    await cluster.stop()


@pytest.mark.parametrize(
    ("manifest", "cause"),
    [
        (table(via="type: router"), "via.router is missing"),
        (table(via=f"type: blackhole, {NAMED}"), "via.router has no effect"),
        (table(owner="default"), "has no routers"),
        *(
            (table(dst), "never go to a router")
            for dst in ("169.254.169.254/32", "224.0.0.0/24", "241.0.0.0/8")
        ),
    ],
)
def test_admission_refuses(manifest, cause):
    with pytest.raises(Denied, match=cause):
        warnings(Cluster(), manifest)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ([table().replace("vpn", "none")], "ServiceNotFound"),
        ([vpc("red"), service("vpn", HEADLESS, "red")], "ServiceForeign"),
        ([vpc("blue", "{allowedNamespaces: {matchLabels: {team: a}}}")], "NamespaceNotAllowed"),
        ([table("10.80.0.128/25")], "RouterInsideRoute"),
        ([table("10.100.0.0/16")], "RouterInsideRoute"),  # the Service CIDR
        ([subnet("late", "blue", "192.168.0.0/20")], "RouterInsideRoute"),
        ([router_pod().replace("vpn-1", f"vpn-{number}") for number in range(33)], "RouterTooLarge"),
        ([table("10.0.0.0/8")], ""),
        ([table(first=f"{{dst: 192.168.0.0/16, via: {{type: router, {NAMED}}}}}, ")], ""),
    ],
)
async def test_the_reason_of_the_route(blue, changes, reason):
    await blue.apply(*changes)
    route = blue.get(res.RouteTable, "edge").status.routes[-1]
    assert (route.via.type, route.reason) == ("router", reason)
    assert route.state == ("Blackhole" if reason else "Active")


async def test_a_stored_route_without_its_router_is_reported(blue):
    blue.admits = False
    await blue.apply(table(via="type: router"))
    assert blue.get(res.RouteTable, "edge").status.routes[-1].reason == "RouterMissing"


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (router_pod("false"), "RouterNotReady"),
        (backends("vpn", pod="ordinary"), "RouterNotReady"),
        (backends("vpn").replace("10.244.0.9", "10.80.0.20"), "RouterNotReady"),  # no Pod
        (table("10.80.0.0/24"), "RouterShadowed"),
        (table(first=f"{{dst: {SITE}, via: {{type: blackhole}}}}, "), "RouterShadowed"),
    ],
)
async def test_the_condition_reports_a_route_without_traffic(blue, change, reason):
    await blue.apply(change)
    found = blue.state(res.RouteTable, "edge", "RoutesActive")
    assert (found.status, found.reason) == ("False", reason)

    await blue.apply(router_pod(), table())
    assert blue.state(res.RouteTable, "edge", "RoutesActive").status == "True"


@pytest.mark.parametrize(
    "change", [router_pod("false"), table().replace("vpn", "none"), table("10.80.0.128/25")]
)
async def test_a_metric_counts_the_routes_without_a_router(blue, change):
    def counted():
        metrics = ControllerMetrics()
        metrics.lead(blue.manager)
        text = metrics.text().decode()
        return total(text, "controller_routes_without_router", vpc="blue", route_table="edge")

    await blue.apply(change)
    assert counted() == 1

    await blue.apply(router_pod(), table())
    assert counted() == 0


async def test_a_range_of_a_subnet_gets_a_warning(blue):
    assert warnings(blue, table("10.0.0.0/8")) == []
    assert warnings(blue, table("10.80.0.0/24")) == [
        "the route for 10.80.0.0/24 leads to no router, because Subnet blue has 10.80.0.0/24"
    ]
    assert "the route to Services has 10.96.0.0/12" in warnings(blue, table("10.100.0.0/16"))[0]
    assert "Subnet late has 192.168.0.0/20" in warnings(blue, subnet("late", "blue", "192.168.0.0/20"))[0]


async def test_a_service_of_another_vpc_gets_a_warning_in_either_order(blue):
    ordinary = service("vpn", HEADLESS)
    assert "names it as a router, which has no effect" in warnings(blue, ordinary)[0]
    await blue.apply(ordinary)
    assert warnings(blue, table()) == ["Service default/vpn is not in Vpc blue"]


@pytest.mark.parametrize(
    "owner", [vpc("blue", f"{{{FORWARD}}}"), subnet("blue", "blue", more=f", {FORWARD}")]
)
async def test_a_server_behind_the_router_gets_a_warning_in_either_order(blue, owner):
    [warning] = warnings(blue, owner)
    assert "nodes dial 192.168.7.53 in their own network" in warning

    await blue.apply(owner)
    assert warnings(blue, table()) == [warning]
    assert warnings(blue, table("192.168.8.0/24")) == []


async def test_the_service_of_a_router_needs_no_service_routing(blue):
    await blue.apply(vpc("blue"))
    assert blue.get(res.Service, "vpn").problem is None

    await blue.delete(res.RouteTable, "edge")
    assert blue.get(res.Service, "vpn").problem.reason == "ServiceRoutingDisabled"
