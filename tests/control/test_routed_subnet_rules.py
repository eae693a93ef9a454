"""`routedCIDRs`, `clusterPorts` and `serveClusterIP`: admission, warnings and the condition Routed."""

import pytest

from juneau.control.api.resources import Subnet
from juneau.control.store.interface import Refused
from juneau.control.webhooks import ingress_warnings
from tests.control.cluster import Cluster, node, parse
from tests.manifests.manifest_text import namespace, ours, service, subnet, vpc

RANGE = "100.80.0.0/17"
PROVIDER = vpc("blue", "{service: {provider: {natSourceSubnet: blue}}}")
TENANTS = PROVIDER, subnet("blue", "blue"), vpc("red"), subnet("red", "red")
TWIN = subnet("twin", "red", "100.80.1.128/25")


def default(cidrs=RANGE, pool="10.79.0.0/24"):
    provider = "service: {provider: {natSourceSubnet: default}}"
    return vpc("default", f"{{{provider}, routedCIDRs: [{cidrs}], endpointPool: {{cidrs: [{pool}]}}}}")


def db(ports="8000"):
    return subnet("db", "blue", "100.80.1.0/24", f", clusterPorts: [{ports}]")


def endpoint(of="default"):
    return ours(
        "VpcEndpoint",
        "web",
        f"{{vpc: {of}, service: {{namespace: default, name: web}}, serveClusterIP: true}}",
    )


def warnings(cluster, text):
    [new] = parse(text)
    return [each.cause for each in cluster.warn(cluster.objects, new, cluster.objects.at(new.key))]


def reason(cluster):
    return cluster.state(Subnet, "db", "Routed").reason


@pytest.fixture
async def embedded():
    cluster = Cluster()
    await cluster.start()
    await cluster.apply(*TENANTS, default(), db())
    yield cluster
    assert await cluster.stop() is None


async def test_the_condition_follows_the_range_the_provider_and_the_ports(cluster: Cluster):
    await cluster.apply(vpc("blue"), subnet("blue", "blue"), db())
    assert reason(cluster) == "OutsideRoutedCIDRs"
    await cluster.apply(default())
    assert reason(cluster) == "NoProvider"
    await cluster.apply(PROVIDER)
    assert cluster.state(Subnet, "db", "Routed").status == "True"

    await cluster.apply(default(""))
    assert reason(cluster) == "OutsideRoutedCIDRs"
    assert cluster.state(Subnet, "db").status == "True"

    await cluster.apply(db(""))
    assert cluster.get(Subnet, "db").status.condition("Routed") is None


REFUSED = {
    "overlaps Subnet db 100.80.1.0/24, but Subnets in the routed range": TWIN,
    "Subnet wide 100.80.0.0/16 is only partly inside": subnet("wide", "red", "100.80.0.0/16"),
    "routedCIDRs: Subnet blue 10.80.0.0/24 overlaps Subnet red": default("10.80.0.0/16"),
    "Subnet db 100.80.1.0/24 is only partly inside": default("100.80.1.0/25"),
    "Pod range": default("10.244.8.0/24"),
    "Service CIDR": default("10.96.8.0/24"),
    "of Node one": default("192.0.2.0/24"),
    "link-local": default("169.254.8.0/24"),
    "no unicast": default("240.0.0.0/16"),
    "allowed /8 to /28": default("0.0.0.0/0"),
    "of the same list": default(f"{RANGE}, 100.80.8.0/24"),
    "overlaps the endpoint pool": default(pool="100.80.8.0/24"),
    "has the egress address": default("198.51.100.0/24"),
    "100.80.8.8 is in the routedCIDRs": vpc("red", "{egressAddresses: [100.80.8.8]}"),
    "only Vpc default": vpc("red", "{routedCIDRs: [100.81.0.0/16]}"),
    "a port twice": db("80, 80"),
    "the cluster network itself": subnet("default", "default", "10.244.0.0/16", ", clusterPorts: [80]"),
    "serveClusterIP needs vpc: default": endpoint("red"),
}


@pytest.mark.parametrize("cause", REFUSED)
async def test_an_overlap_or_a_misplaced_field_is_refused(embedded, cause):
    await embedded.write(node("one", "192.0.2.1"), vpc("green", "{egressAddresses: [198.51.100.5]}"))
    with pytest.raises(Refused, match=cause):
        await embedded.write(REFUSED[cause])


async def test_an_endpoint_that_serves_a_cluster_ip_keeps_its_service(embedded):
    await embedded.apply(endpoint())
    with pytest.raises(Refused, match="requests for one could reach the other"):
        await embedded.write(endpoint().replace("namespace: default", "namespace: other"))


async def test_a_subnet_without_ports_is_unique_too_until_it_is_deleted(embedded):
    await embedded.apply(db(""))
    with pytest.raises(Refused, match="must be unique"):
        await embedded.write(TWIN)

    await embedded.delete(Subnet, "db")
    await embedded.apply(TWIN)
    assert embedded.state(Subnet, "twin").status == "True"


async def test_of_two_subnets_that_are_created_at_once_the_second_waits(embedded):
    embedded.admits = False
    await embedded.apply(TWIN)
    assert (embedded.get(Subnet, "twin").status.vni, embedded.state(Subnet, "twin").reason) == (
        0,
        "Overlapping",
    )
    assert reason(embedded) == "Routed"

    await embedded.apply(default(""))
    assert embedded.state(Subnet, "twin").status == "True"


async def test_a_range_that_is_added_while_an_overlap_is_created_opens_no_port(embedded):
    await embedded.apply(default(""))
    await embedded.apply(TWIN)
    embedded.admits = False
    await embedded.apply(default())
    assert reason(embedded) == "Overlapping"

    await embedded.delete(Subnet, "twin")
    assert reason(embedded) == "Routed"


async def test_ports_that_stay_or_become_closed_cause_a_warning(embedded):
    assert warnings(embedded, db("80")) == warnings(embedded, default("100.80.0.0/16")) == []

    assert warnings(embedded, subnet("red", "red", more=", clusterPorts: [80]")) == [
        "the clusterPorts of Subnet red are closed: 10.80.0.0/24 is outside the routedCIDRs of Vpc default",
        "the clusterPorts of Subnet red are closed: Vpc red is no provider,"
        " so nodes have no SNAT address in it",
    ]
    for change in (default(""), vpc("blue")):
        [warning] = warnings(embedded, change)
        assert warning.startswith("the clusterPorts of Subnet db are closed")


@pytest.mark.parametrize(
    ("owner", "spec", "cause"),
    [
        ("default", "clusterIP: 10.96.0.9, ports: [{port: 80}]", "is in the cluster network"),
        ("blue", "clusterIP: None", "has no ClusterIP"),
        ("blue", "type: ExternalName, externalName: example.org", "has no ClusterIP"),
        ("blue", "clusterIP: 10.96.0.9, ports: [{port: 53, protocol: UDP}]", "has no TCP port"),
        (
            "blue",
            "clusterIP: 10.96.0.9, ports: [{name: a, port: 53, protocol: UDP}, {name: b, port: 53}]",
            "only the TCP ports",
        ),
    ],
)
async def test_a_cluster_ip_that_is_not_served_causes_a_warning(embedded, owner, spec, cause):
    await embedded.write(service("web", f"{{{spec}}}", owner))
    [warning] = warnings(embedded, endpoint())
    assert cause in warning


async def test_a_cluster_ip_that_is_not_allocated_yet_causes_no_warning(embedded):
    await embedded.write(service("web", vpc="blue"))
    assert warnings(embedded, endpoint()) == []


async def test_cluster_ips_without_ports_get_a_warning(embedded):
    asked = subnet("db", "blue", "100.80.1.0/24", ", serveClusterIPs: true")
    assert warnings(embedded, asked) == ["spec.serveClusterIPs has no effect without spec.clusterPorts"]


@pytest.mark.parametrize(
    ("home", "name", "port", "warning"),
    [
        ("db", "web", {"number": 80}, ""),
        ("db", "later", {"number": 80}, ""),
        ("db", "web", {"name": "admin"}, "cannot reach the targetPort 81"),
        ("blue", "web", {"number": 80}, "fails to connect"),
    ],
)
async def test_an_ingress_gets_a_warning_unless_its_port_is_routed(embedded, home, name, port, warning):
    ports = "{ports: [{name: http, port: 80, targetPort: 8000}, {name: admin, port: 81}]}"
    await embedded.apply(namespace("shop", home), service("web, namespace: shop", ports, "blue"))
    ingress = {"spec": {"defaultBackend": {"service": {"name": name, "port": port}}}}
    found = ingress_warnings.warnings(embedded.objects, {"namespace": "shop", "object": ingress})
    if warning:
        assert warning in found[0].cause
    else:
        assert found == []
