"""The proxy applies the Admin tier of ClusterNetworkPolicies. tests/lab has the cases with domainNames."""

from ipaddress import IPv4Address
from types import SimpleNamespace

import pytest

from juneau.model.cluster import Service
from juneau.model.netpol.cluster_policy import NamespaceLabels, PolicyAudit
from juneau.services.built_in.proxy.cluster_network_policy_check import AdminRules
from juneau.services.built_in.proxy.errors import Failure
from juneau.services.built_in.proxy.quotas import Client
from tests.manifests.cluster_policies import ALL_PODS, ANYWHERE, app, converted, egress, ingress
from tests.services.proxy.proxy_network import WEB, ProxyNetwork, connect, get, opened

CLOSED = egress("Deny", ANYWHERE)


@pytest.fixture
def network():
    with ProxyNetwork() as made:
        made.put(NamespaceLabels("default", {}))
        yield made


@pytest.mark.parametrize(
    ("policy", "status"),
    [
        (converted(CLOSED), 403),
        (converted(egress("Deny", {"networks": [f"{WEB}/32"]}, 80)), 403),
        (converted(egress("Deny", ANYWHERE, 443)), 200),
        (converted(egress("Deny", ALL_PODS)), 200),
        (converted(egress("Pass", ANYWHERE, 80), CLOSED), 200),
        (converted(CLOSED, subject=app("other")), 200),
        (converted(CLOSED, tier="Baseline"), 200),
    ],
)
def test_the_first_admin_rule_for_the_server_decides(network, policy, status):
    network.put(policy)
    assert {network.status(each) for each in (get(), get(WEB), connect("web.example:80"))} == {status}
    assert (network.connections, network.count("forbidden.cluster_policy")) == (
        (0, 3) if status == 403 else (3, 0)
    )


def test_a_client_whose_namespace_is_not_known_matches_deny_rules(network):
    network.remove(NamespaceLabels("default", {}))
    network.put(converted(CLOSED, subject={"namespaces": {"matchLabels": {"a": "b"}}}))
    assert network.status(get()) == 403


@pytest.mark.parametrize(
    "policy",
    [converted(egress("Deny", app("vault"))), converted(ingress("Deny", ALL_PODS), subject=app("vault"))],
)
def test_a_load_balancer_does_not_lead_to_a_denied_pod(network, policy):
    balancer = Service("system", "vault", balancer_ips=(IPv4Address(WEB),))
    network.put(policy, balancer)
    assert network.status(get()) == 403
    network.remove(balancer)
    assert network.status(get()) == 200


def test_a_new_rule_resets_an_open_tunnel(network):
    async def tunnel():
        async with opened(connect()) as (reader, _):
            await reader.readuntil(b"\r\n\r\n")
            network.view.put(converted(CLOSED))
            with pytest.raises(ConnectionResetError):
                await reader.read()

    network.run(tunnel(), on=network.blue, timeout=1000)
    assert network.count("forbidden.cluster_policy") == 1


def test_audit_mode_only_counts(network):
    network.put(PolicyAudit(), converted(CLOSED))
    assert (network.status(get()), network.count("audited")) == (200, 1)


def test_a_rule_for_a_name_accepts_only_an_address_that_dns_has_granted(network):
    network.put(converted(egress("Accept", {"domainNames": ["web.example"]}), CLOSED))
    granted = set()
    grants = SimpleNamespace(is_granted=lambda vpc_id, rule_id, address: address in granted)
    service = SimpleNamespace(view=network.view, _juneau_context=SimpleNamespace(name_grants=grants))
    client = Client(network.view.tenant(network.view.subnets["blue-subnet-1"]), network.blue.ip)
    rules = AdminRules(service, client, "web.example", IPv4Address(WEB))
    with pytest.raises(Failure, match="denied by a ClusterNetworkPolicy"):
        rules.check(80)
    granted.add(IPv4Address(WEB).packed)
    rules.check(80)
