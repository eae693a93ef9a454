"""The flow log of a lab, with real packets. gateway_lab.py shows the topology."""

import json
import os
import signal
import socket
from collections import Counter
from contextlib import ExitStack

import dns.message
import dns.rrset
import pytest

from juneau.base import log_levels
from juneau.model.flow_reports import MAX_RECORDS
from tests.lab.gateway_lab import CLIENT, PUBLIC, UNLISTED, egress_manifests, world_with
from tests.lab.labcli import pod
from tests.manifests.manifest_text import ours
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

ISOLATED, PROXY = "10.80.0.20", ("10.80.0.3", 3128)
COUNTS = ("requests", "connections", "packets", "bytes", "reply_packets", "reply_bytes", "skipped")
HEADERS = 28
"""Of IPv4 and UDP."""
POLICY = """---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: closed}
spec: {podSelector: {matchLabels: {app: isolated}}, policyTypes: [Ingress, Egress]}
"""


def network(name, spec):
    subnet = ours("Subnet", name, f"{{vpc: {name}, cidr: 10.80.0.0/24}}")
    return f"---\n{ours('Vpc', name, spec)}\n---\n{subnet}\n{pod(name, name, CLIENT)}"


def isolated(name, subnet, address):
    return pod(name, subnet, address).replace('"annotations"', '"labels": {"app": "isolated"}, "annotations"')


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    """All Vpcs have the same addresses. The log level would hide anything that went through `logging`."""
    names = f"{{allow: [short.example.com, '*.shared.test'], upstreams: ['{PUBLIC}']}}"
    proxy = f"{{proxy: {{enabled: true, allow: ['{PUBLIC}:8080']}}, dns: {names}}}"
    manifests = [
        network("all", f"{{flowLog: DenialsAndEgress, virtualServices: {proxy}}}"),
        network("denials", "{flowLog: Denials}"),
        network("closed", "{flowLog: Denials}"),
        network("silent", "{}"),
        *map(egress_manifests, ("all", "denials", "silent")),
        isolated("isolated", "all", ISOLATED),
        isolated("scanner", "closed", ISOLATED),
        POLICY,
    ]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(log_levels.VARIABLE, "error")
        with world_with(tmp_path_factory.mktemp("flows"), "".join(manifests)) as made:
            made.lab.shell(  # the sockets of DNS and the proxy are in the lab's host
                f"""ip link add servers type veth peer host netns {made.names["servers"]}
                ip addr add 11.0.1.1 dev servers; ip link set servers up; ip route add {PUBLIC} dev servers"""
            )
            made.shell("servers", "ip link set host up; ip route add 11.0.1.1 dev host")
            yield made


def lines(world, **wanted):
    *complete, _ = world.lab.state.node_log.read_text().split("\n")
    found = (json.loads(line) for line in complete if line.startswith('{"type":"flow'))
    return [line for line in found if wanted.items() <= line.items()]


def sums(world, **wanted):
    return sum((Counter({n: line.get(n, 0) for n in COUNTS}) for line in lines(world, **wanted)), Counter())


def logged(world, **wanted):
    return wait_until(lambda: lines(world, **wanted))[0]


def send(world, place, address, *ports):
    with world.udp(place) as client:
        for port in ports:
            client.sendto(b"x", (address, port))


def test_denials_name_the_pod_the_reason_and_the_rule(world):
    send(world, "all", UNLISTED, 53)
    send(world, "closed", PUBLIC, 53)
    send(world, "isolated", PUBLIC, 53)
    send(world, "all", ISOLATED, 53)
    wait_until(lambda: len(lines(world, port=53)) >= 4)
    fields = "pod", "direction", "source", "destination", "reason", "rule"
    found = lines(world, port=53, protocol="udp", verdict="denied", packets=1)
    assert sorted(tuple(line[field] for field in fields) for line in found) == [
        ("default/all", "egress", CLIENT, UNLISTED, "gateway_private", "NATGateway all"),
        ("default/closed", "egress", CLIENT, PUBLIC, "no_route", "RouteTable closed"),
        ("default/isolated", "egress", ISOLATED, PUBLIC, "policy_egress", "NetworkPolicy closed"),
        ("default/isolated", "ingress", CLIENT, ISOLATED, "policy_ingress", "NetworkPolicy closed"),
    ]
    assert '"reason":"no_route"' in world.lab.ok("lab", "logs", "--since", "1h")


def test_the_mode_selects_what_is_logged_and_can_be_changed(world):
    def verdicts(port):
        for place in ("silent", "denials", "all"):
            send(world, place, PUBLIC, port)
            send(world, place, UNLISTED, port)
        wait_until(lambda: len(lines(world, port=port)) >= 3)
        return {(line["vpc"], line["verdict"]) for line in lines(world, port=port)}

    assert verdicts(100) == {("all", "allowed"), ("all", "denied"), ("denials", "denied")}
    world.change(network("silent", "{flowLog: Denials}") + network("denials", "{flowLog: None}"))
    assert verdicts(101) == {("all", "allowed"), ("all", "denied"), ("silent", "denied")}


def test_the_cluster_network_has_no_flow_log(world):
    done = world.lab.run(
        "apply", "-f", world.lab.write(ours("Vpc", "default", "{flowLog: Denials}"), "x.yaml")
    )
    assert done.returncode
    assert "spec.flowLog: juneau does not see" in done.stderr


def test_counts_equal_those_of_the_server_and_are_summed_over_source_ports(world):
    with world.udp("servers", (PUBLIC, 200)) as server:
        for port in range(30_000, 30_020):
            with world.udp("all", (CLIENT, port)) as client:
                for _ in range(3):
                    client.sendto(bytes(100), (PUBLIC, 200))
                    sender = server.recvfrom(100)[1]
                server.sendto(bytes(500), sender)
                client.recv(500)
    wait_until(lambda: sums(world, port=200)["reply_packets"] >= 20)
    assert sums(world, port=200, rule="NATGateway all") == {
        "connections": 20,
        "packets": 60,
        "bytes": 60 * (100 + HEADERS),
        "reply_packets": 20,
        "reply_bytes": 20 * (500 + HEADERS),
    }
    assert len(lines(world, port=200)) < 20


def test_tcp_counts_equal_those_of_the_kernel(world):
    with world.connection("all", PUBLIC) as (client, server):
        client.sendall(bytes(50_000))
        assert len(server.makefile("rb").read(50_000)) == 50_000
        port = server.getsockname()[1]

        def agree():
            info = memoryview(client.getsockopt(socket.SOL_TCP, socket.TCP_INFO, 144))
            segs_out, segs_in = info[136:].cast("I")
            found = sums(world, port=port, protocol="tcp")
            return (found["connections"], found["packets"], found["reply_packets"]) == (1, segs_out, segs_in)

        wait_until(agree)


def test_the_proxy_reports_denials_and_egress(world):
    def connect(client, target):
        client.connect(PROXY)
        client.sendall(f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n".encode())
        return client.recv(1000).split()[1]

    with world.socket("all") as client:
        assert connect(client, "other.test:443") == b"403"
    with world.socket("servers", at=(PUBLIC, 8080)) as listener, world.socket("all") as client:
        listener.listen()
        assert connect(client, f"{PUBLIC}:8080") == b"200"
        with listener.accept()[0] as server:
            client.sendall(b"ping")
            server.sendall(server.recv(4) * 2)
            assert client.recv(8) == b"pingping"
    ours = {"reporter": "proxy", "pod": "default/all"}
    assert logged(world, **ours, verdict="denied", name="other.test", port=443)["reason"] == "not_allowed"
    expected = {"requests": 1, "bytes": 4, "reply_bytes": 8}
    wait_until(lambda: sums(world, **ours, verdict="allowed", destination=PUBLIC) == expected)


def test_dns_reports_denied_names_and_a_resolved_name_outlives_its_ttl(world):
    with world.udp("servers", (PUBLIC, 53)) as upstream, world.udp("all") as client:
        client.connect(("10.80.0.2", 53))
        for _ in range(3):
            client.send(dns.message.make_query("secret.example.org", "A").to_wire())
            client.recv(512)
        client.send(dns.message.make_query("short.example.com", "A").to_wire())
        query, resolver = upstream.recvfrom(512)
        reply = dns.message.make_response(dns.message.from_wire(query))
        reply.answer.append(dns.rrset.from_text(reply.question[0].name, 0, "IN", "A", "11.0.0.12"))
        upstream.sendto(reply.to_wire(), resolver)
        client.recv(512)
    denied = {"reporter": "dns", "verdict": "denied", "pod": "default/all", "name": "secret.example.org"}
    wait_until(lambda: sums(world, **denied) == {"requests": 3})
    send(world, "all", "11.0.0.12", 250)
    send(world, "closed", "11.0.0.12", 250)
    assert logged(world, port=250, vpc="all")["name"] == "short.example.com"
    assert "name" not in logged(world, port=250, vpc="closed")


def test_a_flood_is_counted_exactly_and_costs_another_vpc_no_line(world):
    def accounted():
        return sums(world, destination=target)["packets"] + sums(world, vpc="closed")["skipped"]

    target, ports = "10.80.0.1", range(1_000, 5_000)
    send(world, "scanner", target, *ports)
    wait_until(lambda: accounted() == len(ports))
    skipped, target = sums(world, vpc="closed")["skipped"], UNLISTED
    before = accounted()
    send(world, "closed", target, *ports)
    send(world, "all", target, 300)
    wait_until(lambda: accounted() == before + len(ports) + 1)
    assert 0 < skipped < sums(world, vpc="closed")["skipped"]
    assert len(lines(world, vpc="closed", destination=target)) >= MAX_RECORDS
    assert lines(world, vpc="all", port=300)
    assert not sums(world, vpc="all")["skipped"]


def test_a_pod_that_is_deleted_before_the_flush_keeps_its_name(world):
    world.change(isolated("brief", "all", "10.80.0.21"))
    uid = world.lab.json("get", "pod", "brief")["metadata"]["uid"]
    send(world, "all", UNLISTED, 399)
    logged(world, port=399)  # an interval begins
    send(world, "brief", UNLISTED, 400)
    send(world, "brief", PUBLIC, 400)
    world.lab.ok("delete", "pod", "brief")
    for rule in ("NATGateway all", "NetworkPolicy closed"):
        assert logged(world, port=400, rule=rule, pod="default/brief")["pod_uid"] == uid


@pytest.mark.slow
def test_a_line_has_the_pod_the_name_and_the_rule_of_its_moment(world, request):
    def ask(place, name):
        client = stack.enter_context(world.udp(place))
        client.sendto(dns.message.make_query(name, "A").to_wire(), ("10.80.0.2", 53))
        return client

    send(world, "all", UNLISTED, 449)
    logged(world, port=449)  # an interval begins
    send(world, "isolated", "11.0.0.13", 455)
    with world.udp("servers", (PUBLIC, 53)) as upstream, ExitStack() as stack:
        for port, name in enumerate(("one.shared.test.", "two.shared.test."), 453):
            client, asked = ask("all", name), ""
            while asked != name:  # the others are health checks
                query, resolver = upstream.recvfrom(512)
                reply = dns.message.make_response(dns.message.from_wire(query))
                asked = str(reply.question[0].name)
                reply.answer.append(dns.rrset.from_text(asked, 60, "IN", "A", "11.0.0.13"))
                upstream.sendto(reply.to_wire(), resolver)
            client.recv(512)
            stack.enter_context(world.udp("all")).sendto(b"x", ("11.0.0.13", 450))
            send(world, "isolated", "11.0.0.13", port)
        send(world, "isolated", PUBLIC, 451)
        send(world, "closed", PUBLIC, 452)
        moved = ours("Subnet", "closed", "{vpc: closed, cidr: 10.80.0.0/24, routeTable: later}")
        world.change(
            f"{ours('RouteTable', 'later', '{vpc: closed}')}\n---\n{moved}\n"
            + POLICY.replace("closed", "later")
        )
        request.addfinalizer(lambda: world.lab.ok("delete", "networkpolicy", "later"))
        for name in ("first", "second"):
            world.change(pod(name, "all", "10.80.0.22"))
            ask(name, f"{name}.test").recv(512)
            world.lab.ok("delete", "pod", name)
    for name in ("first", "second"):
        assert logged(world, name=f"{name}.test")["pod"] == f"default/{name}"
    assert sorted(line["name"] for line in lines(world, port=450)) == ["one.shared.test", "two.shared.test"]
    assert [logged(world, port=each)["rule"] for each in (451, 452)] == [
        "NetworkPolicy closed",
        "RouteTable closed",
    ]
    names = [logged(world, port=each).get("name") for each in (455, 453, 454)]
    assert names == [None, "one.shared.test", "two.shared.test"]


@pytest.mark.slow
def test_a_line_names_the_policies_that_selected_the_pod_at_its_moment(world):
    manifest = isolated("relabelled", "all", "10.80.0.23")
    world.change(manifest + POLICY.replace("closed", "other").replace("isolated", "other"))
    send(world, "all", UNLISTED, 459)
    logged(world, port=459)  # an interval begins
    send(world, "relabelled", PUBLIC, 460)
    world.change(manifest.replace('"isolated"', '"other"'))
    assert logged(world, port=460)["rule"] == "NetworkPolicy closed"


@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL])
def test_a_restart_neither_loses_records_of_bpf_nor_repeats_any(world, how):
    port, daemon = 500 + how, world.lab.status()["nodePid"]
    send(world, "isolated", PUBLIC, port)
    if how == signal.SIGKILL:
        logged(world, port=port)
    os.kill(daemon, how)
    send(world, "all", UNLISTED, port)
    wait_until(lambda: world.lab.status()["nodePid"] != daemon)
    send(world, "all", UNLISTED, port + 100)
    logged(world, port=port + 100)
    wait_until(lambda: len(lines(world, port=port)) >= 2)
    assert sorted(line["pod"] for line in lines(world, port=port)) == ["default/all", "default/isolated"]
