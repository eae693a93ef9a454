"""Tells when the node's routes and rules need to be checked again.

Other programs may remove them, so the daemon looks twice a second. To read them each time would be the
largest cost of an idle node. But the kernel announces each change of a link, address, route or ip rule, and
counts the transactions of nftables. While it reports nothing, the result of the last check still holds.

The daemon still reads everything every 10 s, and each time if it cannot watch. Simply looking less often
would leave a node without its firewall for longer.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable
from contextlib import ExitStack
from math import inf
from pathlib import Path
from typing import Final

from juneau.linux.netlink_dumps import NETFILTER
from juneau.node.networking.netns import run_inside

SETTLE_S: Final = 0.25
"""The kernel announces some changes before it makes them, so only a check this much later proves anything."""
MAX_AGE_S: Final = 10.0
"""The seconds after which a check is due in any case."""

# RTNLGRP_LINK, _IPV4_IFADDR, _IPV4_ROUTE, _IPV4_RULE and _IPV4_NETCONF (sysctls) of linux/rtnetlink.h
_GROUPS: Final = sum(1 << (group - 1) for group in (1, 5, 7, 8, 24))
_GET_GENERATION: Final = struct.pack("=IHH12x", 20, 0xA10, 1)  # length, NFT_MSG_GETGEN, NLM_F_REQUEST
_GENERATION: Final = struct.Struct("=4xH18x4s")  # message type, NFTA_GEN_ID
_NEW_GENERATION: Final = 0xA0F
_MAX_READS: Final = 256
"""The announcements to discard at once. A routing daemon may cause them faster than they are read."""


class DriftWatch:
    def __init__(self) -> None:
        self._namespaces: dict[Path | None, _Namespace] = {}
        self._changed_at = -inf
        self._intact_at = -inf

    def is_check_due(self, namespaces: Iterable[Path | None], now: float) -> bool:
        """Return whether something may be missing in these network namespaces. None is the current one."""
        for netns in namespaces:
            if self._has_changed(netns):
                self._changed_at = now
        return self._intact_at < max(self._changed_at + SETTLE_S, now - MAX_AGE_S)

    def record_intact(self, began_at: float) -> None:
        """Record that a check, which began at this time, has found nothing missing."""
        self._intact_at = began_at

    def close(self) -> None:
        while self._namespaces:
            self._namespaces.popitem()[1].close()

    def _has_changed(self, netns: Path | None) -> bool:
        try:
            if netns not in self._namespaces:
                self._namespaces[netns] = run_inside(netns, _Namespace)
            return self._namespaces[netns].has_changed()
        except OSError:  # for example, ENOBUFS after lost announcements
            return True


class _Namespace:
    """The netlink sockets of the current namespace. Methods do not block, and raise OSError."""

    def __init__(self) -> None:
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
        with ExitStack() as sockets:
            self._routing = sockets.enter_context(
                socket.socket(socket.AF_NETLINK, kind, socket.NETLINK_ROUTE)
            )
            self._routing.bind((0, _GROUPS))

            # A subscriber of nftables would slow the large transactions of kube-proxy, so this one asks.
            self._nftables = sockets.enter_context(socket.socket(socket.AF_NETLINK, kind, NETFILTER))
            self.close = sockets.pop_all().close
        self._generation = b""

    def has_changed(self) -> bool:
        """Return whether anything has changed since the last call. The first call returns True."""
        earlier_generation = self._generation
        self._nftables.send(_GET_GENERATION)
        message_type, self._generation = _GENERATION.unpack(self._nftables.recv(_GENERATION.size))
        is_same_ruleset = message_type == _NEW_GENERATION and self._generation == earlier_generation
        return self._discard_announcements() > 0 or not is_same_ruleset

    def _discard_announcements(self) -> int:
        for count in range(_MAX_READS):
            try:
                self._routing.recv(1)
            except BlockingIOError:
                return count
        return _MAX_READS
