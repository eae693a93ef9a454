"""A file for exec probes: during a handover, two daemons share the node's ports.

`flock -s -n -E 0 FILE false` succeeds while the daemon is ready. Unlike a file, a lock goes with its process.
The modification time shows that the event loop runs.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
from pathlib import Path
from typing import Final

_TOUCH_S: Final = 1.0


class ReadinessFile:
    def __init__(self, path: Path | None) -> None:
        """None: nothing probes this daemon. Raises OSError."""
        self._fd = None if path is None else os.open(path, os.O_RDONLY | os.O_CREAT, 0o600)

    def set(self, is_ready: bool) -> None:
        """It waits for a probe that has the lock just now."""
        if self._fd is not None:
            fcntl.flock(self._fd, fcntl.LOCK_EX if is_ready else fcntl.LOCK_UN)

    async def keep_touching(self) -> None:
        while True:
            if self._fd is not None:
                os.utime(self._fd)
            await asyncio.sleep(_TOUCH_S)
