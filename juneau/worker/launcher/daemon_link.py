"""A launcher's connection to the node daemon. It connects again after each crash or upgrade of the daemon."""

from __future__ import annotations

import asyncio
import errno
import json
import logging
import socket
import time
from collections.abc import Callable
from typing import Final

from juneau.linux import unix_sockets
from juneau.supervision.worker_program import WorkerPlan
from juneau.worker_protocol import attachment
from juneau.worker_protocol.attachment import (
    FROM_LAUNCHER,
    PROTOCOL,
    TO_LAUNCHER,
    FromLauncher,
    Hello,
    ToLauncher,
)

log = logging.getLogger(__name__)

_RETRY_S: Final = 0.05
_RETRY_REFUSED_S: Final = 1.0
_QUIET_S: Final = 1.0
"""For so long, a socket that cannot be reached is not logged, because the daemon may just be starting."""
_QUIET_IN_LAB_S: Final = 60.0
"""A lab starts its workers before its daemon, which may have to compile its BPF programs."""
_ADVICE: Final = {
    errno.ENOENT: " (check that the cluster has this ServicePackage, or in a lab, --sockets)",
    errno.EACCES: " (only root can enter that directory, so mount the package's subdirectory elsewhere)",
}


class DaemonLink:
    def __init__(
        self,
        plan: WorkerPlan,
        hello: Hello,
        handle: Callable[[ToLauncher, list[int]], None],
        on_lost: Callable[[], None],
    ) -> None:
        """`handle` gets each message, beginning with "welcome", and owns the descriptors that it brings."""
        self._worker = plan.name
        self._path = plan.socket
        self._quiet_s = _QUIET_S if plan.sandbox is None else _QUIET_IN_LAB_S
        self._hello = hello
        self._handle = handle
        self._on_lost = on_lost
        self._link: socket.socket | None = None
        self._logged = ""
        self.is_attached = False
        self.welcomes = 0
        """How often a daemon has welcomed this launcher."""

    def tell(self, message: FromLauncher, *fds: int) -> None:
        """Send a message, if a daemon is there. Hang up if that fails, and so attach anew."""
        if self._link is not None and (self.is_attached or message[0] == "hello"):
            attachment.send_or_hang_up(self._link, FROM_LAUNCHER.to_json(message), fds)

    async def run(self) -> None:
        while True:
            with await self._connect() as self._link:
                self.tell(("hello", PROTOCOL, self._hello))
                try:
                    await self._listen(self._link)
                except EOFError:
                    pass
                except (ValueError, TypeError) as error:
                    self._log(f"the node daemon has sent an invalid message: {error!r:.200}")

            if self.is_attached:
                self.is_attached = False
                log.info("worker %s: the node daemon has hung up: serving from its last view", self._worker)
                self._logged = "lost"
                self._on_lost()
            else:
                await asyncio.sleep(_RETRY_REFUSED_S)

    async def _connect(self) -> socket.socket:
        began = time.monotonic()
        while True:
            try:
                return unix_sockets.connect(self._path)
            except OSError as error:
                if time.monotonic() - began > self._quiet_s:
                    advice = _ADVICE.get(error.errno or 0, "")
                    self._log(f"waiting for a node daemon at {self._path}: {error.strerror}{advice}")
            await asyncio.sleep(_RETRY_S)

    async def _listen(self, link: socket.socket) -> None:
        while True:
            body, fds = await attachment.receive(link)
            message: ToLauncher | None = TO_LAUNCHER.from_json(json.loads(body))
            match message:
                case None:
                    unix_sockets.close_all(fds)
                    continue
                case "refused", _, reason if not self.is_attached:
                    self._log(f"the node daemon refuses it: {reason}")
                    return
                case "workers", _:  # a refusal follows, which needs no line in the log
                    self._handle(message, fds)
                    return
                case "welcome", _, _:
                    self.is_attached = True
                    self.welcomes += 1
                    if self._logged:
                        log.info("worker %s: attached to the node daemon", self._worker)
                    self._logged = ""
            self._handle(message, fds)

    def _log(self, problem: str) -> None:
        if problem != self._logged:
            log.warning("worker %s: %s", self._worker, problem)
            self._logged = problem
