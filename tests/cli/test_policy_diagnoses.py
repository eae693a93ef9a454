"""`kubectl juneau` names the NetworkPolicies of a Pod, also if the Pod is on another node."""

import pytest

from tests.cli.simulated_cluster import network, pod, service, world
from tests.manifests.cluster_policies import ALL_PODS, app, ingress, manifest

BLUE = [
    *network("blue", "10.80.0.0/24", service={"consume": True}),
    pod("client", "blue", "10.80.0.10"),
    pod("guest", "blue", "10.80.0.11"),
    service("web", "blue", ports=[{"port": 80, "targetPort": 8080}]),
]


def policy(name, **spec):
    spec = {"podSelector": {"matchLabels": {"app": "web"}}} | spec
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": name},
        "spec": spec,
    }


FROM_CLIENT = {"from": [{"podSelector": {"matchLabels": {"app": "client"}}}], "ports": [{"port": 8080}]}


@pytest.mark.parametrize("node", ["one", "two"])
def test_trace_names_the_policy_that_allows_or_those_that_isolate(node):
    policies = policy("closed"), policy("open", ingress=[FROM_CLIENT])
    with world(*BLUE, pod("web", "blue", "10.80.0.20", node=node), *policies) as cluster:
        facts, problems = cluster.run("trace --from client --to web:80")
        assert problems == []
        assert "ingress of Pod default/web: allowed by NetworkPolicy open" in facts["through"]
        facts, [problem] = cluster.run("trace --from guest --to default/web:8080")
        assert (facts["result"], facts["counter"]) == (["dropped"], ["bpf.policy_ingress"])
        assert "Pod default/web is isolated for ingress by NetworkPolicy closed, open" in problem["cause"]
        assert problem["advice"] == "add an ingress rule that allows packets from 10.80.0.11 with port 8080"


@pytest.mark.parametrize("node", ["one", "two"])
def test_trace_names_the_deciding_rule_of_a_cluster_network_policy(node):
    admin = manifest(ingress("Accept", app("client"), name="clients"), ingress("Deny", ALL_PODS, 22))
    baseline = manifest(ingress("Deny", ALL_PODS), name="closed", tier="Baseline")
    with world(*BLUE, pod("web", "blue", "10.80.0.20", node=node), admin, baseline) as cluster:
        facts, problems = cluster.run("trace --from client --to web:80")
        assert problems == []
        rule = "ClusterNetworkPolicy policy, ingress rule"
        assert f"ingress of Pod default/web: accepted by {rule} 1 (clients)" in facts["through"]
        facts, [problem] = cluster.run("trace --from guest --to default/web:22")
        assert (facts["result"], facts["counter"]) == (["dropped"], ["bpf.policy_ingress"])
        assert f"ingress of Pod default/web is denied by {rule} 2" in problem["cause"]
        assert "operator" in problem["advice"]
        _, [problem] = cluster.run("trace --from guest --to default/web:8080")
        assert "ClusterNetworkPolicy closed" in problem["cause"]
        assert problem["advice"].startswith("allow it in a NetworkPolicy")
        assert cluster.run("describe clusternetworkpolicy closed").problems == []


def test_describe_says_what_isolates_a_pod_and_whom_a_policy_selects():
    sctp = policy("out", egress=[{"ports": [{"protocol": "SCTP"}]}])
    ordinary = pod("ordinary", labels={"app": "web"})
    with world(*BLUE, pod("web", "blue"), ordinary, policy("closed"), sctp) as cluster:
        facts = cluster.run("describe pod web").facts
        assert facts["ingress"] == ["isolated by NetworkPolicy closed, out"]
        assert facts["egress"] == ["isolated by NetworkPolicy out"]
        assert "ingress" not in cluster.run("describe pod client").facts
        facts = cluster.run("describe netpol out").facts
        assert facts["selects"] == [
            "Pod default/web, in Subnet blue",
            "Pod default/ordinary, in the cluster network, where its CNI plugin enforces it",
        ]
        assert "SCTP allows nothing" in facts["note"][0]
