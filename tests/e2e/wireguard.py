"""WireGuard for the nodes of a test cluster, also if this machine's kernel lacks it."""

from contextlib import ExitStack, contextmanager

import pytest

from bench.peers.encrypted_nodes import kernel_has_wireguard, wireguard_go
from juneau.node import CONTROL
from juneau.node.networking.wireguard import Tunnel
from juneau.packetplane import PlaneSettings

TUNNEL = Tunnel(PlaneSettings(), CONTROL)
SOCKETS_OF_WIREGUARD_GO = {
    "extraVolumes": [{"name": "wg", "hostPath": {"path": "/var/run/wireguard", "type": "DirectoryOrCreate"}}],
    "extraVolumeMounts": [{"name": "wg", "mountPath": "/run/wireguard"}],
}


@contextmanager
def with_wireguard(cluster):
    """Yield a function that provides WireGuard again on the nodes whose daemon has removed it."""
    if kernel_has_wireguard():
        yield lambda: None
        return
    if cluster.nodes[0].run("wireguard-go", "--version", check=False).returncode:
        pytest.skip("the kernel has no WireGuard, and kind's nodes have no wireguard-go")

    def provide():
        for node, stack in stacks.items():
            has_it = f"ip link show {TUNNEL.name} || test -e {TUNNEL.netns}"
            if node.run("sh", "-c", has_it, check=False).returncode:
                stack.close()
                stack.enter_context(wireguard_go(node.enter, TUNNEL.name))

    with ExitStack() as cleanup:
        stacks = {node: cleanup.enter_context(ExitStack()) for node in cluster.nodes}
        provide()
        yield provide
