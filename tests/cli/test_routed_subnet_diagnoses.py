"""`trace`, `describe` and `audit` for `clusterPorts` and `serveClusterIP`."""

import pytest

from juneau.cli.kubectl.cluster_client import ClusterError
from juneau.cli.kubectl.trace import Trace
from tests.cli.simulated_cluster import NODES, core, network, ours, pod, service, world

pytestmark = [pytest.mark.root, pytest.mark.slow]

WEB = "100.80.1.20"
WEBHOOK = {
    "kind": "ValidatingWebhookConfiguration",
    "metadata": {"name": "checks"},
    "webhooks": [{"clientConfig": {"service": {"namespace": "default", "name": "web"}}}],
}


def routed(*ports, **spec):
    return ours("Subnet", "db", vpc="blue", cidr="100.80.1.0/24", clusterPorts=ports, **spec)


def default(*cidrs):
    return ours("Vpc", "default", routedCIDRs=cidrs, endpointPool={"cidrs": ["10.79.0.0/24"]})


def endpoint():
    target = {"namespace": "default", "name": "web"}
    return ours("VpcEndpoint", "web", vpc="default", service=target, serveClusterIP=True)


def problem(cluster, command):
    [found] = cluster.run(command).problems
    return " ".join(found.values())


@pytest.fixture
def cluster():
    with world(
        default("100.80.0.0/16"),
        *network("blue", "10.80.0.0/24", service={"provider": {"natSourceSubnet": "blue"}}),
        routed(8443),
        pod("web", "db", WEB, node="two"),
        pod("near", "db"),
        pod("private", "blue"),
        pod("operator"),
        service("web", "blue", ports=[{"port": 443, "targetPort": 8443}]),
    ) as made:
        made.has_host_link = True
        yield made


@pytest.mark.parametrize("source", ["operator", NODES["one"]])
@pytest.mark.parametrize("target", ["default/web", WEB])
def test_trace_shows_the_path(cluster, source, target):
    facts, problems = cluster.run(f"trace --from {source} --to {target}:8443")
    assert problems == []
    _route, ports, snat, receiver, _overlay = facts["through"]
    assert ports == "clusterPorts of Subnet db of Vpc blue"
    assert snat.startswith("SNAT to 10.80.0.")
    assert receiver == "Pod default/web on node two"


@pytest.mark.parametrize(
    ("ends", "text"),
    [
        (f"operator --to {WEB}:5432", "port 5432 is not among the clusterPorts of Subnet db"),
        (f"operator --to {WEB}:8443/udp", "only TCP"),
        (f"operator --to {WEB}", "only TCP"),
        ("operator --to 100.80.1.99:8443", "no Pod of Subnet db has the address"),
        ("operator --to 100.80.9.9:8443", "no Subnet has the routed address"),
        ("operator --to private:8443", "run it in a Subnet with clusterPorts"),
        ("operator --to web:443", "serveClusterIP: true"),
        (f"198.51.100.2 --to {WEB}:8443", "open only to ordinary Pods and nodes"),
    ],
)
def test_trace_says_what_is_closed(cluster, ends, text):
    assert text in problem(cluster, f"trace --from {ends}")


@pytest.mark.parametrize("target", ["default/web", "near"])
def test_trace_suggests_the_rule_for_a_network_policy(cluster, target):
    isolation = core("NetworkPolicy", "closed", spec={"podSelector": {}}) | {
        "apiVersion": "networking.k8s.io/v1"
    }
    cluster.apply(isolation)
    assert "{ipBlock: {cidr: 10.80.0.0/24}}" in problem(cluster, f"trace --from operator --to {target}:8443")
    assert "not among the clusterPorts" in problem(cluster, f"trace --from operator --to {target}:5432")


def test_trace_follows_a_cluster_ip_to_a_routed_pod(cluster):
    assert "serveClusterIPs: true" in problem(cluster, "trace --from operator --to web:443")

    cluster.apply(routed(8443, serveClusterIPs=True))
    facts, problems = cluster.run("trace --from operator --to web:443")
    assert problems == []
    assert "clusterPorts of Subnet db of Vpc blue" in facts["through"]


def test_trace_follows_a_served_cluster_ip(cluster):
    cluster.apply(endpoint())
    facts, problems = cluster.run("trace --from operator --to web:443")
    assert problems == []
    assert f"one of these backends: {WEB}:8443" in facts["through"]

    assert "only the TCP ports" in problem(cluster, "trace --from operator --to web:443/udp")
    assert "open only to ordinary Pods" in problem(cluster, "trace --from 198.51.100.2 --to 10.96.0.80:443")


def test_trace_follows_the_names_of_a_headless_service(cluster):
    addresses = {"db-0": "100.80.1.30", "db-1": "100.80.1.31"}
    labels = {"app": "db"}
    for name, address in addresses.items():
        cluster.apply(pod(name, "db", address, labels=labels, spec={"hostname": name, "subdomain": "db"}))
    cluster.apply(service("db", "blue", "None", selector=labels))

    for name, domain in ("db-0", "db"), ("db-1", "db.default"), ("db-1", "db.default.svc.cluster.local."):
        facts, problems = cluster.run(f"trace --from operator --to {name}.{domain}:8443")
        assert problems == []
        assert facts["address"] == [f"Service default/db is at {addresses[name]}:8443"]

    assert "other addresses" in " ".join(
        cluster.run("trace --from operator --to db:8443").facts["not traced"]
    )
    with pytest.raises(ClusterError, match="no ready endpoint with the hostname db-2"):
        Trace(cluster, "operator").to("db-2.db:8443")


def test_nodes_open_no_port_before_the_controller_has_checked_it(cluster):
    cluster.apply(routed())
    cluster.down.add("controller")
    cluster.apply(routed(8443))
    assert "the controller has not checked them yet" in problem(
        cluster, f"trace --from operator --to {WEB}:8443"
    )


def test_describe_lists_what_is_open(cluster):
    for what in ("subnet db", "pod web"):
        assert cluster.run(f"describe {what}").facts["cluster ports"] == [
            "8443: open to ordinary Pods and nodes"
        ]
    for vpc in ("default", "blue"):
        facts = cluster.run(f"describe vpc {vpc}").facts
        assert facts["routed subnet"] == ["db, 100.80.1.0/24 in Vpc blue; open ports: 8443"]


def test_closed_ports_are_a_problem(cluster):
    cluster.apply(ours("Vpc", "blue", service={"internal": True}))
    for command in ("audit", "describe subnet db", f"trace --from operator --to {WEB}:8443"):
        assert "the clusterPorts of Subnet db are closed: Vpc blue is no provider" in problem(
            cluster, command
        )


def test_a_node_that_joins_inside_the_range_is_a_problem(cluster):
    cluster.apply(
        core("Node", "two", status={"addresses": [{"type": "InternalIP", "address": "100.80.9.9"}]})
    )
    assert "other nodes cannot reach Node two" in problem(cluster, "describe vpc default")


@pytest.mark.parametrize("command", ["audit", "describe service web"])
def test_a_webhook_in_a_vpc_gets_advice_for_each_kind_of_api_server(cluster, command):
    items = cluster.items
    cluster.items = lambda kind, *rest: [WEBHOOK] if kind.startswith("validating") else items(kind, *rest)

    def notes():
        facts, problems = cluster.run(command)
        assert problems == []
        return " ".join(facts["note"])

    assert "only with --enable-aggregator-routing" in notes()

    cluster.apply(routed(8443, serveClusterIPs=True))
    assert "--enable-aggregator-routing" not in notes()

    cluster.apply(routed(443))  # the Service's port, and not the Pod's
    advice = problem(cluster, command)
    assert "serveClusterIP" in advice
    assert "targetPort in the clusterPorts" in advice

    cluster.apply(endpoint())
    assert "only without --enable-aggregator-routing" in notes()
