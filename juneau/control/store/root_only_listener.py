"""Unix sockets for HTTP servers that only root may use."""

from __future__ import annotations

import os
from pathlib import Path

from aiohttp import web


async def listen(runner: web.AppRunner, path: Path) -> None:
    """Serve on a socket that only root can open."""
    await runner.setup()
    old = os.umask(0o177)
    try:
        await web.UnixSite(runner, str(path)).start()
    finally:
        os.umask(old)
