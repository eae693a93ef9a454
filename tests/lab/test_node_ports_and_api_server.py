"""The API server and node ports with real packets: two VPCs with equal addresses."""

from __future__ import annotations

import os
import signal
import socket
import struct
from contextlib import contextmanager
from functools import partial

import pytest

from juneau.control.api.resources import NetworkPolicy, Pod, Service
from juneau.control.api.resources.core import BalancerAddress, BalancerStatus
from juneau.lab.settings import NODE_ADDRESS
from juneau.node.observe import client
from tests.lab.endpoint_lab import TIMEOUT_S, EndpointLab, pod, received, service
from tests.manifests.manifest_text import ours, subnet, vpc
from tests.node.observe.scraped_metrics import scrape, total
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

NODE, API, WEB, BALANCER = str(NODE_ADDRESS), "10.96.0.1", "10.80.0.10", "192.0.2.80"
PORTS = {"blue": 30001, "green": 30002}


def tenant(name, *, node_ports=True, more=""):
    provider = f"{{natSourceSubnet: {name}-nodes, nodePorts: {str(node_ports).lower()}}}"
    return vpc(name, f"{{service: {{provider: {provider}}}{more}}}")


def web(name, more=", type: NodePort"):
    port = f"port: 80, targetPort: 8080, nodePort: {PORTS[name]}"
    return service(name, name, ports=f"[{{name: t, {port}}}, {{name: u, protocol: UDP, {port}}}]", more=more)


def table(routes):
    return ours("RouteTable", "blue", f"{{vpc: blue, routes: [{routes}]}}")


def objects():
    for name in PORTS:
        yield from (tenant(name), subnet(name, name), subnet(f"{name}-nodes", name, "10.80.1.0/24"))
        yield from (pod(name, name, WEB, name), pod(f"{name}-client", name), web(name))
    yield from (vpc("bare", "{apiServer: true}"), subnet("bare", "bare"), pod("bare", "bare"))
    yield from (pod("ordinary"), pod("other"), pod("node", on_node=True))


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with EndpointLab(tmp_path_factory.mktemp("ways-in"), *objects()).running() as lab:
        yield lab


@pytest.fixture
def lab(running):
    yield running
    running.apply(*objects())


def trace(lab, source, target):
    return client.get(lab.lab.state.control, "trace", {"source": f"default/{source}", "target": target})


def metric(lab, name, **labels):
    return total(scrape(lab.cli), name, **labels)


# The API server


def test_the_api_server_answers_by_name_and_opens_nothing_else(lab):
    said = lab.cli.ok("lab", "exec", "bare", "--", "curl", "-sS", "http://kubernetes.default/api/v1/nodes")
    assert NODE in said
    assert metric(lab, "api_server_connections_total", vpc="bare") == 1
    assert lab.ask("bare", API, 8001) == "refused"
    assert lab.ask("bare", NODE, 8001) == "bpf.no_route"
    assert lab.ask("bare", lab.get(Service, "blue").spec.cluster_ip) == "bpf.no_route"
    assert lab.ask("blue", API) == "bpf.no_endpoint"


def test_without_the_permission_connections_to_the_api_server_stop_and_trace_names_the_field(lab):
    with lab.inside("bare", partial(socket.create_connection, (API, 80), TIMEOUT_S)) as caller:
        caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # no late packets
        lab.apply(vpc("bare"))
        assert lab.send(caller, caller) in ("bpf.no_route", "reset")
    for source, target in (("bare", f"{API}:80"), ("bare", "kubernetes.default:80"), ("blue", f"{API}:80")):
        assert trace(lab, source, target)["advice"] == f"set spec.apiServer: true in Vpc {source}"


# Node ports


@pytest.mark.parametrize("caller", ["ordinary", "node"])
def test_each_node_port_forwards_to_its_own_vpc(lab, caller):
    for name, port in PORTS.items():
        with lab.listen(name) as listener, lab.connection(caller, NODE, listener, port=port) as flow:
            assert lab.carries(flow) == "both ways"
            assert flow.source.startswith("10.80.1.")
            assert flow.client.getpeername() == (NODE, port)
        with lab.receive(name, 8080) as backend:
            assert lab.ask_udp(caller, NODE, port, backend) == "answered"


def test_pods_reach_the_node_ports_of_their_vpc_and_nothing_else_of_the_node(lab):
    with lab.listen("blue") as listener, lab.listen("green"):
        with lab.connection("blue-client", NODE, listener, port=PORTS["blue"]) as flow:
            assert flow.source == flow.client.getsockname()[0]
        assert [lab.ask("blue-client", NODE, port) for port in (PORTS["green"], 8001)] == ["refused"] * 2
        assert lab.ask("bare", NODE, PORTS["blue"]) == "bpf.no_route"


def test_without_the_permission_connections_stop_and_trace_names_the_field(lab):
    at = f"{NODE}:{PORTS['blue']}"
    with (
        lab.listen("blue") as listener,
        lab.connection("ordinary", NODE, listener, port=PORTS["blue"]) as outer,
        lab.connection("blue-client", NODE, listener, port=PORTS["blue"]) as inner,
    ):
        for source in ("ordinary", "blue-client"):
            found = trace(lab, source, at)
            assert (found["result"], found["path"][-1]) == ("passes", f"one of these backends: {WEB}:8080")
        lab.apply(tenant("blue", node_ports=False))
        assert lab.send(outer.client, outer.client) == "reset"
        assert lab.send(inner.client, inner.server) == "bpf.no_route"
        assert received(outer.server) != "x"
    assert lab.ask("ordinary", NODE, PORTS["blue"]) == "refused"
    for source in ("ordinary", "blue-client"):
        assert trace(lab, source, at)["advice"] == "set spec.service.provider.nodePorts: true in Vpc blue"
    assert "only their own" in trace(lab, "green-client", at)["cause"]


def test_a_namespace_that_is_no_longer_allowed_loses_its_node_ports(lab):
    with lab.listen("blue"):
        assert lab.ask("ordinary", NODE, PORTS["blue"]) == "answered"
        lab.apply(tenant("blue", more=", allowedNamespaces: {matchLabels: {team: none}}"))
        assert lab.ask("ordinary", NODE, PORTS["blue"]) == "refused"


def test_a_node_port_without_a_backend_refuses_and_counts(lab):
    lab.apply(service("idle", "blue", ports="[{port: 80, nodePort: 30009}]", more=", type: NodePort"))
    try:
        before = lab.repeated_syns("ordinary")
        assert lab.ask("ordinary", NODE, 30009) == "refused"
        syns = 1 + lab.repeated_syns("ordinary") - before
        assert metric(lab, "node_port_drops_total", vpc="blue", service="idle", reason="refused") == syns
        assert (
            "no ready Pod is behind Service default/idle" in trace(lab, "ordinary", f"{NODE}:30009")["cause"]
        )
    finally:
        lab.delete(Service, "idle")


def test_a_udp_client_that_sent_before_the_node_port_existed_is_served(lab):
    lab.apply(tenant("blue", node_ports=False))
    with lab.receive("ordinary") as caller, lab.receive("blue", 8080) as backend:
        with lab.receive("node", PORTS["blue"]) as squatter:
            caller.sendto(b"x", (NODE, PORTS["blue"]))
            assert wait_until(lambda: received(squatter)) == "x"
        lab.apply(tenant("blue"))
        caller.sendto(b"y", (NODE, PORTS["blue"]))
        assert wait_until(lambda: received(backend)) == "y"


def test_a_load_balancer_serves_its_source_ranges_and_ends_other_connections(lab):
    def balance(*pods):
        ranges = ", ".join(f"{lab.get(Pod, name).status.pod_ip}/32" for name in pods)
        lab.apply(web("blue", f", type: LoadBalancer, loadBalancerSourceRanges: [{ranges}]"))

    balance("ordinary", "other")
    found = lab.get(Service, "blue")
    status = BalancerStatus(ingress=(BalancerAddress(ip=BALANCER), BalancerAddress()))
    changed = found.model_copy(update={"status": found.status.model_copy(update={"load_balancer": status})})
    lab.do(lab.lab.cluster.store.update_status(changed))
    lab.apply()
    with (
        lab.listen("blue") as listener,
        lab.connection("ordinary", BALANCER, listener) as stays,
        lab.connection("other", BALANCER, listener) as ends,
    ):
        balance("ordinary")
        assert lab.carries(stays) == "both ways"
        assert lab.send(ends.client, ends.server) == "bpf.no_endpoint"
        assert lab.ask("other", BALANCER) == "bpf.no_endpoint"
    assert "loadBalancerSourceRanges" in trace(lab, "other", f"{BALANCER}:80")["advice"]


def test_node_ports_outlast_the_daemon_and_a_flushed_firewall(lab):
    with lab.listen("blue") as listener:
        with lab.connection("ordinary", NODE, listener, port=PORTS["blue"]) as flow:
            os.kill(old := lab.daemon(), signal.SIGKILL)
            lab.do(lab.restarted(old))
            assert lab.carries(flow) == "both ways"
        for damage in (("nft", "flush", "ruleset"), ("ip", "route", "delete", "0.77.0.0/16")):
            before = metric(lab, "restorations_total")
            assert lab.run("node", *damage).returncode == 0
            wait_until(lambda: metric(lab, "restorations_total") > before)  # noqa: B023
            wait_until(lambda: lab.ask("ordinary", NODE, PORTS["blue"]) == "answered")


def test_a_lab_serves_the_node_ports_of_ordinary_services_too(lab):
    lab.apply(pod("plain", app="plain"), service("plain", more=", type: NodePort"))
    port = lab.get(Service, "plain").spec.ports[0].node_port
    with lab.listen("plain") as listener, lab.connection("ordinary", NODE, listener, port=port) as flow:
        assert lab.carries(flow) == "both ways"


def test_a_gateway_reaches_no_node_port_and_does_not_shadow_those_of_its_vpc(lab):
    route = "{dst: 0.0.0.0/0, via: {type: natGateway, natGateway: blue}}"
    lab.apply(ours("NATGateway", "blue", "{vpc: blue}"), table(route))
    try:
        with lab.listen("blue"), lab.listen("green"):
            assert [lab.ask("blue-client", NODE, port) for port in PORTS.values()] == ["answered", "refused"]
            assert "bpf.gateway_forbidden" in lab.rejection("blue-client", "0.77.117.50", PORTS["green"])
            lab.apply(table(f"{{dst: {NODE}/32, via: {{type: blackhole}}}}"))
            assert lab.ask("blue-client", NODE, PORTS["blue"]) == "bpf.blackhole"
    finally:
        lab.apply(table(""))


# NetworkPolicy


@contextmanager
def policy(lab, spec):
    kind = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy"
    lab.apply(f"{kind}\nmetadata: {{name: only}}\nspec: {spec}")
    try:
        yield
    finally:
        lab.delete(NetworkPolicy, "only")


def test_policies_apply_to_node_port_connections_also_from_the_node(lab):
    def answers():
        return {lab.ask(caller, NODE, PORTS["blue"]) for caller in ("ordinary", "node")}

    with lab.listen("blue"):
        with policy(lab, "{podSelector: {matchLabels: {app: blue}}, ingress: [{from: [{podSelector: {}}]}]}"):
            assert answers() == {"bpf.policy_ingress"}
            assert "NetworkPolicy only" in trace(lab, "ordinary", f"{NODE}:{PORTS['blue']}")["cause"]
            assert lab.ask("blue-client", NODE, PORTS["blue"]) == "answered"
        with policy(lab, "{podSelector: {}, ingress: [{from: [{ipBlock: {cidr: 10.80.1.0/24}}]}]}"):
            assert answers() == {"answered"}
            assert lab.ask("blue-client", NODE, PORTS["blue"]) == "bpf.policy_ingress"


def test_policies_apply_to_the_real_address_of_the_api_server(lab):
    for address, port, wanted in ((API, 80, "bpf.policy_egress"), (NODE, 8001, "answered")):
        rule = f"{{to: [{{ipBlock: {{cidr: {address}/32}}}}], ports: [{{port: {port}}}]}}"
        with policy(lab, f"{{podSelector: {{}}, policyTypes: [Egress], egress: [{rule}]}}"):
            assert lab.ask("bare", API) == wanted
