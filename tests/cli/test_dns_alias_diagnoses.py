"""`audit`, `dns query` and `trace` explain a DNS alias that does not lead to its service."""

import pytest

from juneau.model.addressing import InstalledService
from tests.cli.simulated_cluster import network, ours, pod, world

pytestmark = [pytest.mark.root, pytest.mark.slow]

BROKER = [InstalledService("broker", 9)]


def blue(*, enabled):
    settings = {"broker": {"enabled": enabled}, "dns": {"aliases": {"api.example.com": "broker"}}}
    return [*network("blue", "10.80.0.0/24", virtualServices=settings), pod("client", "blue")]


def test_a_working_alias():
    with world(*blue(enabled=True), services=BROKER) as cluster:
        assert cluster.run("audit").problems == []
        facts = cluster.run("dns query api.example.com --pod client").facts
        assert facts["source"] == ["alias of service broker"]
        assert facts["answer"] == ["api.example.com. 5 IN A 10.80.0.9"]
        assert "10.80.0.9" in str(cluster.trace("default/client", "api.example.com:443"))


def test_a_service_that_does_not_run():
    with world(*blue(enabled=False), services=BROKER) as cluster:
        [problem] = cluster.run("audit").problems
        assert problem["cause"] == (
            "the DNS alias api.example.com gets SERVFAIL in Subnet blue,"
            " because service broker does not run there"
        )
        for command in ("dns query api.example.com --pod client", "trace --from client --to api.example.com"):
            [problem] = cluster.run(command).problems
            assert "alias of service broker, which does not run in Subnet blue" in problem["cause"]
            assert "enable the service" in problem["advice"]
        assert "does not run in Subnet blue" in str(cluster.trace("default/client", "api.example.com:443"))


@pytest.mark.parametrize(
    ("domain", "is_hidden"), [("example.com", True), ("api.example.com", True), ("x.api.example.com", False)]
)
def test_a_private_zone_that_hides_an_alias(domain, is_hidden):
    zone = ours("DNSZone", "corp", vpc="blue", domain=domain)
    with world(*blue(enabled=True), zone, services=BROKER) as cluster:
        causes = [each["cause"] for each in cluster.run("audit").problems]
        source = cluster.run("dns query api.example.com --pod client").facts["source"]
    hidden = (
        "DNSZone corp hides the DNS alias api.example.com of Vpc blue, so Pods do not reach service broker"
    )
    assert causes == ([hidden] if is_hidden else [])
    assert source == (["DNSZone corp"] if is_hidden else ["alias of service broker"])
