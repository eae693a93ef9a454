"""The descriptors that the command gets. For each that is a terminal, it gets a pseudoterminal instead.

If the caller has closed descriptor 0, 1 or 2, the command finds it closed too.

Descriptors that the caller has not named are closed, because one that a shell has leaked could lead out of
the sandbox.

The command cannot reopen `/dev/stdout` or `/dev/stderr` if another user, such as root, owns that pipe or
file.
"""

from __future__ import annotations

import fcntl
import os
import re
import stat
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from juneau.run.sandbox.terminal import Terminal, device_of

_OF_SHELLS: Final = range(3, 10)
"""The descriptor numbers 3 to 9, which a shell's redirections use. If the caller has one open that the
command does not get, a failure of the command is followed by a hint to add --keep-fd.
"""


class Streams:
    def __init__(self, command: Sequence[str], kept: Collection[int], *, keeps_stdout: bool = False) -> None:
        """Collect the inherited descriptors that the command gets: 0 to 2, `kept` (the numbers of --keep-fd),
        and those that the command line `command` names as `/dev/fd/N`. Call this before any file is opened.
        Raises ValueError if one of `kept` is not open, or a descriptor is a directory.

        With `keeps_stdout`, juneau keeps stdout for itself, and the command's output goes to stderr.
        """
        for number in kept:
            if not _is_inherited(number):
                raise ValueError(f"--keep-fd {number}: it is not open")
        named = re.findall(r"(?m)(?:^|=)/dev/fd/([0-9]{1,4})$", "\n".join(command))  # as by bash's <(...)
        self._sources = {each: each for each in (0, 1, 2, *kept, *map(int, named)) if _is_inherited(each)}
        """Our descriptors, by the numbers under which the command gets them."""
        self._keeps_stdout = keeps_stdout
        if keeps_stdout and 2 in self._sources:
            self._sources[1] = 2
        for fd in self._sources.values():
            if stat.S_ISDIR(os.fstat(fd).st_mode):
                raise ValueError(
                    f"descriptor {fd} is a directory, through which the command would reach all files"
                )
        self.hints = [
            f"the command did not get descriptor {each} (add --keep-fd {each})"
            for each in _OF_SHELLS
            if each not in self._sources and _is_inherited(each)
        ]
        for number in (0, 1, 2):  # otherwise a socket of ours would get the number of a closed one
            if not _is_inherited(number):
                _replace_with_null(number)
        self._terminal_of: dict[int, Terminal] = {}
        self.terminals = self._find_terminals()
        """The user's terminals that are relayed. The first becomes the command's controlling terminal."""
        if self.terminals:
            self.terminals[0].may_ask = True
        self.terminal_of_stderr = self._terminal_of.get(2)
        """The terminal on which juneau's own lines appear, or None if stderr is not a terminal."""

    def _find_terminals(self) -> list[Terminal]:
        devices = {number: device_of(fd) for number, fd in self._sources.items() if os.isatty(fd)}
        found: dict[int, Terminal] = {}
        with suppress(OSError):  # this process has no controlling terminal
            fd = os.open("/dev/tty", os.O_RDWR | os.O_NONBLOCK)
            device = device_of(fd)
            is_stdin = devices.get(0) == device
            is_stdout = devices.get(1) == device
            # In a pipeline, another program such as `less` may read the keys.
            found[device] = Terminal(fd, is_controlling=True, is_stdin=is_stdin)
            found[device].wants_input = is_stdin and is_stdout
        for number, device in devices.items():
            if device not in found:
                terminal = Terminal(
                    _reopen(self._sources[number]), is_controlling=False, is_stdin=number == 0
                )
                terminal.wants_input = number == 0 and bool(found)  # only the first can be asked for later
                found[device] = terminal
            self._terminal_of[number] = found[device]
        return list(found.values())

    def input_files(self) -> Iterator[tuple[int, Path, os.stat_result]]:
        """Yield the command's number, the real path and the status of each regular file that the caller has
        opened only for reading. A file without a name, such as a shell's here-document, is left out.
        """
        for number, fd in self._sources.items():
            found = os.fstat(fd)
            only_reads = fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY
            if only_reads and stat.S_ISREG(found.st_mode) and found.st_nlink:
                yield number, Path(os.readlink(f"/proc/self/fd/{fd}")), found

    def by_number(self) -> dict[int, int]:
        """Return a map from each descriptor number of the command to our descriptor for it. For a terminal,
        that is the slave of its pseudoterminal, so call this after `Terminal.connect`.
        """
        return self._sources | {number: terminal.slave for number, terminal in self._terminal_of.items()}

    def release(self) -> None:
        """Give up this process's copies of the command's descriptors, so that the other end of a pipe sees
        when the command closes it. stderr stays. stdout now leads to stderr, unless juneau keeps it for
        itself.
        """
        for number in self._sources:
            if number == 1 and not self._keeps_stdout:
                os.dup2(2, 1)  # for the programs that a handler starts
            elif number not in (1, 2):
                _replace_with_null(number)


def _is_inherited(fd: int) -> bool:
    try:
        return os.get_inheritable(fd)  # Python sets FD_CLOEXEC on its own
    except (OSError, OverflowError):
        return False


def _replace_with_null(number: int) -> None:
    null = os.open(os.devnull, os.O_RDWR)
    if null == number:
        os.set_inheritable(number, True)
    else:
        os.dup2(null, number)
        os.close(null)


def _reopen(fd: int) -> int:
    """Return a new, non-blocking descriptor for the same terminal. If the terminal cannot be opened, as after
    su, return a duplicate of `fd`, which may block.

    O_NONBLOCK on the caller's own descriptor would affect the caller's other programs.
    """
    try:
        return os.open(os.ttyname(fd), os.O_RDWR | os.O_NONBLOCK | os.O_NOCTTY)
    except OSError:  # it belongs to another user, as after su
        return os.dup(fd)
