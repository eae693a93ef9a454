"""The network of the lab's node: ordinary Pods, Pods with `hostNetwork`, and the API server."""

from __future__ import annotations

import json
import os
import secrets
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from juneau.lab.network import namespaces
from tests.lab.isolated_host import isolated_host
from tests.lab.labcli import LabCli, pod, read_if_there
from tests.manifests.manifest_text import ours, subnet, vpc
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

NODE = "203.0.113.1"
STRAY = str(10**9 + secrets.randbelow(10**8))
"""Seconds that no other process of the machine sleeps."""


def serve(port: int) -> list[str]:
    """A command that answers each connection with the address of the client."""
    code = (
        "import socketserver, sys\n"
        "class Handler(socketserver.BaseRequestHandler):\n"
        "    def handle(self): self.request.sendall(self.client_address[0].encode())\n"
        "socketserver.ThreadingTCPServer.allow_reuse_address = True\n"
        "socketserver.ThreadingTCPServer(('', int(sys.argv[1])), Handler).serve_forever()"
    )
    return ["python3", "-c", code, str(port)]


def on_node(name: str, *command: str) -> str:
    containers = [{"name": "main", "image": "none", "command": command}]
    spec = {"hostNetwork": True, "containers": containers}
    document = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
    return f"---\n{json.dumps(document)}\n"


API_ENDPOINT = "---\n".join(
    [
        vpc("guest", "{endpointPool: {cidrs: [10.80.255.0/28]}}"),
        subnet("guest", "guest"),
        ours("VpcEndpoint", "api", "{vpc: guest, service: {namespace: default, name: kubernetes}}"),
    ]
)
PODS = (
    API_ENDPOINT
    + pod("tenant", "guest", "10.80.0.10")
    + pod("server", "default", "10.244.0.10", serve(80))
    + pod("client", "default", "10.244.0.11")
    + on_node("exporter", *serve(9100))
)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LabCli]:
    lab = LabCli(tmp_path_factory.mktemp("shared"))
    lab.up(PODS)
    yield lab
    assert lab.ok("audit") == "nothing found\n"
    lab.ok("lab", "down")
    assert lab.leftovers() == []


def answer(lab: LabCli, name: str, ip: str, port: int) -> str:
    """Connect from a Pod, and return what the server sends: the client's address."""
    code = f"import socket; print(socket.create_connection(({ip!r}, {port}), 30).recv(99).decode())"
    command = ["python3", "-c", code]
    wait_until(lambda: lab.in_pod(name, *command).returncode == 0)  # the server takes a moment to start
    return lab.in_pod(name, *command).stdout.strip()


def test_ordinary_pods_reach_each_other(shared: LabCli):
    assert shared.in_pod("client", "ping", "-c1", "-W30", "-Mdo", "-s1472", "10.244.0.10").returncode == 0
    assert answer(shared, "client", "10.244.0.10", 80) == "10.244.0.11"


def test_the_node_daemon_ignores_ordinary_pods(shared: LabCli):
    endpoints = json.loads(shared.ok("get", "networkendpoints", "-o", "json"))["items"]
    assert [endpoint["spec"]["podRef"]["name"] for endpoint in endpoints] == ["tenant"]


def test_a_pod_on_the_node_serves_at_its_address(shared: LabCli):
    found = json.loads(shared.ok("get", "pod", "exporter", "-o", "json"))
    assert found["status"]["podIP"] == NODE
    assert answer(shared, "client", NODE, 9100) == "10.244.0.11"
    assert answer(shared, "exporter", "10.244.0.10", 80) == "10.244.0.1", "exec enters the node's network"


def test_deleting_a_host_network_pod_kills_only_its_own_processes(shared: LabCli):
    stray = on_node("gone", "sh", "-c", f"setsid sleep {STRAY} & exec sleep {STRAY}")
    shared.ok("apply", "-f", shared.write(stray, "gone.yaml"))
    shared.ok("wait", "pod", "gone")
    wait_until(lambda: running(STRAY) == 2)
    shared.ok("delete", "pod", "gone")
    assert running(STRAY) == 0
    assert answer(shared, "client", NODE, 9100) == "10.244.0.11"


def running(argument: str) -> int:
    """Return how many processes have `sleep ARGUMENT` as their command."""
    commands = [read_if_there(Path("/proc", name, "cmdline")) for name in os.listdir("/proc")]
    return commands.count(f"sleep\0{argument}\0")


def test_a_replaced_pod_is_connected_again(shared: LabCli):
    for address in ("10.244.0.20", "10.244.0.21"):
        path = shared.write(pod("moving", "default", address, serve(80)), "moving.yaml")
        shared.ok("apply", "-f", path)
        shared.ok("wait", "pod", "moving")
        assert answer(shared, "client", address, 80) == "10.244.0.11"
    assert shared.in_pod("client", "ping", "-c1", "-W1", "10.244.0.20").returncode == 1
    shared.ok("delete", "pod", "moving")
    shared.ok("apply", "-f", shared.write(pod("next", "default", address), "next.yaml"))
    shared.ok("wait", "pod", "next")
    assert shared.in_pod("client", "ping", "-c1", "-W30", address).returncode == 0, "its MAC is known already"


def test_a_completed_pod_has_no_network(shared: LabCli):
    """Another Pod may get its address."""
    end = shared.folder / "end"
    command = ["sh", "-c", f"until [ -e {end} ]; do sleep 0.1; done"]
    shared.ok("apply", "-f", shared.write(pod("once", "default", "10.244.0.30", command), "once.yaml"))
    shared.ok("wait", "pod", "once")
    ping = ("ping", "-c1", "10.244.0.30")
    assert shared.in_pod("client", *ping, "-W30").returncode == 0
    end.touch()
    wait_until(lambda: "Succeeded" in shared.ok("get", "pod", "once"))
    assert shared.in_pod("client", *ping, "-W1").returncode == 1


def curl(lab: LabCli, path: str, *options: str) -> str:
    done = lab.in_pod("client", "curl", "-sS", "-m60", *options, f"http://{NODE}:8001{path}")
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_the_api_server_answers_on_the_node(shared: LabCli):
    names = {item["metadata"]["name"] for item in json.loads(curl(shared, "/api/v1/pods"))["items"]}
    assert {"tenant", "server", "client", "exporter"} <= names
    watch = ("curl", "-sN", "-m60", f"http://{NODE}:8001/api/v1/pods?watch=1")
    with shared.start("lab", "exec", "client", "--", *watch) as watching:
        watched = {json.loads(watching.stdout.readline())["object"]["metadata"]["name"] for _ in names}
        watching.terminate()
    assert watched == names


def test_a_pod_of_a_vpc_reads_the_api_through_an_endpoint(shared: LabCli):
    endpoint = json.loads(shared.ok("get", "vpcendpoint", "api", "-o", "json"))
    url = f"http://{endpoint['status']['address']}/api/v1/namespaces/default/pods/tenant"
    done = shared.in_pod("tenant", "curl", "-sS", "-m60", url)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["status"]["podIP"] == "10.80.0.10"


@pytest.mark.parametrize("method", ["POST", "PUT", "PATCH", "DELETE"])
def test_the_api_server_on_the_node_refuses_changes(shared: LabCli, method: str):
    for path in ("/api/v1/namespaces/default/pods", "/api/v1/namespaces/default/pods/client", "/nowhere"):
        status = json.loads(curl(shared, path, "-X", method, "-d", "{}"))
        assert (status["code"], status["reason"]) == (405, "MethodNotAllowed")
        assert "only reading is allowed here" in status["message"]
    assert shared.ok("get", "pod", "client", "-o", "name") == "pod/client\n"


def test_the_service_of_the_api_server(shared: LabCli):
    service = json.loads(shared.ok("get", "service", "kubernetes", "-o", "json"))
    assert service["spec"]["clusterIP"] == "10.96.0.1"
    (port,) = service["spec"]["ports"]
    assert port["port"] == 80
    found = json.loads(shared.ok("get", "endpointslice", "kubernetes", "-o", "json"))
    assert [endpoint["addresses"] for endpoint in found["endpoints"]] == [[NODE]]
    assert [port["port"] for port in found["ports"]] == [8001]
    for kind in ("service", "endpointslice"):
        assert "a lab cannot do without it" in shared.run("delete", kind, "kubernetes").stderr


def test_labs_with_the_same_addresses_do_not_disturb_each_other(lab: LabCli, shared: LabCli):
    lab.up(pod("server", "default", "10.244.0.10") + pod("client", "default", "10.244.0.12", serve(80)))
    assert lab.status()["tap"] != shared.status()["tap"]
    assert answer(shared, "client", "10.244.0.10", 80) == "10.244.0.11"
    assert answer(lab, "server", "10.244.0.12", 80) == "10.244.0.10"
    names = json.loads(lab.in_pod("server", "curl", "-s", f"http://{NODE}:8001/api/v1/pods").stdout)["items"]
    assert len(names) == 2
    lab.ok("lab", "down")
    assert answer(shared, "client", NODE, 9100) == "10.244.0.11"


def test_the_cidr_of_subnet_default_can_be_chosen(lab: LabCli):
    lab.up(subnet("default", "default", "10.9.8.0/24") + pod("a", "default"))
    assert lab.in_pod("a", "ping", "-c1", "-W30", "10.9.8.1").returncode == 0
    assert lab.in_pod("a", "ping", "-c1", "-W30", NODE).returncode == 0


def machine() -> dict[str, str]:
    """Return the routes, rules and settings of the current network namespace."""
    commands = ("ip -4 route show table all", "ip rule", "nft list ruleset")
    found = {
        c: subprocess.run(c.split(), check=True, capture_output=True, text=True).stdout for c in commands
    }
    ipv4 = Path("/proc/sys/net/ipv4")
    settings = [ipv4 / "ip_forward", *ipv4.glob("conf/all/*"), *ipv4.glob("conf/default/*")]
    return found | {str(path): path.read_text() for path in settings if os.access(path, os.R_OK)}


def test_the_network_of_the_machine_stays_as_it_is(tmp_path: Path):
    with isolated_host(tmp_path) as lab:
        before = lab.inside(machine)
        lab.up(PODS)
        during = lab.inside(machine)
        during["nft list ruleset"] = lab.without_its_guard(during["nft list ruleset"])
        assert during == before

        lab.ok("lab", "down")
        assert lab.inside(machine) == before


def test_kill_9_leaves_nothing_after_down(lab: LabCli):
    pid = lab.up(PODS)["pid"]
    os.kill(pid, 9)
    wait_until(lambda: not lab.state.busy)
    assert any("node" in name for name in lab.leftovers())
    removed = lab.json("lab", "down")["removed"]
    node = f"juneau.{lab.settings.name}.node"
    assert f"network namespace {node}" in removed
    assert lab.leftovers() == []
    assert namespaces.names(node) == []
