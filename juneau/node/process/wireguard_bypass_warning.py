"""Warns if the cluster's CNI plugin encrypts Pod traffic with WireGuard: our VXLAN overlay bypasses that.

The overlay's packets are traffic between node addresses, which these plugins do not encrypt by default.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Final

from juneau.control.api.resources import Key
from juneau.node import VXLAN_NOT_ENCRYPTED
from juneau.node.object_warnings import NodeEvents

_PLUGINS: Final = {"cilium_wg0": "Cilium", "wireguard.cali": "Calico", "flannel-wg": "flannel"}
"""The CNI plugins that can encrypt, by the name of their WireGuard interface."""
_POLL_S: Final = 30.0


def check(events: NodeEvents, node: str) -> None:
    """Warn if the current network namespace has the WireGuard interface of a known plugin."""
    for interface, plugin in _PLUGINS.items():
        try:
            socket.if_nametoindex(interface)
        except OSError:
            continue
        message = (
            f"{plugin} encrypts the traffic of ordinary Pods with WireGuard ({interface}), but that of Pods"
            " in Subnets crosses the network unencrypted, unless traffic between the nodes' addresses is"
            " encrypted too (set node.encryption: see docs/operate/encryption.md)"
        )
        events.warn(Key("Node", node), VXLAN_NOT_ENCRYPTED, message)


async def run(events: NodeEvents, node: str) -> None:
    """Check until cancelled: the plugin may start later than the daemon, and Events expire."""
    while True:
        await asyncio.sleep(_POLL_S)
        check(events, node)
