"""A NATGateway beside a real kube-proxy: egress reaches external servers, and nothing in the cluster."""

import json
import shlex
import subprocess
from ipaddress import IPv4Address

import pytest

from tests.docs.doc_blocks import block
from tests.e2e import external_server
from tests.e2e.faults import plugin
from tests.e2e.objects import ours, pod, service
from tests.e2e.tenants import BLUE, NAMESPACE, juneau, run, wait_ready
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster

METADATA = "169.254.169.254"
"""The server outside has this address too."""
EXTERNAL, BALANCER = "198.51.100.80", "198.51.100.81"
"""Of a Service of ordinary Pods."""
CLIENT = "blue1"
GUIDE = "docs/operate/egress-address.md"


@pytest.fixture(scope="module")
def opened(vpcs, tmp_path_factory):
    """Blue lists every private address."""
    ordinary = pod("ordinary", vpcs.nodes[1].name, NAMESPACE)
    ordinary["metadata"]["labels"] = {"app": "ordinary"}
    ports = [{"port": 80, "targetPort": 8080, "nodePort": 30081}]
    spec = {
        "type": "LoadBalancer",
        "externalIPs": [EXTERNAL],
        "ports": ports,
        "selector": {"app": "ordinary"},
    }
    route = {"dst": "0.0.0.0/0", "via": {"type": "natGateway", "natGateway": BLUE}}
    with external_server.server(vpcs, tmp_path_factory.mktemp("served"), METADATA):
        vpcs.apply(
            ordinary,
            service("ordinary", NAMESPACE, **spec),
            ours("NATGateway", BLUE, vpc=BLUE, allowedPrivateCIDRs=["0.0.0.0/0"]),
            ours("RouteTable", BLUE, vpc=BLUE, routes=[route]),
        )
        status = json.dumps({"status": {"loadBalancer": {"ingress": [{"ip": BALANCER}]}}})
        vpcs.kubectl("patch", "service/ordinary", f"-n={NAMESPACE}", "--subresource=status", f"-p={status}")
        wait_ready(vpcs, "ordinary")
        yield vpcs
        vpcs.kubectl("delete", f"natgateway/{BLUE}")


def get(cluster, what, path, namespace=NAMESPACE):
    return cluster.kubectl("get", what, f"-n={namespace}", f"-o=jsonpath={{{path}}}")


def address_of(cluster, node):
    return get(cluster, f"node/{node.name}", ".status.addresses[0].address")


def source(cluster, client, server=external_server.ADDRESS):
    return run(cluster, client, "curl", "-s", "--max-time", "5", f"http://{server}/client", check=False)


def test_egress_is_snated_to_the_address_of_the_pods_node(opened):
    for number, node in enumerate(opened.nodes, 1):
        wait_until(lambda: source(opened, f"blue{number}") == address_of(opened, node))  # noqa: B023


def test_the_flow_log_of_the_node_daemon_names_the_pod(opened):
    def is_logged():
        source(opened, CLIENT)
        logs = opened.kubectl("logs", "-n=juneau-system", "-l=app=juneau-node", "--tail=-1").splitlines()
        flows = (json.loads(line) for line in logs if line.startswith('{"type":"flow",'))
        wanted = f"{NAMESPACE}/{CLIENT}", str(external_server.ADDRESS), "allowed"
        return wanted in ((each.get("pod"), each.get("destination"), each["verdict"]) for each in flows)

    opened.kubectl("patch", f"vpc/{BLUE}", "--type=merge", '-p={"spec": {"flowLog": "DenialsAndEgress"}}')
    wait_until(is_logged)
    opened.kubectl("patch", f"vpc/{BLUE}", "--type=merge", '-p={"spec": {"flowLog": null}}')


def check_refused(cluster, host, port, reason):
    def drops():
        return json.loads(juneau(cluster, 0, "drops", "--output=json"))["plane"][reason]

    before = drops()
    assert "succeeded" not in run(cluster, CLIENT, "nc", "-zv", "-w1", host, str(port), check=False)
    assert drops() > before, host


def test_each_address_of_the_cluster_is_refused_and_counted(opened):
    wait_until(lambda: source(opened, CLIENT) == address_of(opened, opened.nodes[0]))
    own, other = (address_of(opened, node) for node in opened.nodes)
    forbidden = [
        (own, 10250),
        (other, 30081),
        (get(opened, "endpointslice/kubernetes", ".endpoints[0].addresses[0]", "default"), 6443),
        (get(opened, "pod/ordinary", ".status.podIP"), 8080),
        (METADATA, 80),
    ]
    for host, port in forbidden:
        check_refused(opened, host, port, "bpf.gateway_forbidden")


def test_what_kube_proxy_dnats_is_refused_and_counted(opened):
    if not opened.has_kube_proxy:
        pytest.skip("without kube-proxy, a gateway reaches these addresses: see cilium_suite.py")

    wait_until(lambda: source(opened, CLIENT) == address_of(opened, opened.nodes[0]))
    for address in (EXTERNAL, BALANCER):
        # Wait until kube-proxy of the client's node rewrites it.
        command = ("curl", "-s", "--max-time", "5", f"http://{address}/hostname")
        wait_until(lambda: opened.nodes[0].run(*command, check=False).stdout == "ordinary")  # noqa: B023
        check_refused(opened, address, 80, "nft.gateway_rewritten")


def alert_is(cluster, folder, expected):
    """Evaluate the guide's alert with Prometheus' own engine, on the nodes' present metrics."""
    series = []
    for node in cluster.nodes:
        metrics = node.run("curl", "-s", f"http://{address_of(cluster, node)}:9477/metrics").stdout
        for line in metrics.splitlines():
            if line.startswith("juneau_egress_address_held{"):
                name, value = line.replace("}", f',instance="{node.name}"}}').split()
                series.append({"series": name, "values": value})

    query = {"expr": block(GUIDE, "alert", "promql"), "eval_time": "0m", "exp_samples": expected}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [query]}
    (folder / "alert.yaml").write_text(json.dumps({"tests": [test]}))
    return subprocess.run(["promtool", "test", "rules", folder / "alert.yaml"], check=False).returncode == 0


def test_the_guide_to_egress_addresses(opened, tmp_path):
    holder = opened.nodes[1]
    address = str(IPv4Address(address_of(opened, holder)) + 100)

    def commands(marker):
        return map(shlex.split, block(GUIDE, marker, "sh").replace("192.0.2.50", address).splitlines())

    [describe] = (" ".join(words[2:]) for words in commands("check"))
    [hold] = commands("hold")
    try:
        printed = [opened.kubectl(*words[1:]) for words in commands("assign")]
        assert address in printed[-1]
        assert "no node with juneau holds" in plugin(opened, describe, 1)
        wait_until(
            lambda: alert_is(
                opened, tmp_path, [{"labels": f'{{vpc="blue",address="{address}"}}', "value": 0}]
            )
        )

        holder.run(*hold)
        wait_until(lambda: source(opened, "blue1") == source(opened, "blue2") == address)
        wait_until(lambda: alert_is(opened, tmp_path, []))
        held = f"{address}, held by node {holder.name}"
        assert held in plugin(opened, describe)
        assert held in plugin(opened, f"trace --from {NAMESPACE}/{CLIENT} --to {external_server.ADDRESS}:80")
        assert held in plugin(opened, "audit", None)
    finally:
        holder.run("ip", "address", "flush", "to", f"{address}/32")
        opened.kubectl("patch", f"natgateway/{BLUE}", "--type=merge", '-p={"spec": {"egressAddress": null}}')
        opened.kubectl("patch", f"vpc/{BLUE}", "--type=merge", '-p={"spec": {"egressAddresses": null}}')


def test_a_pod_with_bandwidth_annotations_starts_and_is_limited(opened):
    limited = pod("limited", opened.nodes[0].name, NAMESPACE, subnet=BLUE)
    limited["metadata"]["annotations"] |= {
        "kubernetes.io/egress-bandwidth": "100k",
        "kubernetes.io/ingress-bandwidth": "1M",
    }
    opened.apply(limited)
    wait_ready(opened, "limited")
    wait_until(lambda: source(opened, "limited"))

    # The limit would take 80 s for these 1,000,000 bytes.
    send = f"socket(type=SOCK_DGRAM).sendto(bytes(1000), ('{external_server.ADDRESS}', 9))"
    run(opened, "limited", "python3", "-c", f"from socket import *\nfor _ in range(1000): {send}")
    assert json.loads(juneau(opened, 0, "drops", "--output=json"))["plane"]["bpf.pod_bandwidth"] > 0
