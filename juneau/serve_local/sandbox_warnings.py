"""Warns when the service does what a node's sandbox would forbid, because `serve --local` has no sandbox.

On a node, a third-party service runs in a sandboxed process, its worker. This module sees only what Python
reports to audit hooks, and so misses what libraries do in C.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import sys
import threading
import time
import traceback
from collections.abc import Iterable
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

from juneau.model import addressing
from juneau.serve_local.relay import KernelSocket
from juneau.services.framework import STATE_VARIABLE
from juneau.supervision.heartbeat import BEAT_S, BLOCKED_S
from juneau.supervision.visible_files import ETC, WRITABLE, shown

log = logging.getLogger(__name__)

_WRITES: Final = os.O_WRONLY | os.O_RDWR | os.O_CREAT
_CHANGES: Final = ("os.mkdir", "os.remove", "os.rmdir", "os.rename", "sqlite3.connect")
_IN_HOME: Final = (".cache", ".config", ".local")
"""The directories in the home directory where libraries keep files. Using them gives no warning, because a
worker can write to its home.
"""
_MOST: Final = 20
"""The most distinct sandbox warnings that one process logs. Further ones are dropped."""
_MAY_BLOCK: Final = ("bdb.py", "<frozen importlib._bootstrap>")
"""The files whose code may block the event loop without a warning: the debugger, and the one-time imports."""


class SandboxWarnings:
    def __init__(self, sources: Iterable[Path], readable: Iterable[Path], state: Path) -> None:
        self._shown = shown((*sources, *readable))
        self._readable = [*self._shown, *(Path("/etc", name).resolve() for name in (*ETC, "resolv.conf"))]
        in_home = (Path(os.path.expanduser("~"), name) for name in _IN_HOME)
        temporary = (*WRITABLE, Path(os.environ.get("TMPDIR", "/tmp")), *in_home)
        self._temporary = [each.resolve() for each in temporary]
        self._writable = [state.resolve(), Path("/dev")]
        self._said: set[str] = set()
        self._beat: float | None = None

    def install(self) -> None:
        sys.addaudithook(self._on_event)
        listen = socket.socket.listen

        def listen_and_warn(sock: socket.socket, /, *backlog: int) -> None:
            """Listen, and warn if this is a network socket of the kernel that the service has opened.

            Audit hooks report only `bind`, with which libraries also probe for IPv6 or a free port.
            """
            listen(sock, *backlog)
            if sock.family != socket.AF_UNIX and not isinstance(sock, KernelSocket):
                self._warn(
                    "listen in a thread of its own, or when it is imported", "open the server in `serve`"
                )

        socket.socket.listen = listen_and_warn  # type: ignore[method-assign, assignment]

    def _warn(self, what: str, advice: str) -> None:
        if what not in self._said and len(self._said) < _MOST:
            self._said.add(what)
            log.warning("on a node, a service cannot %s (%s)", what, advice)

    def _on_event(self, event: str, args: Any) -> None:
        if event == "open":
            self._on_file(args[0], writes=bool(args[2] & _WRITES))
        elif event == "sqlite3.connect":
            name = os.fsdecode(args[0]).removeprefix("file:")
            if name and ":memory:" not in name and "mode=memory" not in name:
                self._on_file(name.partition("?")[0], writes="mode=ro" not in name)
        elif event in _CHANGES:
            if args[-1] in (None, -1) and not (event == "os.mkdir" and os.path.isdir(args[0])):  # no dir_fd
                self._on_file(args[0], writes=True)
        elif event.startswith("socket.") and args and isinstance(args[0], socket.socket):
            self._on_socket(event, *args)

    def _on_file(self, name: Any, *, writes: bool) -> None:
        if isinstance(name, int):
            return
        text = os.fsdecode(name)
        if "__pycache__" in text:
            return
        path = Path(os.path.realpath(text))

        def is_in(directories: Iterable[Path]) -> bool:
            return any(map(path.is_relative_to, directories))

        if is_in(self._writable) or (is_in(self._temporary) and not is_in(self._shown)):
            return
        if writes:
            self._warn(f"write {path}", f"write to `self.state_dir`, or ${STATE_VARIABLE}")
        elif path.is_file() and not (is_in(self._readable) or text.startswith("/proc/")):
            self._warn(f"read {path}", "put it into the package, or pass --allow-read")

    def _on_socket(self, event: str, sock: socket.socket, address: Any = None, *_: Any) -> None:
        if event == "socket.__new__" or address is None:  # a worker may use a socket pair
            return
        if isinstance(sock, KernelSocket):
            return
        if sock.family == socket.AF_UNIX:
            self._warn(f"use the Unix socket {address!r}", "use TCP")
        elif event != "socket.bind" and isinstance(address, tuple) and _is_on_node(address[0]):
            self._warn(f"reach {address[0]} port {address[1]}", "run that server on another machine")

    async def watch_loop(self) -> None:
        """Run until cancelled, and warn, with the file and line, when code blocks the event loop for long."""
        threading.Thread(target=self._watch, args=(threading.get_ident(),), daemon=True).start()
        try:
            while True:
                self._beat = time.monotonic()
                await asyncio.sleep(BEAT_S)
        finally:
            self._beat = None  # or a slow shutdown would look like a blocked event loop

    def _watch(self, thread: int) -> None:
        while True:
            time.sleep(BEAT_S)
            beat = self._beat  # the event loop's thread may reset it
            if beat is not None and time.monotonic() - beat > 2 * BLOCKED_S:
                self._beat = None
                stack = traceback.extract_stack(sys._current_frames().get(thread))
                is_waiting = Path(stack[-1].filename).name == "selectors.py" and stack[-2].name == "_run_once"
                is_excused = any(Path(each.filename).name in _MAY_BLOCK for each in stack)
                if not is_waiting and not is_excused:
                    where = f"{stack[-1].filename}, line {stack[-1].lineno}"
                    self._warn(f"block the event loop, as in {where}", "its worker is restarted after 10 s")


def _is_on_node(host: Any) -> bool:
    with suppress(ValueError):
        ip = ip_address(host)
        return ip.is_loopback or ip.is_unspecified or any(ip in each for each in addressing.METADATA)
    return bool(host == "localhost")
