"""The Unix socket at which the launchers of one package attach.

Access to the socket is the credential. Only root can enter the directory of all sockets, so any other user
needs the package's subdirectory as a mount. That subdirectory is never made anew, because mounts would keep
the old one.
"""

from __future__ import annotations

import asyncio
import json
import logging
import socket
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from juneau.base.asyncio_helpers import BackgroundTasks
from juneau.linux import unix_sockets
from juneau.node.workers.attached_worker import AttachedWorker
from juneau.packetplane import PlaneError
from juneau.worker_protocol import attachment
from juneau.worker_protocol.attachment import FROM_LAUNCHER, PROTOCOL, TO_LAUNCHER

log = logging.getLogger(__name__)

_HELLO_S: Final = 5.0
_RETRY_S: Final = 1.0


class PackageSocket:
    """Passes a package's launchers to its workers until `close`."""

    def __init__(self, path: Path, workers: Sequence[AttachedWorker]) -> None:
        """Raises PlaneError."""
        self.workers = workers
        try:
            self._listener = listen(path)
        except OSError as error:
            raise PlaneError(f"listen for workers at {path}: {error.strerror}") from error
        self._accepting = BackgroundTasks("attach workers")
        self._accepting.start(accept_launchers(self._listener, workers))

    async def close(self) -> None:
        await self._accepting.cancel()
        self._listener.close()


def listen(path: Path) -> socket.socket:
    """Raises OSError."""
    for directory, mode in (path.parent.parent, 0o700), (path.parent, 0o755):
        directory.mkdir(mode, parents=True, exist_ok=True)
        directory.chmod(mode)
    return unix_sockets.listen(path, 0o666)


async def accept_launchers(listener: socket.socket, workers: Sequence[AttachedWorker]) -> None:
    """Pass each launcher to the worker of its shard, until cancelled. One is greeted at a time, so that a
    flood of connections stays in the kernel's queue.
    """
    first = workers[0]
    logged = ""
    while True:
        await unix_sockets.readable(listener.fileno())
        await first.wait_for_turn()
        try:
            link, _ = listener.accept()
        except OSError as error:  # for example, no descriptor is free
            log.warning("worker %s: accept an attachment: %s", first.name, error.strerror)
            await asyncio.sleep(_RETRY_S)
            continue

        with link:
            link.setblocking(False)
            try:
                await _greet(link, workers)
                logged = ""
            except (EOFError, TimeoutError):
                pass
            except Exception as error:  # noqa: BLE001 - third-party code can send anything
                if str(error) != logged:  # a launcher tries again each second
                    logged = str(error)
                    log.warning("worker %s: an attachment is refused: %.200r", first.name, logged)
                with suppress(OSError):
                    attachment.send(link, TO_LAUNCHER.to_json(("refused", None, f"{error!s:.200}")))


async def _greet(link: socket.socket, workers: Sequence[AttachedWorker]) -> None:
    body, _ = await asyncio.wait_for(attachment.receive(link, most_fds=0), _HELLO_S)
    raw = json.loads(body)
    protocol = raw.get("protocol") if isinstance(raw, dict) else None
    if protocol != PROTOCOL:  # first, because another protocol may have other fields
        raise ValueError(
            f"it speaks protocol {protocol!r:.20}, and this node {PROTOCOL} (use the node's juneau)"
        )

    match FROM_LAUNCHER.from_json(raw):
        case "hello", _, hello:
            worker = next((each for each in workers if each.shard == hello.shard), None)
            if worker is None:
                attachment.send(link, TO_LAUNCHER.to_json(("workers", len(workers))))
                raise ValueError(
                    f"the node expects {len(workers)} workers of the package, not {hello.shard.of}"
                )
            await worker.add_launcher(link, hello)
        case _:
            raise ValueError("it has not said hello")
