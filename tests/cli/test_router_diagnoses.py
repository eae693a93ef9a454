"""`trace`, `describe` and `audit` for both directions of a route through a router."""

import pytest

from juneau.cli.kubectl.cluster_client import ClusterError
from juneau.cli.kubectl.trace import Trace
from juneau.control.api import resources as res
from tests.cli.simulated_cluster import core, network, ours, pod, service, world

pytestmark = [pytest.mark.root, pytest.mark.slow]

SITE, HOST = "192.168.7.0/24", "192.168.7.10"
OUT, IN = f"trace --from client --to {HOST}:80", f"trace --from {HOST} --to client:80"


def table(dst=SITE, name="blue"):
    via = {"type": "router", "router": {"namespace": "default", "name": "vpn"}}
    return ours("RouteTable", name, vpc="blue", routes=[{"dst": dst, "via": via}])


def router(name, address):
    return pod(name, "edge", address, node="two", labels={"app": "vpn"})


def policy(app, peer):
    spec = {"podSelector": {"matchLabels": {"app": app}}, "ingress": [{"from": [peer]}]}
    return core("NetworkPolicy", app, spec=spec) | {"apiVersion": "networking.k8s.io/v1"}


def problem(cluster, command):
    [found] = cluster.run(command).problems
    return " ".join(found.values())


@pytest.fixture
def cluster():
    with world(
        *network("blue", "10.80.0.0/24", service={"internal": True}),
        ours("RouteTable", "edge", vpc="blue"),
        ours("Subnet", "edge", vpc="blue", cidr="10.80.1.0/24", routeTable="edge"),
        pod("client", "blue"),
        router("active", "10.80.1.20"),
        router("standby", "10.80.1.21"),
        service("vpn", "blue", "None", selector={"app": "vpn"}, ports=[]),
        service("web", "blue", selector={"app": "client"}),
        table(),
    ) as made:
        yield made


def test_trace_and_describe_name_the_active_router(cluster):
    facts, problems = cluster.run(OUT)
    assert problems == []
    assert facts["through"][:2] == [f"RouteTable blue: {SITE} by router", "the router Pod default/active"]
    assert "the router's own routes" in facts["not traced"][0]

    facts, problems = cluster.run(IN)
    assert problems == []
    assert facts["enters at"][0].startswith("the router Pod default/active")
    assert f"the network from {HOST} to the router" in facts["not traced"][0]

    for user in ("pod client", "subnet blue", "vpc blue", "routetable blue"):
        expected = f"Pod default/active of Service default/vpn forwards to and from {SITE}"
        assert cluster.run(f"describe {user}").facts["router"] == [expected]
    for target in ("service vpn", "pod standby"):
        expected = f"{SITE} in RouteTable blue; Pod default/active is active"
        assert cluster.run(f"describe {target}").facts["router for"] == [expected]
    assert cluster.run("audit").problems == []


def test_trace_says_why_a_packet_is_not_forwarded(cluster):
    for ends, text in {
        f"{HOST} --router active --to web:80": "let the router masquerade",
        f"{HOST} --router active --to 10.80.1.2:53/udp": "forwards only to Pods of its own Vpc",
        f"{HOST} --router standby --to client:80": "to another router, Pod default/active",
        f"{HOST} --router active --to standby:80": "RouteTable edge, which Subnet edge uses, does not route",
        "10.80.0.77 --router active --to client:80": "does not route 10.80.0.77 to a router",
        "10.99.0.2 --to client:80": "RouteTable blue does not route 10.99.0.2 to a router",
    }.items():
        assert text in problem(cluster, f"trace --from {ends}")

    assert "add --router POD" in cluster.trace(HOST, "10.96.0.80:80")["note"]
    with pytest.raises(ClusterError, match="--router needs an address"):
        Trace(cluster, "client", router="active")


def test_trace_explains_the_limits_of_a_default_route(cluster):
    cluster.apply(table("0.0.0.0/0"), table("0.0.0.0/0", "edge"))
    assert "itself the router" in problem(cluster, "trace --from active --to 11.0.0.2:80")
    assert "which no router gets" in problem(cluster, "trace --from client --to 169.254.1.1:80")
    assert "which no router gets" in problem(cluster, "trace --from 241.0.0.1 --to client:80")


def test_trace_names_the_policy(cluster):
    cluster.apply(policy("client", {"podSelector": {}}), policy("vpn", {"ipBlock": {"cidr": SITE}}))
    assert f"allows packets from {HOST} with port 80" in problem(cluster, IN)
    assert "by NetworkPolicy vpn" in problem(cluster, OUT)

    cluster.apply(policy("client", {"ipBlock": {"cidr": SITE}}))
    assert cluster.run(IN).problems == []


def test_a_missing_pod_or_service_is_the_cause_in_both_directions(cluster):
    for name in ("active", "standby"):
        cluster.delete(res.Pod, name, "default")
    for command in (OUT, IN):
        assert "matches no Pod" in problem(cluster, command)
    assert f"has no router to or from {SITE}" in problem(cluster, "describe routetable blue")
    assert any("has no router" in each["cause"] for each in cluster.run("audit").problems)

    cluster.delete(res.Service, "vpn", "default")
    for command in (OUT, IN, "audit"):
        text = problem(cluster, command)
        assert "Service default/vpn does not exist" in text
        assert "NATGateway" not in text
