"""The host network of a lab's node: its address, and the bridge of the cluster network.

It is a network namespace of its own, so that the routes, settings and rules of this machine stay as they are.
Pods of Subnet `default` are behind its bridge, as with an ordinary CNI plugin. Pods with `hostNetwork` run
inside. The node daemon connects it to the packet plane (`juneau.node.networking.host_link`).

Everything here blocks: call it in a thread, never on the event loop.
"""

from __future__ import annotations

import socket
from functools import partial
from ipaddress import IPv4Network
from pathlib import Path
from typing import Final

from juneau.lab.network import namespaces
from juneau.lab.pods.launch_plan import node_netns
from juneau.lab.settings import NODE_ADDRESS
from juneau.model import addressing
from juneau.model.cluster import DEFAULT_SUBNET
from juneau.node.networking import veth
from juneau.node.networking.netns import run_inside

ADDRESS: Final = NODE_ADDRESS
BRIDGE: Final = "cni0"
MTU: Final = 1500
_LOOPBACK_INDEX: Final = 1


def make(lab: str, cidr: IPv4Network) -> None:
    """Create the node's network namespace, with a bridge for `cidr`, the CIDR of Subnet `default`.

    Raise OSError or NetlinkError if that fails.
    """
    name = node_netns(lab)
    namespaces.create(name)
    run_inside(namespaces.path(name), partial(_configure, cidr))


def listen(lab: str, port: int) -> socket.socket:
    """Return a TCP socket that listens at the node's address. It can be used from any namespace."""
    path = namespaces.path(node_netns(lab))
    return run_inside(path, lambda: socket.create_server((str(ADDRESS), port)))


def _configure(cidr: IPv4Network) -> None:
    from pyroute2 import IPRoute

    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    veth.disable_ipv6("all")
    veth.disable_ipv6("default")
    mac = str(addressing.gateway_mac(DEFAULT_SUBNET))  # otherwise it would change with the first Pods
    with IPRoute() as ipr:
        ipr.link("set", index=_LOOPBACK_INDEX, state="up")
        ipr.addr("add", index=_LOOPBACK_INDEX, address=str(ADDRESS), prefixlen=32)
        ipr.link("add", ifname=BRIDGE, kind="bridge", address=mac, mtu=MTU)
        bridge = ipr.link_lookup(ifname=BRIDGE)[0]
        ipr.addr("add", index=bridge, address=str(cidr[addressing.GATEWAY]), prefixlen=cidr.prefixlen)
        ipr.link("set", index=bridge, state="up")
