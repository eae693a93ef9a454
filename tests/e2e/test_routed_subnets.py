"""`clusterPorts` and `serveClusterIP` beside a real kube-proxy: with nftables, and on kind with iptables."""

import json
from ipaddress import IPv4Address, IPv4Network

import pytest

from tests.e2e.objects import ours, pod, service
from tests.timing.waiting import wait_until, wait_until_gone

pytestmark = pytest.mark.cluster

NAME = "routed"
HERE = f"-n={NAME}"
SERVER = "100.80.1.20"
SNAT_CIDR = "10.80.1.0/24"


def patch(cluster, what, **spec):
    cluster.kubectl("patch", what, "--type=merge", "-p", json.dumps({"spec": spec}))


@pytest.fixture(scope="module")
def tenant(juneau):
    """A server in a routed Subnet on the first node, and an ordinary Pod on each node. Nothing is open."""
    patch(juneau, "vpc/default", routedCIDRs=["100.80.0.0/16"], endpointPool={"cidrs": ["10.79.0.0/24"]})
    juneau.make_namespace(NAME)
    juneau.apply(
        ours("Vpc", NAME, service={"provider": {"natSourceSubnet": f"{NAME}-nodes"}}),
        ours("Subnet", NAME, vpc=NAME, cidr="100.80.1.0/24"),
        ours("Subnet", f"{NAME}-nodes", vpc=NAME, cidr=SNAT_CIDR),
    )
    juneau.kubectl("wait", "--for=condition=Ready", f"subnet/{NAME}", f"subnet/{NAME}-nodes")

    server = pod("server", juneau.nodes[0].name, NAME, subnet=NAME, address=SERVER)
    server["metadata"]["labels"] = {"app": "server"}
    clients = [pod(f"on-{node.name}", node.name, NAME) for node in juneau.nodes]
    juneau.apply(server, *clients, service("server", NAME, vpc=NAME, selector={"app": "server"}))
    juneau.kubectl("wait", "--for=condition=Ready", HERE, "pods", "--all")

    yield juneau

    juneau.kubectl("delete", "--ignore-not-found", f"vpcendpoint/{NAME}")
    juneau.delete_namespace(NAME)
    juneau.kubectl("delete", f"subnet/{NAME}", f"subnet/{NAME}-nodes", f"vpc/{NAME}")
    patch(juneau, "vpc/default", routedCIDRs=None, endpointPool=None)


def sources_seen(cluster, target):
    """Dial `target` from both nodes and their ordinary Pods. Return the source address that the server saw
    for each client that it answered.
    """
    curl = "sh", "-c", f"curl -s --noproxy '*' -m 2 http://{target}/clientip || true"
    answers = []
    for node in cluster.nodes:
        answers.append(node.run(*curl).stdout)
        answers.append(cluster.kubectl("exec", HERE, f"on-{node.name}", "--", *curl))
    return [IPv4Address(answer.partition(":")[0]) for answer in answers if answer]


def all_connect_with_snat(cluster, target):
    return [source in IPv4Network(SNAT_CIDR) for source in sources_seen(cluster, target)] == [True] * 4


def test_a_pod_answers_at_its_own_address_while_its_port_is_listed(tenant):
    patch(tenant, f"subnet/{NAME}", clusterPorts=[8080])
    wait_until(lambda: all_connect_with_snat(tenant, f"{SERVER}:8080"))

    patch(tenant, f"subnet/{NAME}", clusterPorts=None)
    wait_until_gone(lambda: sources_seen(tenant, f"{SERVER}:8080"))


def test_a_cluster_ip_answers_while_an_endpoint_serves_it(tenant):
    cluster_ip = tenant.kubectl("get", "service/server", HERE, "-o=jsonpath={.spec.clusterIP}")
    target = {"namespace": NAME, "name": "server"}

    tenant.apply(ours("VpcEndpoint", NAME, vpc="default", service=target, serveClusterIP=True))
    wait_until(lambda: all_connect_with_snat(tenant, cluster_ip))

    patch(tenant, f"vpcendpoint/{NAME}", serveClusterIP=False)
    wait_until_gone(lambda: sources_seen(tenant, cluster_ip))
