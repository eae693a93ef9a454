"""Makes the TAPs of one worker's processes, and recognises those that an earlier daemon has made."""

from __future__ import annotations

import asyncio
import fcntl
import os
import socket
from collections.abc import Collection
from typing import Final

from juneau.base.asyncio_helpers import finish, in_thread
from juneau.node.workers import kernel_object_names
from juneau.packetplane import PlaneError, tc_filters
from juneau.packetplane.ifname_lookup import name_of
from juneau.packetplane.io.tap import Tap
from juneau.packetplane.plane import PacketPlane
from juneau.supervision.config import BUILT_IN_UID

MOST_TAPS: Final = 16
"""The most TAPs, and so the most processes, that one worker may have."""
_OWNER: Final = BUILT_IN_UID - 1
"""A TAP's owner may open further queues without any capability. No process has this user id."""
_TUN_DEVICE: Final = os.makedev(10, 200)
_TUNGETIFF: Final = 0x8004_54D2
_TUNGETDEVNETNS: Final = 0x54E3


class WorkerTaps:
    def __init__(self, plane: PacketPlane, naming: asyncio.Lock) -> None:
        """All workers of a node share the lock `naming`, so that no two choose the same device name."""
        self._plane = plane
        self._naming = naming
        self._given: dict[int, None] = {}
        """The ifindexes of the worker's TAPs, the oldest first."""

    async def open(self, in_use: Collection[int], *preferred: str) -> Tap:
        """Return a new TAP. `in_use` has the ifindexes of the attached processes' TAPs, and `preferred` the
        device names to try first. Raises PlaneError.
        """

        def make() -> Tap:
            name = kernel_object_names.unused(self._plane.settings.tap_name, *preferred)
            tap = self._plane.open_worker_tap(name)
            tap.set_owner(_OWNER)
            self._given[tap.ifindex] = None
            return tap

        async with self._naming:
            await self._make_room(in_use)
            opened: list[Tap] = []
            try:
                return await finish(asyncio.to_thread(make), then=opened.append)
            except asyncio.CancelledError:
                for tap in opened:
                    tap.close()
                raise

    async def _make_room(self, in_use: Collection[int]) -> None:
        """A worker can keep a TAP after it has hung up, or make it persistent. Remove one if needed."""
        self._given = dict.fromkeys(filter(name_of, self._given))
        if len(self._given) >= MOST_TAPS:
            abandoned = next((ifindex for ifindex in self._given if ifindex not in in_use), None)
            if abandoned is None:
                raise PlaneError(f"it has {len(self._given)} processes, which is the limit")
            await in_thread(lambda: tc_filters.remove_link(name_of(abandoned)))

    def recognise(self, queue: int) -> int:
        """Return the ifindex of the TAP that has this queue. Raises PlaneError unless it is a worker's."""
        try:
            name = _name_of_queue(queue)
            if name.startswith(kernel_object_names.prefix(self._plane.settings.tap_name)):
                ifindex = socket.if_nametoindex(name)
                self._given[ifindex] = None
                return ifindex
        except OSError:  # the device was deleted
            pass
        raise PlaneError("the descriptor is no queue of a worker's TAP")


def _name_of_queue(queue: int) -> str:
    """Return the name of a queue's TAP, or "" if it is no queue of this network namespace. Raises OSError."""
    if os.fstat(queue).st_rdev != _TUN_DEVICE:
        return ""
    netns = fcntl.ioctl(queue, _TUNGETDEVNETNS)
    try:
        if not os.path.samestat(os.fstat(netns), os.stat("/proc/thread-self/ns/net")):
            return ""
    finally:
        os.close(netns)
    return fcntl.ioctl(queue, _TUNGETIFF, bytes(40))[:16].partition(b"\0")[0].decode()
