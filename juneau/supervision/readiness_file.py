"""A file that tells exec probes whether a node daemon or a worker is ready, without a port of its own.

`flock -s -n -E 0 FILE false` succeeds while the program is ready. It tests a lock, because a lock, unlike a
file, disappears with its process. The modification time shows that the event loop runs.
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
        """Open or create the file. `path` is None if nothing probes this program. Raises OSError."""
        self._fd = None if path is None else os.open(path, os.O_RDONLY | os.O_CREAT, 0o600)

    def set(self, is_ready: bool) -> None:
        """Lock the file if the program is ready, and unlock it otherwise. This blocks while a probe has the
        lock.
        """
        if self._fd is not None:
            fcntl.flock(self._fd, fcntl.LOCK_EX if is_ready else fcntl.LOCK_UN)

    async def keep_touching(self) -> None:
        while True:
            if self._fd is not None:
                os.utime(self._fd)
            await asyncio.sleep(_TOUCH_S)
