"""docs/operate/encryption.md on a cluster under traffic: on, a rollout, off, and an uninstall."""

import subprocess
from contextlib import ExitStack, contextmanager

import pytest
import yaml

from bench.peers.encrypted_nodes import kernel_has_wireguard, wireguard_go
from juneau.node import CONTROL
from juneau.node.linux.wireguard import Tunnel
from juneau.packetplane import PlaneSettings
from tests.doc_blocks import block
from tests.e2e import node_state, traffic
from tests.e2e.doc_commands import follow
from tests.e2e.faults import plugin
from tests.waiting import wait_until, wait_until_gone

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1800)]

GUIDE = "docs/operate/encryption.md"
TUNNEL = Tunnel(PlaneSettings(), CONTROL)
SOCKETS_OF_WIREGUARD_GO = {
    "extraVolumes": [{"name": "wg", "hostPath": {"path": "/var/run/wireguard", "type": "DirectoryOrCreate"}}],
    "extraVolumeMounts": [{"name": "wg", "mountPath": "/run/wireguard"}],
}
CAPTURE = """
import select, socket, sys
link = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
link.setsockopt(socket.SOL_SOCKET, 33, 100 << 20)  # SO_RCVBUFFORCE
link.bind(("eth0", 3))
print("started", flush=True)
found = set()
while link in select.select([link, sys.stdin], [], [])[0]:
    packet = link.recv(65535)
    if b"red-server" in packet:
        found.add("tenant's bytes")
    port = int.from_bytes(packet[22:24])
    if packet[9] == socket.IPPROTO_UDP and port in (14789, 14790):
        found.add(f"port {port}")
print(*found, sep="\\n")
"""


@contextmanager
def with_wireguard(cluster):
    with ExitStack() as stack:
        if not kernel_has_wireguard():
            if cluster.nodes[0].run("wireguard-go", "--version", check=False).returncode:
                pytest.skip("the kernel has no WireGuard, and kind's nodes have no wireguard-go")
            for node in cluster.nodes:
                stack.enter_context(wireguard_go(node.enter, TUNNEL.name))
        yield


@contextmanager
def captured(cluster):
    """Yield a set, which afterwards says what has passed the second node's link."""
    found = set()
    command = [*cluster.nodes[1].enter, "python3", "-c", CAPTURE]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout.readline() == "started\n"
        yield found
        answer = cluster.kubectl(
            "exec", f"-n={traffic.NAMESPACE}", "red", "--", "curl", "-s", "10.80.0.12:8080"
        )
        assert answer == "red-server\n"
        found.update(process.communicate(timeout=180)[0].splitlines())


def set_mode(cluster, mode):
    follow(cluster, "apply", GUIDE, node={"encryption": mode, "drainSeconds": 5, **SOCKETS_OF_WIREGUARD_GO})


def published_keys(cluster):
    annotations = r"-o=jsonpath={.items[*].metadata.annotations.juneau\.loutres\.me/wireguard}"
    return cluster.kubectl("get", "nodes", annotations).split()[::2]


@pytest.fixture
def with_traffic(juneau):
    traffic.create(juneau)
    yield juneau
    traffic.delete(juneau)


def test_on_a_rollout_and_off_under_traffic(with_traffic, say):
    cluster = with_traffic
    with with_wireguard(cluster), traffic.undisturbed(cluster, say, new_pods=True):
        with captured(cluster) as control, pytest.raises(RuntimeError, match="set it to optional first"):
            set_mode(cluster, "required")
        assert control == {"port 14789", "tenant's bytes"}

        set_mode(cluster, yaml.safe_load(block(GUIDE, "values", "yaml"))["node"]["encryption"])
        wait_until(
            lambda: "a recent handshake with every other node" in plugin(cluster, "audit", status=None)
        )
        keys = published_keys(cluster)
        assert len(keys) == 2
        for node in cluster.nodes:
            node.run("mountpoint", str(TUNNEL.netns))
        say("optional has rolled out")

        set_mode(cluster, "required")
        with captured(cluster) as found:
            restart = '{"spec": {"template": {"metadata": {"annotations": {"restarted": "true"}}}}}'
            cluster.kubectl("patch", "-n=juneau-system", "daemonset/juneau-node", f"--patch={restart}")
            traffic.wait_for_daemons(cluster)
            traced = plugin(cluster, f"trace --from {traffic.NAMESPACE}/red --to 10.80.0.12:8080")
        assert found == {"port 14790"}
        assert "the overlay from" in traced
        assert "required on 2 nodes" in plugin(cluster, "audit", status=None)
        assert published_keys(cluster) == keys  # the containers that made them are gone
        say("required has rolled out")

        with pytest.raises(RuntimeError, match="requires encryption"):
            follow(cluster, "upgrade")
        set_mode(cluster, "optional")
        set_mode(cluster, "disabled")

    assert published_keys(cluster) == []
    for node in cluster.nodes:
        assert node.run("ls", "-A", str(TUNNEL.netns.parent)).stdout == ""
        assert "juneau-nodes1" not in node.run("ip", "link").stdout


def test_an_uninstall_removes_the_namespace_and_the_keys(juneau, untouched):
    leader = "get", "lease/juneau-controller", "-n=juneau-system", "-o=jsonpath={.spec.holderIdentity}"
    with with_wireguard(juneau):
        set_mode(juneau, "optional")
        assert len(published_keys(juneau)) == 2
        old_leader = juneau.kubectl(*leader)

        follow(juneau, "remove")
        try:
            wait_until_gone(lambda: node_state.read(juneau) ^ untouched)
            assert published_keys(juneau) == []
        finally:
            follow(juneau, "install")
            wait_until(lambda: juneau.kubectl(*leader) not in (old_leader, ""))
