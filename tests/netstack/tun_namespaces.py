"""Constants of TUN and TAP devices, and commands in network namespaces."""

from __future__ import annotations

import subprocess

TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
IFF_TUN, IFF_TAP, IFF_NO_PI, IFF_VNET_HDR, TUN_F_CSUM = 0x1, 0x2, 0x1000, 0x4000, 0x1


def within(netns: str) -> tuple[str, ...]:
    """Return the command prefix to run in `netns`. `ip netns exec` and `ip -n` fail in a chroot."""
    return ("nsenter", f"--net=/run/netns/{netns}")


def ip(*arguments: str, netns: str = "") -> None:
    inside = within(netns) if netns else ()
    subprocess.run([*inside, "ip", *arguments], check=True, timeout=60)
