"""Names of the kernel objects of a packet plane's worker processes, such as their TAPs and cgroups."""

from __future__ import annotations

import socket
from hashlib import blake2b
from itertools import chain, count, filterfalse


def prefix(tap: str) -> str:
    """Return the prefix for the names of the workers' kernel objects: "jw" and 8 hex digits of a hash of
    `tap`, the name of the packet plane's TAP.
    """
    return "jw" + blake2b(tap.encode(), digest_size=4).hexdigest()


def unused(tap: str, *preferred: str) -> str:
    """Return a name for a new process's TAP and cgroup that no interface has: the first free one of
    `preferred`, or else a numbered one.

    `tap` names the packet plane's TAP. A process that is still draining keeps its name, so its successor
    needs another.
    """
    return next(filterfalse(_is_interface, chain(preferred, (f"{prefix(tap)}-{n}" for n in count()))))


def _is_interface(name: str) -> bool:
    try:
        return socket.if_nametoindex(name) > 0
    except OSError:
        return False
