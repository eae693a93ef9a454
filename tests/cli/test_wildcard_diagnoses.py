"""`describe`, `trace` and `dns query` for a VpcEndpoint with a wildcard in its `dnsNames`."""

import pytest

from tests.cli.simulated_cluster import network, ours, pod, service, world

pytestmark = pytest.mark.slow

BLUE = [
    *network("blue", "10.80.0.0/24", service={"consume": True}, endpointPool={"cidrs": ["10.80.255.0/28"]}),
    pod("client", "blue", "10.80.0.10"),
    pod("web", "blue", "10.80.0.20"),
    service("web", "blue"),
]


def endpoint(name, target, *names):
    reference = {"namespace": "default", "name": target}
    return ours("VpcEndpoint", name, vpc="blue", service=reference, dnsNames=list(names))


def test_each_command_finds_the_endpoint_of_the_longest_wildcard():
    wide = endpoint("wide", "web", "*.example.com")
    broken = endpoint("broken", "missing", "*.s3.example.com", "*.local")
    with world(*BLUE, wide, broken) as cluster:
        facts, _ = cluster.run("describe vpcendpoint broken")
        assert facts["dns name"] == ["*.s3.example.com", "*.local"]

        assert cluster.trace("client", "a.b.example.com:80")["result"] == "passes"
        facts, problems = cluster.run("dns query a.b.example.com --pod client")
        assert "VpcEndpoint wide" in str(facts)
        assert problems == []

        assert "VpcEndpoint broken" in cluster.trace("client", "a.s3.example.com:80")["cause"]
        _, problems = cluster.run("dns query a.s3.example.com --pod client")
        assert "default/missing" in problems[0]["cause"]

        # *.local does not match the cluster's names.
        misspelt = "wbe.default.svc.cluster.local"
        assert cluster.trace("client", f"{misspelt}:80")["cause"] == "there is no Service default/wbe"
        _, problems = cluster.run(f"dns query {misspelt} --pod client")
        assert "there is no Service default/wbe" in problems[0]["cause"]
