"""The main process's side of the launcher, the process that holds the sandbox and starts the command."""

from __future__ import annotations

import json
import os
import signal
import socket
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from juneau.run import RunError, say
from juneau.run.git.check import Report
from juneau.run.sandbox.channel import in_memory, pair, receive, send
from juneau.run.sandbox.command import Command
from juneau.run.sandbox.confinement import Confinement
from juneau.run.sandbox.sandbox import Sandbox

_MOST_LINES: Final = 30


class Launcher:
    """The main process's handle for the launcher. Call `prepare`, `link`, `open_terminal` (for each terminal)
    and `start` in this order, and `close` at the end.
    """

    def __init__(self, confinement: Confinement, arguments: Sequence[str], *, offload: bool) -> None:
        """Fork the launcher, which will run the command line `arguments` under `confinement`. `offload`
        enables checksum and segmentation offloads on the command's link.

        Because of the fork, call this before any thread starts, and before anything secret is loaded.
        """
        self.channel, channel = pair()
        self._sockets, sockets = pair()
        self._report = in_memory(b"")
        self._has_started = False
        self.is_git_checked = True
        """After `close`, it is False if Git might still run something that the command has left."""
        command = Command(confinement, arguments)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if the caller ignores it, waitpid fails
        try:
            self._pid = os.fork()
        except OSError as error:
            raise RunError(f"start a process: {error.strerror} (see ulimit)") from None
        if not self._pid:
            self.channel.close()
            self._sockets.close()
            Sandbox(confinement, command, channel, sockets, self._report).run(offload=offload)
        channel.close()
        sockets.close()

    def prepare(self, protected: Sequence[Path], files: Mapping[str, bytes], env: Mapping[str, str]) -> None:
        """Tell the launcher to make the sandbox, without waiting for it.

        The paths in `protected` become read-only there. `files` has the contents of additional files by path,
        and `env` has additional environment variables.
        """
        try:
            fds = [*map(in_memory, files.values())]
        except OSError as error:
            raise RunError(f"write the sandbox's files: {error.strerror} (see ulimit)") from None
        send(self.channel, [[*map(str, protected)], list(files), env], fds)
        for fd in fds:
            os.close(fd)

    def link(self) -> tuple[socket.socket, bytes]:
        """Wait for the sandbox. Return its packet socket, and the MAC of the command's interface."""
        mac, [fd] = self._receive(self.channel)
        return socket.socket(fileno=fd), bytes.fromhex(mac)

    def socket(self, family: int, listen_at: int = 0) -> socket.socket:
        """Return a TCP socket in the command's network namespace. If `listen_at` is not 0, the socket listens
        at that port of loopback. Raises OSError.
        """
        send(self._sockets, [family, listen_at])
        code, fds = self._receive(self._sockets)
        if code:
            raise OSError(code, os.strerror(code))
        return socket.socket(fileno=fds[0])

    def open_terminal(self) -> tuple[int, int]:
        """Return the master and the slave of a new pseudoterminal in the sandbox's /dev/pts."""
        send(self.channel, ["open_terminal"])
        _, [master, slave] = self._receive(self.channel)
        return master, slave

    def start(self, streams: Mapping[int, int], *, in_foreground: bool) -> tuple[int, list[int]]:
        """Start the command. Return its pid, and a list with the notification descriptor of its seccomp
        filter, or an empty list if it has none.

        `streams` maps each descriptor number in the command to our descriptor. The first pseudoterminal that
        was opened becomes the command's controlling terminal. With `in_foreground`, the command starts in
        that terminal's foreground.
        """
        send(self.channel, ["start", list(streams), in_foreground], list(streams.values()))
        started = self._receive(self.channel)
        self._has_started = True
        return started

    def set_foreground(self, in_foreground: bool) -> None:
        """Move the command to the foreground or the background of its terminal.

        In the background, it is stopped when it reads from the terminal or changes its modes.
        """
        send(self.channel, ["foreground", in_foreground])

    def wait(self) -> int:
        """Return the waitpid status with which the command has ended or stopped. Call this when the socket
        `self.channel` is readable. After a stop, call `resume`.
        """
        return int(self._receive(self.channel)[0])

    def resume(self) -> None:
        send(self.channel, ["resume"])

    def close(self) -> None:
        """Kill all processes of the sandbox, wait for that and for the `git.check`, and print its report."""
        self.channel.shutdown(socket.SHUT_RDWR)  # a child that a handler has forked has a copy
        self.channel.close()
        self._sockets.close()
        os.waitpid(self._pid, 0)
        with open(self._report, "rb") as file:
            file.seek(0)
            content = file.read()
        if self._has_started:
            self._print_report(content)

    def _print_report(self, content: bytes) -> None:
        try:
            report = Report(*json.loads(content))
        except ValueError:
            report = Report(["the check of Git's hooks and settings did not finish"], is_complete=False)
        self.is_git_checked = report.is_complete
        if len(report.lines) > _MOST_LINES:
            say(f"there are {len(report.lines) - _MOST_LINES} more lines like the following")
        for line in report.lines[-_MOST_LINES:]:  # failures come last
            say(line)

    @staticmethod
    def _receive(channel: Any) -> tuple[Any, list[int]]:
        try:
            return receive(channel)
        except EOFError:
            raise RunError("the process that holds the sandbox was killed") from None
