"""`kubectl juneau trace` names each missing field for egress through a NATGateway."""

from juneau.control.api.resources import Service
from tests.cli.nat_gateway_objects import API, BLUE, GATEWAY, TABLE
from tests.cli.simulated_cluster import NODES, network, ours, pod, world


def said(cluster, target):
    _, [problem] = cluster.run(f"trace --from client --to {target}")
    return f"{problem['cause']}: {problem['advice']}"


def test_following_the_advice_enables_egress():
    with world(*BLUE, API) as cluster:
        assert "create a NATGateway and a route of type natGateway" in said(cluster, "11.0.0.10:443")
        cluster.apply(TABLE)
        assert "NATGateway out does not exist: create it" in said(cluster, "11.0.0.10:443")
        cluster.apply(GATEWAY, ours("RouteTable", "blue", vpc="blue", routes=[]))
        assert "natGateway: out}} to its spec.routes" in said(cluster, "11.0.0.10:443")
        cluster.apply(TABLE)
        facts = cluster.run("trace --from client --to 11.0.0.10:443").facts  # it passes only with a juneau0
        assert facts["through"][-1] == "NATGateway out: from the address of node one"
        assert cluster.run("describe vpc blue").facts["nat gateway"] == ["out, to public addresses"]
        assert cluster.run("describe natgw out").problems == []
        assert "add 192.168.7.1/32 to its spec.allowedPrivateCIDRs" in said(cluster, "192.168.7.1:443")
        cluster.delete(Service, "kubernetes", "default")
        assert "it needs Service default/kubernetes" in said(cluster, "11.0.0.10:443")


def test_a_default_route_does_not_hide_the_right_advice():
    green = [*network("green", "10.81.0.0/24"), pod("web", "green", "10.81.0.10")]
    listed = ours("NATGateway", "out", vpc="blue", allowedPrivateCIDRs=["10.0.0.0/8"])
    with world(*BLUE, *green, API, listed, TABLE) as cluster:
        assert "VpcPeering" in said(cluster, "default/web:80")
        assert "spec.apiServer: true in Vpc blue" in said(cluster, "10.96.0.1:443")
        assert "because it is a node's" in said(cluster, f"{NODES['two']}:10250")


def test_both_lists_of_names_are_explained():
    with world(*BLUE, API, ours("NATGateway", "out", vpc="blue", allowedDomains=["a.org"]), TABLE) as cluster:
        cluster.apply(ours("Vpc", "blue", virtualServices={"dns": {"allow": []}}))
        assert "add it to allow in spec.virtualServices.dns of Vpc blue" in said(cluster, "b.org:443")
        assert "connect by a listed name" in said(cluster, "11.0.0.10:443")
        assert "only by spec.allowedDomains (1)" in cluster.run("describe vpc blue").facts["nat gateway"][0]
