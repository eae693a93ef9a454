"""Notes the processes that the code of a service starts, with asyncio or without, and ends them."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from functools import wraps
from pathlib import Path
from subprocess import Popen
from typing import Any

from juneau.base.attribute_patch import bound
from juneau.base.import_patches import Patch
from juneau.linux import process_stat
from juneau.sockets.scope import current


def patch_subprocess(_: object) -> Iterator[Patch]:
    def noting(real: Any) -> Any:
        @wraps(real)
        def init(child: Popen[bytes], /, *args: Any, **options: Any) -> None:
            bound(real, child)(*args, **options)
            children = getattr(current.get(), "children", None)
            if children is not None:
                children.add(child)

        return init

    yield Popen, "__init__", noting


def kill(child: Popen[bytes]) -> None:
    """Kill a child, and on Linux also its descendants, such as the command of a shell."""
    if child.poll() is not None:  # another process may have its pid by now
        return
    descendants = _descendants(child.pid)
    child.kill()
    for pid in descendants:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signal.SIGKILL)


def _descendants(ancestor: int) -> list[int]:
    children: dict[int, list[int]] = {}
    for process in Path("/proc").glob("[0-9]*"):
        pid = int(process.name)
        stat = process_stat.read(pid)
        if stat is not None:
            children.setdefault(stat.parent, []).append(pid)

    descendants = children.pop(ancestor, [])
    for pid in descendants:
        descendants.extend(children.pop(pid, ()))
    return descendants
