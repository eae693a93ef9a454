"""Measure an egress address on another node with iperf3: `python -m bench.egress_address [--rounds 5]`.

The baseline has the same path without juneau: a machine routes the client's packets through the kernel's
VXLAN to a second machine, which SNATs them. Method and columns are those of `bench.endpoint`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from bench.endpoint import Pair, Route, attached, compare
from bench.model import Settings
from bench.peers.nodes import SERVER, Nodes, three_nodes

ADDRESS: Final = "192.0.2.50"
_SENDER: Final = "192.0.2.11"
_HOLDER: Final = "192.0.2.12"
_SNAT: Final = (
    "table ip nat { chain out { type nat hook postrouting priority srcnat;"
    f" ip saddr 10.9.1.0/24 snat to {_HOLDER}; }}; }}"
)


@contextmanager
def with_client() -> Iterator[Nodes]:
    """The Pod `client` is on node one, and its egress address on node two."""
    with three_nodes() as nodes:
        nodes.add_vpc("blue", ADDRESS)
        nodes.add_pod("client", "blue", "one", "10.80.0.9")
        nodes.move_address(ADDRESS, "two")
        nodes.settle()
        yield nodes


@contextmanager
def pairs(_: Settings) -> Iterator[list[Pair]]:
    with with_client() as nodes:
        _add_kernel_machine(nodes, "sender", _SENDER, _HOLDER, "10.8.0.1/24")
        _add_kernel_machine(nodes, "holder", _HOLDER, _SENDER, "10.8.0.2/24")
        nodes.shell("sender", f"ip route add {SERVER} via 10.8.0.2")
        nodes.shell("holder", f"ip route add 10.9.1.0/24 via 10.8.0.1; nft '{_SNAT}'")

        servers = nodes.netns["servers"]
        with attached(nodes.netns["sender"], 1) as client:
            ours = Route("egress address", nodes.netns["client"], servers, SERVER)
            yield [Pair(ours, Route("kernel", client, servers, SERVER))]


def _add_kernel_machine(nodes: Nodes, name: str, address: str, remote: str, tunnel_address: str) -> None:
    nodes.add_machine(name, address)
    nodes.shell(name, f"ip link add vx up type vxlan id 1 remote {remote} dstport 4789 dev eth0 noudpcsum")
    nodes.shell(name, f"ip address add {tunnel_address} dev vx")


def main(arguments: Sequence[str] | None = None) -> None:
    compare(pairs, __doc__, arguments)


if __name__ == "__main__":
    main()
