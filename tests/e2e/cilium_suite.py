"""What the manual says about Cilium: its settings, limits and recipes. `make e2e-cilium` runs this file."""

import json
import re

import pytest

from tests.docs.doc_blocks import block
from tests.e2e import external_server
from tests.e2e.faults import plugin
from tests.e2e.objects import ours, pod, service
from tests.timing.waiting import wait_until, wait_until_gone

pytestmark = pytest.mark.cluster

PAGE = "docs/reference/cluster.md"
NAME = "beside-cilium"
HERE = f"-n={NAME}"
ENDPOINT = "10.80.255.2"
ROUTED_POD = "100.80.1.20"
OUTSIDE_SERVER = "10.80.0.53"
"""The tenant's Subnet has this address too."""
EXTERNAL_IP = "203.0.113.80"
TO_GATEWAY = {"dst": "0.0.0.0/0", "via": {"type": "natGateway", "natGateway": NAME}}


def patch(cluster, what, **spec):
    cluster.kubectl("patch", what, "--type=merge", "-p", json.dumps({"spec": spec}))


def app(name, node, **network):
    made = pod(name, node.name, NAME, **network)
    made["metadata"]["labels"] = {"app": name}
    return made


def policy(name, **spec):
    """Return a NetworkPolicy for the Pod `name`."""
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": name, "namespace": NAME},
        "spec": {"podSelector": {"matchLabels": {"app": name}}} | spec,
    }


def limit_egress(cluster, name, cidr):
    cluster.apply(policy(name, policyTypes=["Egress"], egress=[{"to": [{"ipBlock": {"cidr": cidr}}]}]))


def apply_recipe(cluster, marker):
    cluster.kubectl("apply", HERE, "-f=-", text=block(PAGE, marker, "yaml"))


def get(cluster, client, url):
    """Return the body, or "" without an answer."""
    return cluster.kubectl("exec", HERE, client, "--", "sh", "-c", f"curl -sk --max-time 3 {url} || true")


@pytest.fixture(scope="module")
def pods(juneau, tmp_path_factory):
    """The ordinary Pods `web` and `client`, and a Vpc with `near` on their node and `far` on the other."""
    first, second = juneau.nodes
    patch(juneau, "vpc/default", routedCIDRs=["100.80.0.0/16"])
    juneau.make_namespace(NAME)
    provider = {"provider": {"natSourceSubnet": NAME}}
    juneau.apply(
        ours("Vpc", NAME, apiServer=True, service=provider, endpointPool={"cidrs": ["10.80.255.0/28"]}),
        ours("Subnet", NAME, vpc=NAME, cidr="10.80.0.0/24"),
        ours("Subnet", f"{NAME}-routed", vpc=NAME, cidr="100.80.1.0/24", clusterPorts=[8080]),
        ours("NATGateway", NAME, vpc=NAME, allowedPrivateCIDRs=["0.0.0.0/0"]),
    )
    juneau.kubectl("wait", "--for=condition=Ready", f"subnet/{NAME}", f"subnet/{NAME}-routed")
    juneau.apply(
        app("web", first),
        app("client", first),
        app("near", first, subnet=f"{NAME}-routed", address=ROUTED_POD),
        app("far", second, subnet=NAME),
        service("web", NAME, externalIPs=[EXTERNAL_IP]),
        ours("VpcEndpoint", NAME, vpc=NAME, service={"namespace": NAME, "name": "web"}, address=ENDPOINT),
    )
    juneau.kubectl("wait", "--for=condition=Ready", HERE, "pods", "--all")

    with external_server.server(juneau, tmp_path_factory.mktemp("served"), OUTSIDE_SERVER):
        yield juneau

    juneau.kubectl("delete", f"vpcendpoint/{NAME}", f"natgateway/{NAME}")
    juneau.delete_namespace(NAME)
    juneau.kubectl("delete", f"subnet/{NAME}-routed", f"subnet/{NAME}", f"vpc/{NAME}")
    patch(juneau, "vpc/default", routedCIDRs=None)


@pytest.fixture
def tenant(pods):
    """The same, and the test's policies are deleted afterwards."""
    yield pods
    pods.kubectl("delete", "networkpolicies,ciliumnetworkpolicies", "--all", HERE)


def test_cilium_replaces_kube_proxy_and_masquerades_in_bpf_but_routes_through_netfilter(cluster):
    for node in cluster.nodes:
        status = " ".join(node.run("/opt/cilium/cilium-dbg", "status").stdout.split())
        for expected in ("KubeProxyReplacement: True", "Masquerading: BPF", "Host: Legacy"):
            assert expected in status
        assert node.run("pidof", "kube-proxy", check=False).stdout == ""


def test_audit_accepts_the_values_of_the_manual_and_asks_for_each_that_is_missing(juneau):
    printed = plugin(juneau, "audit --no-nodes", status=None)
    assert "checked the settings in ConfigMap kube-system/cilium-config" in printed
    assert "Cilium's chart" not in printed

    juneau.apply_config_map("{}")
    try:
        printed = plugin(juneau, "audit --no-nodes", status=1)
    finally:
        juneau.apply_config_map(juneau.values)
    assert re.findall(r"set (\S+) in Cilium's chart", printed) == [
        "cni.exclusive=false",
        "socketLB.hostNamespaceOnly=true",
        "bpf.hostLegacyRouting=true",
    ]


def test_a_vpc_reaches_the_api_server(tenant):
    wait_until(lambda: get(tenant, "far", "https://10.96.0.1/livez") == "ok")


def test_a_policy_of_cilium_does_not_apply_to_a_pod_in_a_vpc(tenant):
    web_ip = tenant.kubectl("get", "pod/web", HERE, "-o=jsonpath={.status.podIP}")
    wait_until(lambda: get(tenant, "client", f"{web_ip}:8080/hostname") == "web")

    everything = {"endpointSelector": {}, "egressDeny": [{"toEntities": ["all"]}]}
    kind = {"apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy"}
    tenant.apply(kind | {"metadata": {"name": "deny", "namespace": NAME}, "spec": everything})
    wait_until_gone(lambda: get(tenant, "client", f"{web_ip}:8080/hostname"))
    wait_until(lambda: get(tenant, "near", f"{ENDPOINT}/hostname") == "web")


def test_the_recipe_admits_the_clients_of_an_endpoint_but_no_ordinary_pod(tenant):
    def answers():
        return [get(tenant, client, f"{ENDPOINT}/hostname") for client in ("near", "far")]

    wait_until(lambda: answers() == ["web", "web"])
    tenant.apply(policy("web"))
    wait_until(lambda: answers() == ["", ""])

    apply_recipe(tenant, "admit endpoints")
    wait_until(lambda: answers() == ["web", "web"])
    web_ip = tenant.kubectl("get", "pod/web", HERE, "-o=jsonpath={.status.podIP}")
    assert get(tenant, "client", f"{web_ip}:8080/hostname") == ""


def test_the_recipe_lets_an_isolated_pod_reach_a_routed_pod_on_its_node(tenant):
    url = f"{ROUTED_POD}:8080/hostname"
    wait_until(lambda: get(tenant, "client", url) == "near")
    limit_egress(tenant, "client", "100.80.0.0/16")
    wait_until_gone(lambda: get(tenant, "client", url))

    apply_recipe(tenant, "allow unmanaged")
    wait_until(lambda: get(tenant, "client", url) == "near")


def test_the_recipe_keeps_a_server_reachable_whose_address_a_tenant_takes(tenant):
    url = f"{OUTSIDE_SERVER}/client"
    node = tenant.nodes[0]
    limit_egress(tenant, "client", "10.80.0.0/16")
    wait_until_gone(lambda: get(tenant, "client", f"{external_server.ADDRESS}/client"))
    wait_until(lambda: get(tenant, "client", url) == str(node.address))

    # Only the Pod with a policy loses the server.
    tenant.apply(app("same-address", node, subnet=NAME, address=OUTSIDE_SERVER))
    wait_until_gone(lambda: get(tenant, "client", url))
    wait_until(lambda: get(tenant, "web", url) == str(node.address))

    apply_recipe(tenant, "allow unmanaged")
    wait_until(lambda: get(tenant, "client", url) == str(node.address))


def test_a_gateway_reaches_an_external_ip_unless_a_route_blocks_it(tenant):
    url = f"{EXTERNAL_IP}/hostname"
    tenant.router.run("ip", "route", "add", EXTERNAL_IP, "via", str(tenant.nodes[0].address))
    try:
        patch(tenant, f"routetable/{NAME}", routes=[TO_GATEWAY])
        wait_until(lambda: get(tenant, "far", url) == "web")

        blackhole = {"dst": f"{EXTERNAL_IP}/32", "via": {"type": "blackhole"}}
        patch(tenant, f"routetable/{NAME}", routes=[TO_GATEWAY, blackhole])
        wait_until_gone(lambda: get(tenant, "far", url))
        wait_until(lambda: get(tenant, "far", f"{external_server.ADDRESS}/client"))
    finally:
        tenant.router.run("ip", "route", "delete", EXTERNAL_IP)
