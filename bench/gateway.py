"""Measure a NATGateway with iperf3: `python -m bench.gateway [--rounds 5] [--seconds 2]`.

The baseline is the kernel's own masquerading, in a namespace without juneau. Method and columns are those of
`bench.endpoint`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from bench.endpoint import Pair, Route, attached, compare
from bench.model import ROOT, Settings, run
from bench.netns import namespace, within
from bench.peers.juneau import lab
from juneau.lab.pods.launch_plan import node_netns
from juneau.lab.state import find_pod

_MASQUERADE = (
    "table ip nat { chain out { type nat hook postrouting priority srcnat; oif bench2 masquerade; }; }"
)


@contextmanager
def pairs(settings: Settings) -> Iterator[list[Pair]]:
    with lab(settings, ROOT / "bench" / "gateway.yaml", []) as up, ExitStack() as stack:
        router = stack.enter_context(namespace("router"))
        client, server = (stack.enter_context(attached(router, number)) for number in (1, 2))
        run(*within(router), "sysctl", "-qw", "net.ipv4.ip_forward=1")
        run(*within(router), "nft", _MASQUERADE)
        outside = stack.enter_context(attached(node_netns(up.name), 2))
        gateway = Route("NATGateway", find_pod(up, "client").netns, outside, "10.9.2.2")
        yield [Pair(gateway, Route("kernel", client, server, "10.9.2.2"))]


def main(arguments: Sequence[str] | None = None) -> None:
    compare(pairs, __doc__, arguments)


if __name__ == "__main__":
    main()
