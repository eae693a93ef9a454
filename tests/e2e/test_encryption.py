"""docs/operate/encryption.md on a cluster under traffic: a failure, on, a rollout, off, and an uninstall."""

import subprocess
import time
from contextlib import ExitStack, contextmanager

import pytest
import yaml

from tests.docs.doc_blocks import ROOT, block
from tests.e2e import node_state, traffic
from tests.e2e.doc_commands import follow, helm_command
from tests.e2e.earlier_release import list_objects
from tests.e2e.faults import plugin
from tests.e2e.wireguard import SOCKETS_OF_WIREGUARD_GO, TUNNEL, with_wireguard
from tests.timing.waiting import wait_until, wait_until_gone

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1800)]

GUIDE = "docs/operate/encryption.md"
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
TAKE_PORT = """
import socket, sys
port = socket.socket(type=socket.SOCK_DGRAM)
port.bind(("", 14790))
print("started", flush=True)
sys.stdin.read()
"""


@contextmanager
def port_taken(node):
    command = [*node.enter, "python3", "-c", TAKE_PORT]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout.readline() == "started\n"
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


def daemons(cluster):
    """Return the condition Ready of each daemon's Pod, with the time of its last change."""
    return {
        pod["metadata"]["name"]: [each for each in pod["status"]["conditions"] if each["type"] == "Ready"]
        for pod in list_objects(cluster, "pods", "-n=juneau-system", "-l=app=juneau-node")
    }


def test_a_taken_port_stops_the_rollout_at_the_first_node_and_a_rollback_leaves_nothing(
    with_traffic, say, tmp_path
):
    cluster = with_traffic
    traffic.wait_for_daemons(cluster)
    old_daemons, old_state = daemons(cluster), node_state.read(cluster)

    values = tmp_path / "values.yaml"
    values.write_text(yaml.safe_dump({"node": {"encryption": "optional", **SOCKETS_OF_WIREGUARD_GO}}))
    helm = *helm_command(cluster), "-n=juneau-system"
    upgrade = *helm, "upgrade", "juneau", ROOT / "deploy/chart", "--reuse-values", f"--values={values}"

    with ExitStack() as stack:
        provide_wireguard = stack.enter_context(with_wireguard(cluster))
        for node in cluster.nodes:
            stack.enter_context(port_taken(node))
        stack.enter_context(traffic.no_query_lost(cluster, say))

        # The kubelet starts the new daemon about five times in these three minutes.
        with subprocess.Popen([*upgrade, "--wait", "--timeout=3m"]) as upgrading:
            while upgrading.poll() is None:
                provide_wireguard()
                time.sleep(0.5)
        assert upgrading.returncode == 1

        found = daemons(cluster)
        [new] = found.keys() - old_daemons.keys()
        assert found.items() >= old_daemons.items()  # so they have been ready all the time
        say(cluster.kubectl("get", "pods", "-n=juneau-system", "-l=app=juneau-node", "-o=wide"))
        wait_until(
            lambda: (
                "is UDP port 14790 in use?" in cluster.kubectl("logs", "-n=juneau-system", new, check=False)
            )
        )

        follow(cluster, "rollback")
        traffic.wait_for_daemons(cluster)

    assert daemons(cluster) == old_daemons
    assert published_keys(cluster) == []
    for node in cluster.nodes:  # the kubelet has made this directory, and it must be empty
        node.run("sh", "-c", f"test ! -e {TUNNEL.netns.parent} || rmdir {TUNNEL.netns.parent}")
    wait_until_gone(lambda: node_state.read(cluster) ^ old_state)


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


# The first row leaves a new installation, so the rollback of the second leads to values without encryption.
@pytest.mark.parametrize("rolls_back", [False, True], ids=["optional", "unset by a rollback"])
def test_an_uninstall_removes_the_namespace_and_the_keys(juneau, untouched, rolls_back):
    leader = "get", "lease/juneau-controller", "-n=juneau-system", "-o=jsonpath={.spec.holderIdentity}"
    with with_wireguard(juneau):
        set_mode(juneau, "optional")
        assert len(published_keys(juneau)) == 2
        if rolls_back:
            follow(juneau, "rollback")
            assert "overlay" not in juneau.kubectl(
                "get", "daemonset/juneau-node", "-n=juneau-system", "-o=yaml"
            )
        for node in juneau.nodes:
            node.run("mountpoint", str(TUNNEL.netns))
        old_leader = juneau.kubectl(*leader)

        follow(juneau, "remove")
        try:
            wait_until_gone(lambda: node_state.read(juneau) ^ untouched)
            assert published_keys(juneau) == []
            for node in juneau.nodes:
                wait_until_gone(lambda node=node: node.run("ss", "-Hlun", "sport = 14790").stdout)
        finally:
            follow(juneau, "install")
            wait_until(lambda: juneau.kubectl(*leader) not in (old_leader, ""))
