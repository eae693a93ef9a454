"""`kubectl juneau` names the field that opens the API server or a node port, and setting it helps."""

from __future__ import annotations

from tests.cli.simulated_cluster import NODES, network, ours, pod, service, world

PROVIDER = {"natSourceSubnet": "blue"}
BLUE = *network("blue", "10.80.0.0/24", service={"provider": PROVIDER}), pod("web", "blue", "10.80.0.20")


def advice(cluster, command):
    return [problem["advice"] for problem in cluster.run(command).problems]


def test_a_node_port_that_the_vpc_does_not_allow():
    web = service("web", "blue", type="NodePort", ports=[{"port": 80, "nodePort": 30080}])
    with world(*BLUE, web) as cluster:
        commands = "describe service web", f"trace --from web --to {NODES['two']}:30080"
        for command in commands:
            assert advice(cluster, command) == ["set spec.service.provider.nodePorts: true in Vpc blue"]
        cluster.apply(ours("Vpc", "blue", service={"provider": PROVIDER | {"nodePorts": True}}))
        assert [advice(cluster, command) for command in commands] == [[], []]


def test_the_api_server_that_the_vpc_may_not_call():
    api = service("kubernetes", ip="10.96.0.1", selector={"app": "api"}), pod("api")
    with world(*BLUE, *api) as cluster:
        command = "trace --from web --to kubernetes.default:80"
        assert advice(cluster, command) == ["set spec.apiServer: true in Vpc blue"]
        cluster.apply(ours("Vpc", "blue", apiServer=True))
        path = cluster.trace("default/web", "kubernetes.default:80")["path"]
        assert "Service default/kubernetes of Vpc default: 10.96.0.1" in path
