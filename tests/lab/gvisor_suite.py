"""Pods under real gVisor, in the topology of gateway_lab.py. Only `make test-gvisor` names this file."""

import json
import os
import signal
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from bench.peers.nameserver import node_nameserver
from e2e.cluster.client import made_by
from juneau.lab.network import namespaces
from tests.lab.gateway_lab import NARROW, PUBLIC, routes, world_with
from tests.lab.gvisor_pod import PORT
from tests.lab.labcli import NO_DNS_CACHE, TIMEOUT_S, pod
from tests.manifests.manifest_text import ours
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

JOB, PEER, PLAIN = "10.80.0.11", "10.80.0.12", "10.80.0.13"
"""The Pods `job` and `peer` run under gVisor."""
WORKER, ENDPOINT, ALLOWED = "10.80.0.3", "10.80.255.2", "n0.allowed.test"
OPEN_PROBE, CLOSED_PROBE = 20020, 20021
PROGRAM = "/usr/bin/python3", "-c", Path(__file__).with_name("gvisor_pod.py").read_text()
SERVICE = f"""
from juneau.services import VirtualService

class Echo(VirtualService):
    offset, tcp_ports, udp_ports = 3, (7, {PORT}), ({PORT},)

    async def handle_tcp(self, reader, writer):
        tells_name = writer.get_extra_info("sockname")[1] == 7
        while data := await reader.read(1 << 20):
            writer.write(writer.get_extra_info("pod").name.encode() if tells_name else data)
            await writer.drain()

    def handle_udp(self, request, responder):
        for _ in range(8):
            responder.write_response(bytes(100))
"""
BACKEND = f"""{{apiVersion: v1, kind: Service, metadata: {{name: backend}}, spec: {{
  selector: {{app: backend}},
  ports: [{{name: tcp, port: {PORT}}}, {{name: udp, port: {PORT}, protocol: UDP}}]}}}}
"""
POLICY = """{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: only-peer}, spec: {
  podSelector: {matchLabels: {app: job}},
  ingress: [{from: [{podSelector: {matchLabels: {app: peer}}}]}],
  egress: [{to: [{podSelector: {matchLabels: {app: peer}}}]}]}}
"""


def manifests():
    dns = "{dns: {allow: [], allowFromGateways: true}}"
    documents = [
        ours("Vpc", "box", f"{{endpointPool: {{cidrs: [10.80.255.0/28]}}, virtualServices: {dns}}}"),
        ours("Subnet", "box", "{vpc: box, cidr: 10.80.0.0/24}"),
        ours("NATGateway", "box", "{vpc: box, allowedDomains: ['*.allowed.test']}"),
        ours("VpcEndpoint", "backend", "{vpc: box, service: {namespace: default, name: backend}}"),
        BACKEND,
    ]
    for name, address in {"job": JOB, "peer": PEER, "plain": PLAIN, "backend": ""}.items():
        found = json.loads(pod(name, "box" if address else "default", address).removeprefix("---"))
        found["metadata"]["labels"] = {"app": name}
        if name == "job":
            ports = f"{OPEN_PROBE}={PORT},{CLOSED_PROBE}=9"
            found["metadata"]["annotations"]["juneau.loutres.me/probe-ports"] = ports
        documents.append(json.dumps(found) + "\n")
    return "---\n".join(documents) + routes("box", "0.0.0.0/0")


class Sandbox:
    """runsc in the network namespace of a Pod, as containerd starts it after the CNI plugin."""

    def __init__(self, folder, netns, resolv_conf):
        folder.mkdir()
        (folder / "resolv.conf").write_text(resolv_conf)
        mount = {"destination": "/etc/resolv.conf", "type": "bind", "source": str(folder / "resolv.conf")}
        network = {"type": "network", "path": str(netns)}
        config = {
            "ociVersion": "1.0.0",
            "root": {"path": "/", "readonly": True},
            "process": {"user": {"uid": 0, "gid": 0}, "cwd": "/", "args": [*PROGRAM, "serve"]},
            "mounts": [mount | {"options": ["rbind", "ro"]}],
            "linux": {"namespaces": [{"type": "pid"}, {"type": "mount"}, network]},
        }
        (folder / "config.json").write_text(json.dumps(config))
        self._folder, self._id = folder, folder.name
        self._runsc = made_by("e2e/gvisor") / "runsc", f"--root={folder}/state", "--ignore-cgroups"
        self.program = *self._runsc, "exec", self._id, *PROGRAM

    @contextmanager
    def serving(self):
        private = "unshare", "--mount"  # runsc leaves a mount in its --root
        with started(*private, *self._runsc, "run", f"--bundle={self._folder}", self._id) as process:
            try:
                wait_until(lambda: b'"running"' in subprocess.check_output([*self._runsc, "state", self._id]))
                yield self
            finally:
                subprocess.run([*self._runsc, "kill", self._id, "KILL"], check=True)
                process.wait(TIMEOUT_S)

    def __call__(self, *arguments):
        """Run a function of gvisor_pod.py, and return its output."""
        return subprocess.check_output([*self.program, *arguments], text=True, timeout=TIMEOUT_S).strip()


@contextmanager
def started(*command):
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "started\n"
            yield process
        finally:
            process.kill()


@contextmanager
def running(folder, *options):
    (folder / "echo.py").write_text(SERVICE)
    hosts = {f"n{number}.allowed.test": PUBLIC for number in range(100)} | {"other.test": PUBLIC}
    with (
        world_with(folder, manifests(), "--service", f"{folder}/echo.py:Echo", *options) as made,
        node_nameserver(made.lab.netns, folder, hosts),
        ExitStack() as stack,
    ):
        for place in ("plain", "backend", "servers"):
            stack.enter_context(started("ip", "netns", "exec", made.names[place], *PROGRAM, "serve"))
        resolv_conf = made.lab.ok_in_pod("job", "cat", "/etc/resolv.conf")
        boxes = (
            Sandbox(folder / name, namespaces.path(made.names[name]), resolv_conf) for name in ("job", "peer")
        )
        made.job, made.peer = (stack.enter_context(each.serving()) for each in boxes)
        wait_until(lambda: made.job("call", ALLOWED) == made.job("call", ENDPOINT) == "echo")
        yield made


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with running(tmp_path_factory.mktemp("gvisor")) as made:
        yield made


def counter(world, name):
    found = world.lab.json("drops")
    return (found["plane"] | found["passed"])[f"bpf.{name}"]


def cached_replies(world):
    """Look up new names, and one name repeatedly. Return how many replies came from BPF."""
    before = counter(world, "dns_cached")
    for names in ("n{}.allowed.test.", ALLOWED):
        assert world.job("lookups", names) == PUBLIC
    return counter(world, "dns_cached") - before


def call_from(world, place, host, port=PORT):
    command = "ip", "netns", "exec", world.names[place], *PROGRAM, "call", host, str(port)
    return subprocess.check_output(command, text=True, timeout=TIMEOUT_S).strip()


def test_gvisor_has_taken_the_address_from_the_kernel(world):
    assert JOB not in world.shell("job", "ip address")
    assert call_from(world, "plain", JOB) == "echo"


def test_dns_with_the_kernel_cache(world):
    assert cached_replies(world) > 0


def test_dns_without_the_kernel_cache(tmp_path):
    with running(tmp_path, NO_DNS_CACHE) as made:
        assert cached_replies(made) == 0


def test_a_service_knows_its_caller(world):
    assert (world.job("call", WORKER, "7"), world.peer("call", WORKER, "7")) == ("job", "peer")


@pytest.mark.parametrize("host", [PLAIN, PEER, WORKER, ENDPOINT, ALLOWED])
def test_100_mb_each_way(world, host):
    sent, received = world.job("bulk", host).split()
    assert sent == received


@pytest.mark.parametrize("host", [PLAIN, WORKER, ENDPOINT, ALLOWED])
def test_a_udp_gso_packet_arrives_as_its_datagrams(world, host):
    assert world.job("burst", host).split() == ["100"] * 8


def test_the_node_reaches_the_probe_ports(world):
    assert call_from(world, "node", JOB, OPEN_PROBE) == "echo"
    assert call_from(world, "node", JOB, CLOSED_PROBE) == "ConnectionRefusedError"


def test_network_policy(world):
    world.apply(POLICY)
    try:
        wait_until(lambda: world.job("call", PLAIN) == call_from(world, "plain", JOB) == "TimeoutError")
        assert counter(world, "policy_egress")
        assert counter(world, "policy_ingress")
        assert world.job("call", PEER) == world.peer("call", JOB) == "echo"
        assert call_from(world, "node", JOB, OPEN_PROBE) == "echo"
    finally:
        world.lab.ok("delete", "networkpolicy", "only-peer")
    wait_until(lambda: world.job("call", PLAIN) == "echo")


def test_egress_by_name(world):
    assert world.job("call", ALLOWED) == "echo"
    assert world.job("call", "other.test") == "gaierror"
    assert call_from(world, "router", NARROW) == "echo"
    assert world.job("call", NARROW) == "ConnectionRefusedError"


@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL])
def test_connections_outlast_a_restart_of_the_daemon(world, how):
    daemon = world.lab.status()["nodePid"]
    with started(*world.job.program, "hold", PEER, ENDPOINT, ALLOWED) as holding:
        os.kill(daemon, how)
        wait_until(lambda: world.lab.status()["nodePid"] != daemon)
        wait_until(lambda: world.job("call", WORKER, "7") == "job")
        assert holding.communicate("\n", TIMEOUT_S)[0] == "all answered\n"
    assert world.job("lookups", "n{}.allowed.test.") == PUBLIC
    assert world.job("burst", PLAIN).split() == ["100"] * 8
