"""Runs the confined command as a job of the caller's shell: relays signals, stops and terminals.

The command has a session of its own: in the caller's, it could signal the caller's process group. So when
it stops, this process stops too, which is what the shell sees. `fg` and `bg` then continue both.

The command's network stops meanwhile. SIGSTOP to this process stops only this process.

These signals go to the command's process group: HUP, INT, QUIT, TERM, TSTP and WINCH, and, unless a handler
of --serve uses them, USR1, USR2, ALRM, ABRT, URG, PWR and the real-time signals. After SIGINT, juneau ends by
that signal itself, so that a script around it ends too.

The command starts with the caller's signal mask, and ignores the signals that the caller ignores, as under
`nohup`. Only SIGPIPE and SIGXFSZ always have their default action.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import select
import signal
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

from juneau.linux import process_stat, seccomp
from juneau.linux.libc import libc
from juneau.run import held_lines, say_once
from juneau.run.sandbox.forks import own_signal_handler
from juneau.run.sandbox.launcher import Launcher
from juneau.run.sandbox.streams import Streams

_FORWARDED: Final = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)
_FORWARDED_IF_UNUSED: Final = (
    *(signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM, signal.SIGABRT, signal.SIGURG, signal.SIGPWR),
    *range(signal.SIGRTMIN, signal.SIGRTMAX + 1),
)
"""The signals that go to the command only if no handler of --serve uses them."""
_NEEDS_TERMINAL: Final = (signal.SIGTTIN, signal.SIGTTOU)
_POLL_S: Final = 0.05
"""The interval in seconds at which detached terminals are polled. No event tells a running job that `fg` has
given it the terminal, that the command asks for input, or that it has restored the terminal's modes.
"""
_HANDLERS_S: Final = 2.0


class Job:
    """The running command. A thread relays its terminals and stops, as a handler may block the event loop."""

    def __init__(self, launcher: Launcher, streams: Streams) -> None:
        self._launcher = launcher
        self._streams = streams
        self._terminal = streams.terminals[0] if streams.terminals else None
        """The first of the relayed terminals, whose pseudoterminal is the command's controlling terminal. It
        is None if no stream is a terminal.
        """
        self.is_started = False
        self.status: int | None = None
        """The command's `Popen.returncode`, or None until it has ended and the terminal is restored."""
        self._in_foreground = False
        self._continued = threading.Event()
        self._last_request = 0
        """SIGTSTP if we have forwarded a SIGTSTP and the command has not stopped yet. It becomes SIGCONT if a
        SIGCONT arrives during that time, and is 0 otherwise.
        """

    async def run(self) -> int:
        """Start the command, forward signals to it until it has ended, and return its `Popen.returncode`."""
        ended: Future[int] = Future()
        ended.set_running_or_notify_cancel()
        thread = threading.Thread(target=self._relay, args=(ended,), daemon=True)
        with ExitStack() as undo:
            self._woken, self._wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
            undo.callback(os.close, self._woken)
            undo.callback(os.close, self._wake)
            # Signals wait until the command exists. The thread inherits the mask, and so gets none.
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            try:
                listeners = self._start()
                self._hold_lines(undo)
                thread.start()
                undo.callback(thread.join)
                self._handle_signals(undo)
                undo.callback(self._launcher.channel.shutdown, socket.SHUT_RDWR)  # that ends the thread
            finally:
                signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            for listener in listeners:
                undo.enter_context(_refusing_unix_sockets(listener))
            status = await asyncio.wrap_future(ended)
            if status == -signal.SIGINT and self._terminal and self._terminal.has_relayed_interrupt:
                # Ctrl-C is meant for the whole job, such as a script around us.
                signal.signal(signal.SIGINT, signal.SIG_IGN)
                os.killpg(0, signal.SIGINT)
            return status

    def _start(self) -> list[int]:
        for terminal in self._streams.terminals:
            terminal.connect(*self._launcher.open_terminal())
        self._in_foreground = self._terminal is not None and self._terminal.is_in_foreground()
        self._pid, listeners = self._launcher.start(
            self._streams.by_number(), in_foreground=self._in_foreground
        )
        self._streams.release()
        self.is_started = True
        return listeners

    def _hold_lines(self, undo: ExitStack) -> None:
        def wake() -> None:
            with suppress(BlockingIOError):
                os.write(self._wake, b"\0")

        terminal = self._streams.terminal_of_stderr
        if terminal is not None:
            held_lines.start(terminal.is_controlled_by_command, wake)
            undo.callback(held_lines.stop)

    # These methods run in the main thread. They are not signal handlers of the event loop, which would have
    # to wait for a handler of --serve that blocks.

    def _handle_signals(self, undo: ExitStack) -> None:
        unused = [each for each in _FORWARDED_IF_UNUSED if not callable(signal.getsignal(each))]
        handlers = dict.fromkeys((*_FORWARDED, *unused), self._forward)
        handlers |= dict.fromkeys((signal.SIGTSTP, signal.SIGCONT, signal.SIGWINCH), self._on_job_signal)
        for number, handler in handlers.items():
            undo.enter_context(own_signal_handler(number, handler))
        if self._terminal:  # our own lines must not stop us while the command goes on
            undo.enter_context(own_signal_handler(signal.SIGTTOU, signal.SIG_IGN))

    def _forward(self, number: int, _: object = None) -> None:
        if self.status is None:
            with suppress(ProcessLookupError):
                os.killpg(self._pid, number)  # to its process group, as a terminal does

    def _on_job_signal(self, number: int, _: object = None) -> None:
        if number == signal.SIGTSTP:
            self._last_request = number
            self._forward(number)
            return
        if number == signal.SIGCONT:
            if self._last_request:
                self._last_request = number
            self._continued.set()
        with suppress(BlockingIOError):
            os.write(self._wake, bytes([number]))

    # These methods run in the relay thread.

    def _relay(self, ended: Future[int]) -> None:
        terminals = self._streams.terminals
        try:
            try:
                status = self._relay_until_exit()
            finally:
                for terminal in terminals:
                    terminal.detach()
        except Exception as error:  # noqa: BLE001 - `run` raises it
            ended.set_exception(error)
        else:
            self.status = status
            ended.set_result(status)
        for terminal in terminals:
            terminal.flush()
        held_lines.stop()
        for terminal in terminals:
            terminal.close()

    def _relay_until_exit(self) -> int:
        terminals = self._streams.terminals
        channel = self._launcher.channel.fileno()
        self._update()
        while True:
            reads = [channel, self._woken]
            writes = list[int]()
            for terminal in terminals:
                terminal.register(reads, writes)
            must_poll = not held_lines.is_empty or not all(each.is_attached for each in terminals)
            readable = select.select(reads, writes, [], _POLL_S if must_poll else None)[0]
            if self._woken in readable:
                self._on_woken(os.read(self._woken, 4096))
            self._update()
            for terminal in terminals:
                terminal.relay(readable)
            # The command's last picture comes before our lines.
            if not held_lines.is_empty and not any(each.has_pending_output for each in terminals):
                held_lines.release()
            if channel in readable:
                status = self._launcher.wait()
                if not os.WIFSTOPPED(status):
                    return os.waitstatus_to_exitcode(status)
                self._on_stop(os.WSTOPSIG(status))

    def _on_woken(self, signals: bytes) -> None:
        for terminal in self._streams.terminals:
            if signal.SIGCONT in signals:  # after SIGSTOP, the shell has set its own modes
                terminal.detach()
            terminal.resize()
        if signal.SIGWINCH in signals and not self._in_foreground:  # else its terminal has sent it
            self._forward(signal.SIGWINCH)

    def _update(self) -> None:
        """Attach each of the user's terminals (relay its input to the command) or detach it, as needed. Put
        the command into the foreground of its pseudoterminal if juneau is in the foreground of the user's
        terminal, and otherwise into the background.
        """
        for terminal in self._streams.terminals:
            terminal.update()
        if self._terminal and self._terminal.is_in_foreground() != self._in_foreground:
            self._in_foreground = not self._in_foreground
            with suppress(ConnectionError):  # the command has ended
                self._launcher.set_foreground(self._in_foreground)

    def _on_stop(self, number: int) -> None:
        self._in_foreground = False  # the launcher has already taken the terminal from the command
        terminal = self._terminal
        was_continued = self._last_request == signal.SIGCONT
        self._last_request = 0
        if terminal and number in _NEEDS_TERMINAL:
            terminal.wants_input = True
            if not terminal.is_in_foreground():
                if _is_orphaned():  # no shell will ever give us the terminal
                    self._forward(signal.SIGHUP)
                    terminal.close()
                else:
                    self._stop(number, whole_job=True)
        elif number == signal.SIGSTOP and not terminal:
            self._stop(number, whole_job=False)
        elif not was_continued and not _is_orphaned():
            # Ctrl-Z in a raw terminal has reached neither a script around us nor the rest of a pipeline.
            self._stop(number, whole_job=terminal is not None and terminal.is_attached)
        self._update()
        self._launcher.resume()

    def _stop(self, number: int, *, whole_job: bool) -> None:
        """Stop this process with this signal, and return when it has been continued. With `whole_job`, stop
        its whole process group.
        """
        for terminal in self._streams.terminals:
            terminal.flush()
            terminal.detach()
        held_lines.release()
        self._continued.clear()
        if number == signal.SIGSTOP:
            if whole_job:
                with _disposition(signal.SIGTSTP, signal.SIG_IGN):
                    os.killpg(0, signal.SIGTSTP)
            signal.pthread_kill(threading.get_ident(), number)
        else:
            with _disposition(number, signal.SIG_DFL):
                # Our signal is pending before the shell sees the others stop, so a prompt `fg` discards it.
                signal.pthread_kill(threading.get_ident(), number)
                if whole_job:
                    os.killpg(0, number)
                signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
                signal.pthread_sigmask(signal.SIG_BLOCK, [number])
        # `kill %1` sends SIGTERM and SIGCONT. The command must get the first before it can stop again.
        self._continued.wait(_HANDLERS_S)
        with suppress(BlockingIOError):
            self._on_woken(os.read(self._woken, 4096))


@contextmanager
def _disposition(number: int, disposition: signal.Handlers) -> Iterator[None]:
    """Set a signal's disposition for this block. `signal.signal` would work only in the main thread."""
    before = ctypes.create_string_buffer(256)  # larger than a struct sigaction
    libc.sigaction(number, None, before)
    libc.signal(number, ctypes.c_void_p(int(disposition)))
    try:
        yield
    finally:
        libc.sigaction(number, before, None)


def _is_orphaned() -> bool:
    """Return whether our process group has no parent in its session, such as a shell, to continue it."""
    pid = os.getppid()
    with suppress(OSError):
        while pid and os.getpgid(pid) == os.getpgrp():
            stat = process_stat.read(pid)
            if stat is None:
                return False
            pid = stat.parent
        return not pid or os.getsid(pid) != os.getsid(0)
    return False


@contextmanager
def _refusing_unix_sockets(listener: int) -> Iterator[None]:
    loop = asyncio.get_running_loop()
    events = select.poll()

    def refuse() -> None:
        found = dict(events.poll(0)).get(listener, 0)  # without a waiting process, the call would block
        if found & select.POLLIN and seccomp.refuse_reported(listener):
            say_once("denied a Unix socket (add --allow-unix-sockets)")
        elif found & select.POLLHUP:
            loop.remove_reader(listener)

    events.register(listener, select.POLLIN)
    loop.add_reader(listener, refuse)
    try:
        yield
    finally:
        loop.remove_reader(listener)
        os.close(listener)
