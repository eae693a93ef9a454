"""`audit` and `trace` find losses that the BPF maps of the sender's node do not show."""

import pytest

from juneau.control.api.resources import Service
from tests.cli.nat_gateway_objects import API, BLUE, GATEWAY, TABLE
from tests.cli.simulated_cluster import network, pod, service, world

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("node", ["one", "two"])
def test_a_running_pod_without_an_interface_is_named(node):
    blue = network("blue", "10.80.0.0/24", service={"consume": True})
    pods = pod("client", "blue", "10.80.0.10"), pod("web", "blue", "10.80.0.11", node=node)
    traces = (f"trace --from client --to {each}:80" for each in ("web", "default/web", "10.80.0.11"))
    with world(*blue, *pods, service("web", "blue")) as cluster:
        assert cluster.run("audit").problems == []
        cluster.disconnected.add("web")
        for command in ("audit", "describe pod web", "trace --from web --to client", *traces):
            [problem] = cluster.run(command).problems
            assert f"Pod default/web has lost its interface on node {node}" in problem["cause"], command


def test_a_gateway_does_not_reach_a_load_balancer_that_the_node_dnats():
    with world(*BLUE, API, GATEWAY, TABLE, service("ingress", type="LoadBalancer")) as cluster:
        cluster.has_host_link = True

        def trace(port, **mode):
            found = cluster.store.objects.get(Service, "ingress", "default")
            cluster.set_status(found, {"loadBalancer": {"ingress": [{"ip": "11.0.0.10", **mode}]}})
            return cluster.run(f"trace --from client --to 11.0.0.10:{port}")

        facts, [problem] = trace(80)
        assert (facts["result"], facts["counter"]) == (["dropped"], ["nft.gateway_rewritten"])
        assert "an external IP of Service default/ingress" in problem["cause"]
        assert trace(81).problems == trace(80, ipMode="Proxy").problems == []


def test_a_gateway_does_not_reach_the_external_ips_of_an_ordinary_service():
    with world(*BLUE, API, GATEWAY, TABLE, service("ingress", externalIPs=["11.0.0.10"])) as cluster:
        cluster.has_host_link = True
        [problem] = cluster.run("trace --from client --to 11.0.0.10:80").problems
        assert "an external IP of Service default/ingress" in problem["cause"]
        assert cluster.run("trace --from client --to 11.0.0.10:81").problems == []
