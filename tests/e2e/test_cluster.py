"""What juneau finds on a cluster: ordinary Pods, Services and DNS work without it."""

from __future__ import annotations

import json

import pytest

from e2e.cluster.client import Client
from tests.e2e.objects import pod, service

pytestmark = pytest.mark.cluster


def test_all_nodes_are_ready(cluster: Client) -> None:
    nodes = json.loads(cluster.kubectl("get", "nodes", "-o=json"))["items"]
    ready = {
        node["metadata"]["name"]: condition["status"]
        for node in nodes
        for condition in node["status"]["conditions"]
        if condition["type"] == "Ready"
    }
    assert ready == {node.name: "True" for node in cluster.nodes}


def test_pods_reach_a_service_by_name_from_both_nodes(cluster: Client, namespace: str) -> None:
    pods = [pod(f"web{number}", node.name, namespace) for number, node in enumerate(cluster.nodes, 1)]
    cluster.apply(*pods, service("web", namespace))
    cluster.kubectl("wait", "--for=condition=Ready", "pod", "--all", f"-n={namespace}")
    for client in ("web1", "web2"):
        ask = f"curl -s --max-time 60 http://web.{namespace}/hostname"
        for name in ("web1", "web2"):  # kube-proxy learns of the Pods one by one
            known = f"until {ask} | grep -q {name}; do sleep 0.1; done"
            cluster.kubectl("exec", f"-n={namespace}", client, "--", "timeout", "180", "sh", "-c", known)
        call = f"for i in $(seq 20); do {ask}; echo; done"
        answers = cluster.kubectl("exec", f"-n={namespace}", client, "--", "sh", "-c", call).split()
        assert (set(answers), len(answers)) == ({"web1", "web2"}, 20)
