"""The launcher's child: it enters the sandbox, drops all privileges, and becomes the command."""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import signal
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NoReturn

from juneau.linux import capabilities, mounts
from juneau.linux.libc import checked, libc
from juneau.run.git.settings import CallersSettings
from juneau.run.sandbox import etc_files
from juneau.run.sandbox.confinement import Confinement

CANNOT_RUN: Final = 126
NOT_FOUND: Final = 127
_IGNORED_BY_PYTHON: Final = {signal.SIGPIPE, signal.SIGXFSZ}
"""Python ignores these from its start on, so we cannot tell whether the caller ignored them."""


class Command:
    def __init__(self, confinement: Confinement, arguments: Sequence[str]) -> None:
        """Record the caller's signal mask and ignored signals, such as those of nohup, for the command.

        Create the object before this process changes its own signal mask or handlers.
        """
        self._confinement = confinement
        self._arguments = list(arguments)
        self._blocked = signal.pthread_sigmask(signal.SIG_BLOCK, ())
        self._signals = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}
        self._ignored = {each for each in self._signals if signal.getsignal(each) is signal.SIG_IGN}
        self._ignored -= _IGNORED_BY_PYTHON
        self.etc_files = etc_files.for_names(confinement.user)
        """The contents of the files that are replaced in the sandbox's /etc, by file name."""
        if confinement.may_commit:
            self.etc_files |= CallersSettings(confinement.paths, confinement.git).files

    def enter(self, namespaces: Mapping[str, int]) -> None:
        """Move this process into the sandbox, and drop all its privileges. `namespaces` has descriptors of
        the sandbox's namespaces by kind, such as "mnt", and of its root directory under "root".

        No module can be imported afterwards. Raises OSError.
        """
        join(namespaces, "ipc")
        join(namespaces, "mnt")
        # `setns` leads to the namespace's root. If juneau runs in a chroot, that is the machine's own.
        os.fchdir(namespaces["root"])
        os.chroot(".")
        mounts.replace_in_etc(self.etc_files)
        if "user" in namespaces:
            join(namespaces, "user")
        capabilities.clear_bounding_set()
        if "owner" not in namespaces:
            self._confinement.user.become()
        capabilities.keep_only()
        capabilities.forbid_new_privileges()

    def become(self, streams: Mapping[int, int], env: Mapping[str, str]) -> NoReturn:
        """Replace this process with the command. If that fails, print why, and exit with 126 or 127, as a
        shell does.

        `streams` maps each descriptor number that the command gets to our descriptor. All others are closed.
        `env` is added to the sandbox's environment variables, but overrides none.
        """
        _keep_only(streams)
        signal.set_wakeup_fd(-1)
        for number in self._signals:
            signal.signal(number, signal.SIG_IGN if number in self._ignored else signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, self._blocked)
        self._enter_directory()
        self._execute({**env, **self._confinement.env})

    def _enter_directory(self) -> None:
        cwd = self._confinement.cwd
        user = self._confinement.user
        try:
            os.chdir(cwd)
        except OSError as error:
            _print(f"error: enter {cwd} as user {user.name}: {error.strerror}")
            os._exit(CANNOT_RUN)
        if self._confinement.paths.is_writable(cwd) and not os.access(cwd, os.W_OK):
            _print(f"warning: user {user.name} cannot write to {cwd} (try chown, or --allow-read .)")

    def _execute(self, env: Mapping[str, str]) -> NoReturn:
        """Find and start the program as a shell does."""
        name, *rest = self._arguments
        program = name if "/" in name else shutil.which(name, path=env["PATH"])
        if program is None or not os.path.exists(program):
            _print(f"error: run {name}: not found (try --allow-read DIRECTORY and --env PATH=...)")
            os._exit(NOT_FOUND)
        try:
            try:
                os.execve(program, self._arguments, env)
            except OSError as error:
                if error.errno != errno.ENOEXEC:
                    raise
                os.execve("/bin/sh", ["sh", program, *rest], env)  # a script without `#!`
        except FileNotFoundError:
            _print(f"error: run {name}: its interpreter was not found (try --allow-read DIRECTORY)")
            os._exit(NOT_FOUND)
        except OSError as error:
            _print(f"error: run {name}: {error.strerror}")
            os._exit(CANNOT_RUN)


def join(namespaces: Mapping[str, int], kind: str) -> None:
    checked(libc.setns(namespaces[kind], 0), f"enter the {kind} namespace")


def _keep_only(streams: Mapping[int, int]) -> None:
    above = max(streams, default=0) + 1
    copies = {number: fcntl.fcntl(fd, fcntl.F_DUPFD, above) for number, fd in streams.items()}
    os.closerange(0, above)
    for number, fd in copies.items():
        os.dup2(fd, number)
    os.closerange(above, os.sysconf("SC_OPEN_MAX"))


def _print(line: str) -> None:
    with suppress(OSError):
        os.write(2, os.fsencode(f"{line}\n"))
