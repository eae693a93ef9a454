"""Tests whether packets pass the VXLAN overlay between two nodes, for `kubectl juneau trace`.

`python3 -m juneau.node.vxlan_check OTHER_NODES_ADDRESS TOKEN` runs on both. It prints a number after
each step, and waits for an empty line before the next one. So neither sends before the other listens.

The packets take the way of Pods' packets: through WireGuard if BPF encrypts to the other node.

They are not IP, so they reach no Pod: the other node drops them, and counts them as `bpf.not_ip`.
"""

from __future__ import annotations

import signal
import socket
import struct
import sys
from array import array
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final

from juneau.node import CONTROL, VXLAN_INTERFACE
from juneau.node.networking import wireguard
from juneau.node.networking.netns import run_inside
from juneau.packetplane import PlaneSettings
from juneau.packetplane.maps import encrypted_peers
from juneau.packetplane.vxlan import port_and_mtu

_VXLAN: Final = bytes.fromhex("08000000 00000000")
_ETHER_TYPE: Final = 0x88B5
"""The EtherType of the test frames, which IEEE 802 reserves for local experiments."""
_ETHERNET: Final = bytes.fromhex("024a00000000 024a00000000") + _ETHER_TYPE.to_bytes(2)
_ETH_P_ALL: Final = 3
"""The listener's protocol. Only a packet socket for all protocols gets frames before the BPF program does."""
_SO_ATTACH_FILTER: Final = 26
_IP_MTU_DISCOVER: Final = 10
_SMALL: Final = 64
_COPIES: Final = 3
_WAIT_S: Final = 1.0
_LIFE_S: Final = 60


def steps(other: str, token: bytes, pin_path: str, control: Path) -> Iterator[object]:
    """Run the test against the node with the address `other`, and yield the result of each step.

    The results are the overlay's UDP port, our source address as an integer, the largest payload sent in
    bytes, and the largest received or 0. `token` marks the packets of this test. `pin_path` and `control` are
    those of the node's daemon.
    """
    port, mtu = port_and_mtu(VXLAN_INTERFACE)
    assert port is not None
    if encrypted_peers.is_encrypted(pin_path, IPv4Address(other)):
        tunnel = wireguard.Tunnel(PlaneSettings(tunnel_port=port), control)
        netns = tunnel.netns
        interface = wireguard.INNER_INTERFACE
        vxlan_port = wireguard.INNER_PORT
        port = tunnel.port
    else:
        netns = None
        interface = VXLAN_INTERFACE
        vxlan_port = port

    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as listener:
        _ignore_traffic(listener)
        listener.bind((interface, _ETH_P_ALL))
        yield port
        yield run_inside(netns, partial(_source_for, other))
        with run_inside(netns, partial(socket.socket, socket.AF_INET, socket.SOCK_DGRAM)) as sender:
            sender.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, 0)  # allow fragments, as the overlay does
            for size in (_SMALL, mtu) * _COPIES:
                with suppress(OSError):  # this node's firewall or routes; the other node reports the loss
                    sender.sendto(_VXLAN + _ETHERNET + token.ljust(size), (other, vxlan_port))
        yield mtu
        listener.settimeout(_WAIT_S)
        largest = 0
        with suppress(TimeoutError):
            while largest <= _SMALL:
                data = listener.recv(1 << 16)
                if data.startswith(token):
                    largest = len(data)
        yield largest


def _source_for(other: str) -> int:
    """Return the source address for packets to `other` as a number, or 0 if there is no route."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock, suppress(OSError):
        sock.connect((other, 9))  # sends nothing
        return int.from_bytes(socket.inet_aton(sock.getsockname()[0]))
    return 0


def _ignore_traffic(listener: socket.socket) -> None:
    """Accept only our frames, because those of Pods would fill the socket's buffer."""
    program = (
        (0x28, 0, 0, -0x1000),  # load the EtherType (SKF_AD_PROTOCOL)
        (0x15, 0, 1, _ETHER_TYPE),  # if it is ours,
        (0x06, 0, 0, -1),  # accept the whole frame,
        (0x06, 0, 0, 0),  # otherwise nothing
    )
    code = array("B", b"".join(struct.pack("HBBi", *instruction) for instruction in program))
    address, _ = code.buffer_info()
    listener.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", len(program), address))


def main() -> None:
    signal.alarm(_LIFE_S)  # also if the connection to kubectl breaks
    for result in steps(sys.argv[1], sys.argv[2].encode(), PlaneSettings().pin_path, CONTROL):
        print(result, flush=True)
        sys.stdin.readline()


if __name__ == "__main__":
    main()
