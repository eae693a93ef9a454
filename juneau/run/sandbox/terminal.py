"""Relays between a terminal of the user and the pseudoterminal that the command gets in its place.

Job control applies only to a process's controlling terminal. The command is in another session, so with a
descriptor of the user's terminal, it could read that terminal from the background. Each terminal among its
descriptors is therefore replaced by a pseudoterminal, as sudo's `use_pty` does.

Output is always relayed. Input is relayed only while the terminal is *attached*: juneau is in its foreground,
and the command wants input. The terminal is then raw, and the pseudoterminal's line discipline does the work.
In a pipeline, the command wants input once it waits in a read of the pseudoterminal or has changed its modes.

So what the user types goes to:

- the command, if juneau is in the foreground with stdin and stdout on the terminal;
- other programs, such as `less`, in a pipeline or with a redirection, until the command wants input. If stdin
  is the terminal, the command also gets a typed line that no other program takes. If it is not, a command
  that only polls /dev/tty, as bash's `read -t 5 </dev/tty` does, gets no keys;
- the shell, if juneau is in the background. If the command then reads the terminal, the job stops until `fg`.

Lines that are typed before the command has started are echoed twice, once by each terminal.

The command is in the foreground of its pseudoterminal whenever juneau is in the foreground of the user's
terminal. sudo instead keeps a command of a pipeline in the background until SIGTTIN or SIGTTOU stops it. But
a program that ignores, blocks or handles these signals gets EIO or EINTR, and bash ignores them for
everything in `$(…)`.

To see whether the command waits in a read, juneau reads 0 bytes from the pseudoterminal without blocking,
every 50 ms and before it shows output. On Linux, that fails with EAGAIN while another process waits. juneau
cannot see a program that waits in `poll`, so with stdin and stdout on the terminal, it relays input from the
start. The price is that typing ahead is lost, as with ssh.
"""

from __future__ import annotations

import copy
import fcntl
import os
import select
import struct
import termios
import time
from collections.abc import Collection
from contextlib import suppress
from typing import Any, Final, TypeAlias

from juneau.run.sandbox.screen import ScreenModes

_Modes: TypeAlias = list[Any]
_IFLAG = 0
_OFLAG = 1
_LFLAG = 3
_CC = 6
_TIOCGDEV = 0x8004_5432
_TIOCGPTPEER = 0x5441
_CHUNK: Final = 16_384
_FLUSH_CHUNKS: Final = 64
"""The most chunks that `flush` reads, which is more than a pseudoterminal holds. There is a limit because
other processes of a stopped command may go on writing.
"""
_UNREAD_S: Final = 0.2
_ERRORS: Final = (OSError, termios.error)


def device_of(fd: int) -> int:
    """Return the device number of the terminal behind this descriptor, also if it was opened as /dev/tty."""
    return int(struct.unpack("I", fcntl.ioctl(fd, _TIOCGDEV, bytes(4)))[0])


def open_slave(master: int, flags: int = 0) -> int:
    return fcntl.ioctl(master, _TIOCGPTPEER, os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC | flags)


class Terminal:
    def __init__(self, fd: int, *, is_controlling: bool, is_stdin: bool) -> None:
        """Wrap the descriptor of a terminal of the user. `is_controlling` tells whether it is the controlling
        terminal of this process, and so has job control.
        """
        self._fd = fd
        self._is_controlling = is_controlling
        self._is_stdin = is_stdin
        self.wants_input = False
        self.may_ask = False
        """Whether the command can ask for input later, by reading its terminal or changing the modes."""
        self.is_attached = False
        self.has_relayed_interrupt = False
        self._is_open = False
        self._before: _Modes = []
        """The modes of the user's terminal before it was attached."""
        self._copied: _Modes | None = None
        """The modes that were copied from the user's terminal to the pseudoterminal at the start, if they may
        be the temporary modes of the shell's line editor. It is None otherwise, and once the terminal has
        been attached.
        """
        self._input = b""
        self._output = b""
        self._is_verbatim = False
        """Whether the command's pending output has a line feed without a carriage return, which shows that
        the command has turned output processing off.

        If the command wants input and juneau is in the foreground, that output is then written with the
        output processing of the user's terminal off too.
        """
        self._unread_since: float | None = None
        self._screen = ScreenModes()

    def connect(self, master: int, slave: int) -> None:
        self._probe = open_slave(master, os.O_NONBLOCK)  # `slave` shares its flags with the command
        self._master = master
        self.slave = slave
        self._is_open = True
        os.set_blocking(master, False)
        with suppress(*_ERRORS):  # after a hangup
            termios.tcsetattr(slave, termios.TCSANOW, termios.tcgetattr(self._fd))
            if not (self.wants_input and self.is_in_foreground()):
                self._copied = termios.tcgetattr(slave)
        self.resize()

    def close(self) -> None:
        """Stop relaying: restore the modes of the user's terminal, and close all descriptors, which hangs up
        the pseudoterminal. Further calls do nothing.
        """
        if self._is_open:
            self.detach()
            self._is_open = False
            for fd in (self._master, self.slave, self._probe, self._fd):
                os.close(fd)

    def resize(self) -> None:
        if self._is_open:
            with suppress(OSError):
                size = fcntl.ioctl(self._fd, termios.TIOCGWINSZ, bytes(8))
                fcntl.ioctl(self._master, termios.TIOCSWINSZ, size)

    def is_controlled_by_command(self) -> bool:
        """Return whether a line of ours would disturb what the command has drawn."""
        if not self._is_open:
            return False
        if self._screen.is_drawing:
            return True
        try:
            modes = termios.tcgetattr(self.slave)
        except _ERRORS:
            return False
        reads_single_keys = not modes[_LFLAG] & termios.ICANON
        return reads_single_keys and modes != self._copied  # copied modes are those of the user's shell

    @property
    def has_pending_output(self) -> bool:
        return self._is_open and bool(self._output or select.select([self._master], [], [], 0)[0])

    # Job control

    def is_in_foreground(self) -> bool:
        if not self._is_open:
            return False
        if not self._is_controlling:
            return True
        try:
            return os.tcgetpgrp(self._fd) == os.getpgrp()
        except OSError:  # the session has ended
            return False

    def update(self) -> None:
        """Attach the terminal if juneau is in the foreground and the command wants input. Mark it detached in
        the background.
        """
        if not self.is_in_foreground():
            self.is_attached = False  # its modes are the shell's now
        elif not self.is_attached:
            try:
                if self.wants_input or self._is_asked() or self._has_unread_line():
                    self._attach()
            except _ERRORS:
                self.close()

    def detach(self) -> None:
        """Stop relaying input. Restore the earlier modes of the user's terminal, unless juneau is in the
        background or another program has changed them since.
        """
        if self.is_attached and self.is_in_foreground():
            with suppress(*_ERRORS):
                if termios.tcgetattr(self._fd) == self._raw:
                    termios.tcsetattr(self._fd, termios.TCSANOW, self._before)
        self.is_attached = False

    def _is_asked(self) -> bool:
        """Return whether a process waits in a read of the pseudoterminal, or has changed its modes. It is
        always False unless `may_ask` is set, as it is for the command's controlling terminal.
        """
        if not self.may_ask:
            return False
        try:
            os.read(self._probe, 0)  # Linux admits one reader at a time
        except BlockingIOError:
            return True
        return termios.tcgetattr(self.slave) != self._copied

    def _has_unread_line(self) -> bool:
        """Return whether a typed line has waited in the user's terminal for `_UNREAD_S`, and no program has
        read it. It is always False unless that terminal is both stdin and our controlling terminal.

        Such a line is probably meant for the command: we cannot see whether the command waits in poll.
        """
        if not (self._is_stdin and self._is_controlling):
            return False
        has_line = termios.tcgetattr(self._fd)[_LFLAG] & termios.ICANON and self._is_readable()
        if not has_line:
            self._unread_since = None
            return False
        if self._unread_since is None:
            self._unread_since = time.monotonic()
        return time.monotonic() - self._unread_since >= _UNREAD_S

    def _attach(self) -> None:
        self._before = termios.tcgetattr(self._fd)
        if self._copied == termios.tcgetattr(self.slave):
            termios.tcsetattr(self.slave, termios.TCSANOW, self._before)
        self._copied = None
        self.resize()
        if self._before[_LFLAG] & termios.ICANON:  # in raw mode, a Ctrl-D that is waiting would become NUL
            with suppress(BlockingIOError):
                while len(self._input) < _CHUNK and self._is_readable():
                    typed = os.read(self._fd, _CHUNK)
                    if not typed:  # the user has pressed Ctrl-D
                        typed = self._before[_CC][termios.VEOF]
                    self._input += typed
        termios.tcsetattr(self._fd, termios.TCSANOW, _raw_input(self._before))
        self._raw = termios.tcgetattr(self._fd)
        self.wants_input = True
        self.is_attached = True

    def _is_readable(self) -> bool:
        return bool(select.select([self._fd], [], [], 0)[0])

    # Data

    def register(self, reads: list[int], writes: list[int]) -> None:
        """Append the descriptors for which the caller's `select` must wait before `relay`: to `reads` those
        to read from, and to `writes` those to write to.
        """
        if not self._is_open:
            return
        if self._output:
            writes.append(self._fd)
        else:
            reads.append(self._master)
        if self._input:
            writes.append(self._master)
        elif self.is_attached:
            reads.append(self._fd)

    def relay(self, readable: Collection[int]) -> None:
        if not self._is_open:
            return
        try:
            with suppress(BlockingIOError):
                if self._master in readable:
                    self._read_output()
                    self.update()  # echo must be off before the user sees a prompt for a password
                if self._output and self._is_open:
                    self._write_output()
            with suppress(BlockingIOError):
                if self._fd in readable and self.is_attached:
                    self._read_input()
                if self._input:
                    self._input = self._input[os.write(self._master, self._input) :]
        except (*_ERRORS, EOFError):  # the user's terminal has hung up
            self.close()

    def flush(self) -> None:
        """Write the command's pending output to the user's terminal, and wait until that is done."""
        if not self._is_open:
            return
        with suppress(*_ERRORS):  # also if there is nothing more to read
            for _ in range(_FLUSH_CHUNKS):
                while self._output:
                    select.select([], [self._fd], [])
                    with suppress(BlockingIOError):
                        self._write_output()
                self._read_output()

    def _read_input(self) -> None:
        try:
            data = os.read(self._fd, _CHUNK)
        except OSError:
            if self.is_in_foreground():
                raise
            return  # the shell has just taken the terminal
        if not data:
            raise EOFError
        self._input += data
        self.has_relayed_interrupt |= self._before[_CC][termios.VINTR] in data

    def _read_output(self) -> None:
        """Read a chunk of the command's output into `_output`. If the user's terminal adds carriage returns
        itself, remove those that the pseudoterminal has added.

        The user's terminal keeps its output processing, for juneau's own lines and for the rest of a
        pipeline. A line feed without a carriage return shows that the command has turned off that of the
        pseudoterminal; such a chunk is left unchanged.
        """
        data = os.read(self._master, _CHUNK)
        self._is_verbatim = data.count(b"\n") > data.count(b"\r\n")
        if not self._is_verbatim and _adds_carriage_returns(termios.tcgetattr(self._fd)):
            data = data.replace(b"\r\n", b"\n")
        self._output = data

    def _write_output(self) -> None:
        if not (self._is_verbatim and self.wants_input and self.is_in_foreground()):
            self._write_some()
            return
        modes = termios.tcgetattr(self._fd)
        unprocessed = modes.copy()
        unprocessed[_OFLAG] &= ~termios.OPOST
        termios.tcsetattr(self._fd, termios.TCSANOW, unprocessed)
        try:
            self._write_some()
        finally:
            termios.tcsetattr(self._fd, termios.TCSANOW, modes)

    def _write_some(self) -> None:
        written = os.write(self._fd, self._output)
        self._screen.feed(self._output[:written])
        self._output = self._output[written:]


def _adds_carriage_returns(modes: _Modes) -> bool:
    return bool(modes[_OFLAG] & termios.OPOST and modes[_OFLAG] & termios.ONLCR)


def _raw_input(modes: _Modes) -> _Modes:
    raw = copy.deepcopy(modes)
    raw[_IFLAG] &= ~(termios.BRKINT | termios.ICRNL | termios.IGNCR | termios.INLCR)
    raw[_IFLAG] &= ~(termios.ISTRIP | termios.IXON | termios.PARMRK)
    raw[_LFLAG] &= ~(termios.ECHO | termios.ECHONL | termios.ICANON | termios.IEXTEN | termios.ISIG)
    raw[_CC][termios.VMIN] = 1
    raw[_CC][termios.VTIME] = 0
    return raw
