"""Resolves the names of sinks as the node does, each name in a thread of its own.

uvloop resolves only two names at a time. Sinks whose name server does not reply would block all others.
"""

from __future__ import annotations

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor
from typing import Final

_running: Final[dict[tuple[asyncio.AbstractEventLoop, str], asyncio.Future[list[str] | OSError]]] = {}
"""The running lookups, by event loop and name. A thread cannot be cancelled, so later attempts wait for the
same one.
"""


async def addresses(host: str) -> list[str]:
    """Return the IPv4 and IPv6 addresses of a host name. Concurrent calls for the same name share one lookup.
    Raises OSError if it cannot be resolved.
    """
    loop = asyncio.get_running_loop()
    key = (loop, host)
    if key not in _running:
        thread = ThreadPoolExecutor(1, "syslog lookup")
        _running[key] = loop.run_in_executor(thread, _resolve, host)
        _running[key].add_done_callback(lambda _: _running.pop(key))
        thread.shutdown(wait=False)
    found = await asyncio.shield(_running[key])
    if isinstance(found, OSError):
        raise found
    return found


def _resolve(host: str) -> list[str] | OSError:
    """Return the host's addresses, or the error. It is not raised, because asyncio would log an error that is
    no longer awaited.
    """
    try:
        return [str(each[4][0]) for each in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]
    except OSError as error:
        return error
