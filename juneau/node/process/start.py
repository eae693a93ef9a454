"""The first steps of a daemon: it takes the node's lock, or leaves it to a handover, and opens the plane.

This module imports little, so that the BPF programs load while the rest of the daemon is imported.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from juneau.node.process.announcement import Announcement
from juneau.node.process.node_lock import RESPAWN_DELAY_S, NodeLock
from juneau.packetplane.bpf import loader
from juneau.packetplane.plane import PacketPlane
from juneau.packetplane.types import PlaneSettings

_RESTART_WAIT_S: Final = 30.0
"""The seconds for which a daemon that was restarted after a crash waits for the node's lock, before its
container exits. The built-in services that the crashed daemon has left drain meanwhile.
"""


def lock_node(
    tap_name: str,
    control: Path,
    *,
    take_over: bool,
    is_restart: bool,
    announcement: Announcement | None = None,
) -> NodeLock:
    """Return the node's lock, which lets one daemon write to the node. `control` is the control socket's
    path.

    With `take_over`, the returned lock may still be held by another daemon, which is asked for it later. With
    `is_restart`, after a crash, wait for the lock to be free instead. Raises PlaneError if the lock is needed
    now and cannot be taken.
    """
    control.parent.mkdir(parents=True, exist_ok=True)
    lock = NodeLock(tap_name, control, has_handovers=take_over, announcement=announcement)
    if is_restart:  # a daemon that has crashed must not replace one that works
        if take_over:
            time.sleep(RESPAWN_DELAY_S)
        lock.acquire(_RESTART_WAIT_S)
    elif take_over:
        lock.try_acquire()
    else:
        lock.acquire(0)
    return lock


@contextmanager
def opening(plane: PlaneSettings, lock: NodeLock) -> Iterator[Future[PacketPlane | None]]:
    """Open the packet plane in a thread, and yield the future of it. If this process does not hold `lock`,
    only verify the BPF programs: the future's result is then None.
    """

    def open_plane() -> PacketPlane | None:
        if lock.is_held:
            return PacketPlane.open_without_tap(plane)
        loader.verify(plane)
        return None

    with ThreadPoolExecutor(1) as pool:
        yield pool.submit(open_plane)
