"""Measure Pod to Pod with `node.encryption: required`: `python -m bench.encryption [--rounds 5]`.

The baseline has the same path without juneau: two machines route the packets through the kernel's VXLAN, over
the same implementation of WireGuard. Method and columns are those of `bench.endpoint`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Final

from bench.endpoint import Pair, Route, attached, compare
from bench.model import Settings, run
from bench.netns import ip, within
from bench.peers.encrypted_nodes import TUNNEL_MTU, EncryptedNodes, kernel_has_wireguard
from juneau.packetplane import vxlan

_POD_MTU: Final = TUNNEL_MTU - vxlan.HEADER_BYTES


@contextmanager
def pairs(_: Settings) -> Iterator[list[Pair]]:
    print("WireGuard:", "the kernel's" if kernel_has_wireguard() else "wireguard-go")
    with ExitStack() as cleanup:
        nodes = EncryptedNodes(cleanup)
        nodes.connect()
        pair = Pair(_through_juneau(nodes, cleanup), _through_kernel(nodes, cleanup))

        for route in pair:
            for end in (route.client, route.server):
                ip(end, f"link set eth0 mtu {_POD_MTU}")
            run(*within(route.client), "ping", "-c1", "-w30", route.address)  # waits for the handshake
        yield [pair]


def _through_juneau(nodes: EncryptedNodes, cleanup: ExitStack) -> Route:
    nodes.call(nodes.start_control_plane())
    nodes.add_vpc("blue")
    for node in ("one", "two"):
        cleanup.callback(nodes.uninstall, node)
        nodes.start_in_mode(node, "required")

    nodes.add_pod("client", "blue", "one", "10.80.0.11")
    nodes.add_pod("server", "blue", "two", "10.80.0.12")
    nodes.settle()
    return Route("encrypted", nodes.netns["client"], nodes.netns["server"], "10.80.0.12")


def _through_kernel(nodes: EncryptedNodes, cleanup: ExitStack) -> Route:
    keys = {number: _add_machine(nodes, number) for number in (1, 2)}
    ends = []
    for own, other in ((1, 2), (2, 1)):
        machine = f"k{own}"
        peer = f"peer {keys[other]} endpoint 192.0.2.1{other}:14790 allowed-ips 10.7.0.{other}"
        script = f"""
            wg set {nodes.tunnel(machine).name} {peer}
            ip link add vx up mtu {_POD_MTU} type vxlan id 1 remote 10.7.0.{other} dstport 4789 noudpcsum
            ip address add 10.8.0.{own}/24 dev vx
            ip route add 10.9.{other}.0/24 via 10.8.0.{other}
        """
        nodes.shell(machine, script)
        ends.append(cleanup.enter_context(attached(nodes.netns[machine], own)))
    return Route("kernel", ends[0], ends[1], "10.9.2.2")


def _add_machine(nodes: EncryptedNodes, number: int) -> str:
    """Add a machine with a WireGuard interface, and return its public key."""
    machine = f"k{number}"
    link = nodes.tunnel(machine).name
    nodes.add_machine(machine, f"192.0.2.1{number}")
    if kernel_has_wireguard():
        nodes.shell(machine, f"ip link add {link} type wireguard")
    else:
        nodes.provide_wireguard(machine)

    nodes.shell(
        machine, f"ip link set {link} up mtu {TUNNEL_MTU}; ip address add 10.7.0.{number}/24 dev {link}"
    )
    nodes.shell(machine, f"wg genkey | wg set {link} listen-port 14790 private-key /proc/self/fd/0")
    return nodes.shell(machine, f"wg show {link} public-key").strip()


def main(arguments: Sequence[str] | None = None) -> None:
    compare(pairs, __doc__, arguments)


if __name__ == "__main__":
    main()
