"""The Unix socket at which `juneau tasks` asks a `juneau serve --local` of the same user.

The command listens, and its workers accept. A worker answers each connection with its rows, as JSON.
"""

from __future__ import annotations

import json
import os
import socket
import stat
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import gettempdir
from typing import Any, Final

from juneau.serve_local import LocalError

TIMEOUT_S: Final = 5.0


@contextmanager
def listening() -> Iterator[int | None]:
    """Yield the descriptor of a new listening socket. If none can be made, warn and yield None."""
    with ExitStack() as undo:
        fd = None
        try:
            _directory().mkdir(mode=0o700, exist_ok=True)
            if not _is_private(_directory()):
                raise PermissionError("other users have access to it")

            path = _directory() / f"{os.getpid()}.sock"
            path.unlink(missing_ok=True)  # of a killed command with the same pid
            listener = undo.enter_context(socket.socket(socket.AF_UNIX))
            listener.bind(str(path))
            undo.callback(path.unlink, missing_ok=True)
            listener.listen()
            fd = listener.fileno()
        except OSError as error:
            advice = "`juneau tasks` will not find this service; set TMPDIR for both commands"
            print(f"warning: listen in {_directory()}: {error} ({advice})", file=sys.stderr)
        yield fd


def ask_all() -> Iterator[Any]:
    """Yield the answer of each running command. Raise LocalError if one does not respond."""
    if not _is_private(_directory()):
        return

    for path in sorted(_directory().glob("*.sock")):
        # The file of a killed command stays, and refuses connections.
        with socket.socket(socket.AF_UNIX) as sock, suppress(ConnectionError, FileNotFoundError):
            sock.settimeout(TIMEOUT_S)
            try:
                sock.connect(str(path))
                with sock.makefile("rb") as answer:
                    yield json.load(answer)
            except (TimeoutError, BlockingIOError, ValueError):
                raise LocalError(
                    f"ask `juneau serve --local` with pid {path.stem}: it does not respond (if a call blocks"
                    " its event loop, its output names the line)"
                ) from None


def _directory() -> Path:
    return Path(gettempdir()) / f"juneau-local-{os.geteuid()}"


def _is_private(directory: Path) -> bool:
    """Any user can create a directory of that name first."""
    try:
        found = directory.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid() and not found.st_mode & 0o077
