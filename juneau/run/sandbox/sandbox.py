"""The launcher: it makes the sandbox and starts the command. Under sudo, it is the only process that is root.

bubblewrap makes the namespaces and mounts, and runs an idle process 1 there. The command joins them from
outside, so no child of bubblewrap needs a capability, which Ubuntu's AppArmor profile would deny. The
launcher reads no packet and nothing from a terminal.

It also leads the command's session, as a shell would. If the command led it, its process group would be
orphaned, and the kernel would ignore Ctrl-Z.

A mount covers a file, and not its name. So the launcher ends the run if an editor replaces a hidden file.

It outlives the sandbox, even if the main process is killed. So it has a child run the `git.check` at the end.
"""

from __future__ import annotations

import fcntl
import json
import os
import select
import signal
import socket
import subprocess
import termios
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final, NoReturn

from juneau.linux import seccomp
from juneau.linux.libc import pidfd_open, pidfd_send_signal
from juneau.run import RunError, advice
from juneau.run.git.check import GitCheck
from juneau.run.sandbox import privileges, veth
from juneau.run.sandbox.channel import in_memory, pair, receive, send
from juneau.run.sandbox.command import CANNOT_RUN, Command, join
from juneau.run.sandbox.confinement import Confinement, input_path
from juneau.run.sandbox.terminal import open_slave

_NS_GET_USERNS: Final = 0xB701
_TIOCSPTLCK: Final = 0x4004_5431
_FROM_TERMINAL: Final = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTSTP, signal.SIGTTOU)
_WAKE_S: Final = 0.02
_MOST_ARGUMENTS: Final = 8990
"""bubblewrap refuses more than 9,000 arguments."""


class Sandbox:
    def __init__(
        self,
        confinement: Confinement,
        command: Command,
        channel: socket.socket,
        sockets: socket.socket,
        report: int,
    ) -> None:
        """`report` is a file that gets the report of `GitCheck` as JSON, if the command has started."""
        self._report = report
        self._has_started = False
        self._confinement = confinement
        self._command = command
        self._channel = channel
        self._sockets = sockets
        self._namespaces: dict[str, int] = {}
        self._undo = ExitStack()
        self._at_exit = ExitStack()
        self._env: Mapping[str, str] = {}
        self._terminal: int | None = None
        """The slave descriptor of the session's controlling terminal, or None if it has none."""
        self._hidden = confinement.paths.hidden()
        self._error = ""
        self._pid = 0
        """The command's pid while it exists, and otherwise 0."""
        self._foreground_group = 0
        """The process group in the sandbox that becomes the foreground group of the command's pseudoterminal
        when juneau is in the foreground of the user's terminal.
        """
        self._is_stopped = False
        self._awaits_resume = False
        """Whether the main process was told that the command has stopped, and has not asked to resume the
        command yet. Meanwhile, the main process may have stopped itself too.
        """

    def run(self, *, offload: bool) -> NoReturn:
        try:
            os.setsid()  # signals are for the main process
            self._close_inherited()
            self._main = pidfd_open(os.getppid())
            # Meanwhile, the main process loads the gateway.
            confinement = self._confinement
            check = GitCheck(confinement.with_home(), confinement.opened, confinement.git)
            with self._undo:
                self._wait([self._channel])
                message, fds = receive(self._channel)
                protected, files, self._env = message
                for path in protected:
                    confinement.protect(Path(path))
                self._fork_checker(check)
                try:
                    self._make(dict(zip(files, fds, strict=True)))
                except OSError as error:
                    raise RunError(advice.for_bubblewrap(confinement.bwrap, error)) from error
                try:
                    self._connect(offload)
                except OSError as error:
                    raise RunError(advice.for_namespaces(error)) from error
                status = self._serve()
            send(self._channel, {"error": self._error} if self._error else status)
            while True:  # if we left a request unread, the main process would get ECONNRESET
                self._step()
        except RunError as error:
            send(self._channel, {"error": str(error)})
        except (EOFError, ConnectionError, ProcessLookupError, KeyboardInterrupt):
            pass
        except BaseException as error:  # noqa: BLE001 - it must not return into the main process's code
            send(self._channel, {"error": f"make the sandbox: {error!r}"})
        finally:
            try:
                self._at_exit.close()
            finally:
                os._exit(0)

    def _fork_checker(self, check: GitCheck) -> None:
        """Fork the process that finishes the check as the command's user, when the sandbox has ended.

        The check starts Git. We could not, because our later children belong to the sandbox's PID namespace.
        """
        ours, theirs = pair()
        if pid := os.fork():
            theirs.close()
            self._at_exit.callback(os.waitpid, pid, 0)
            self._at_exit.callback(lambda: send(ours, self._has_started))
            return
        try:
            os.setsid()  # we may get the signals of the command's terminal
            for each in (ours, self._channel, self._sockets):
                each.close()
            paths = self._confinement.with_home()
            if not os.geteuid():
                # Not the inner ones: `reveal` would cover a closed directory above them, which we search.
                outer = [each for each in paths if not any(map(paths.is_writable, each.parents))]
                privileges.reveal(list(filter(paths.is_writable, outer)), self._confinement.user)
                self._confinement.user.become()
            has_started, _ = receive(theirs)
            if has_started:
                with open(self._report, "w") as file:
                    json.dump(check.finish(paths), file)
        finally:
            os._exit(0)

    def _close_inherited(self) -> None:
        """Replace the descriptors that came from the caller with /dev/null, so that the other end of a pipe
        sees when the command closes it.
        """
        null = os.open(os.devnull, os.O_RDWR)
        for fd in map(int, os.listdir("/proc/self/fd")):
            with suppress(OSError):  # the descriptor of the listing is closed by now
                if os.get_inheritable(fd):
                    os.dup2(null, fd, inheritable=False)
        os.close(null)

    def _make(self, files: dict[str, int]) -> None:
        confinement = self._confinement
        info, to_info = os.pipe()
        for path in [each for each in map(Path, files) if each.parent == Path("/etc")]:
            # The command gets a new /etc, and a file that bubblewrap has made cannot be mounted again.
            with open(files.pop(str(path)), "rb") as file:
                self._command.etc_files[path.name] = file.read()
        files |= {str(path): in_memory(b"") for path in confinement.paths.hidden() if not path.is_dir()}
        program = in_memory(seccomp.for_command(unix_sockets=False))
        arguments = [confinement.bwrap, "--unshare-net", "--unshare-pid", "--unshare-ipc", "--as-pid-1"]
        if os.geteuid():
            arguments += ["--unshare-user"]
        else:
            arguments += ["--cap-drop", "ALL"]
        arguments += ["--die-with-parent", "--seccomp", str(program), "--info-fd", str(to_info)]
        arguments += [*map(str, confinement.mounts(files)), "--remount-ro", "/", "--chdir", "/"]
        if len(arguments) > _MOST_ARGUMENTS:
            raise RunError(
                f"make the sandbox: its {len(confinement.paths)} paths, with those of Git, need more mounts"
                " than bubblewrap can make (name directories in place of their files)"
            )
        pipes: Any = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        bwrap = subprocess.Popen(
            [*arguments, "env", "--ignore-signal=CHLD", "cat"],  # so the kernel reaps the orphans
            env={"PATH": "/usr/bin:/bin"},
            pass_fds=(program, to_info, *files.values()),
            bufsize=0,
            start_new_session=True,
            **pipes,
        )
        assert bwrap.stdin
        assert bwrap.stdout
        assert bwrap.stderr
        self._undo.callback(bwrap.wait)
        self._undo.callback(bwrap.stdin.close)
        os.close(to_info)
        with suppress(BrokenPipeError):
            bwrap.stdin.write(b"?")
        if not bwrap.stdout.read(1):  # `cat` repeats it once all is mounted
            raise OSError("; ".join(bwrap.stderr.read().decode(errors="replace").splitlines()))
        with open(info, "rb") as file:
            pid = json.load(file)["child-pid"]
        self._first = pidfd_open(pid)
        self._ptmx = f"/proc/{pid}/root/dev/pts/ptmx"
        self._undo.callback(self._kill)
        kinds = ["net", "pid", "ipc", "mnt"]
        if os.geteuid():
            kinds.append("user")
        for kind in kinds:
            self._namespaces[kind] = os.open(f"/proc/{pid}/ns/{kind}", os.O_RDONLY)
        self._namespaces["root"] = os.open(f"/proc/{pid}/root", os.O_PATH | os.O_DIRECTORY)

    def _kill(self) -> None:
        with suppress(ProcessLookupError):
            pidfd_send_signal(self._first, signal.SIGKILL)  # the kernel kills the other processes with it
        if self._pid:
            os.waitpid(self._pid, 0)  # process 1 cannot end until the command is reaped

    def _connect(self, offload: bool) -> None:
        user = self._namespaces.get("user")
        if user:  # bubblewrap may have nested a second user namespace in the one that owns the network
            owner = fcntl.ioctl(self._namespaces["net"], _NS_GET_USERNS)
            self._namespaces["owner"] = owner
            if os.fstat(owner).st_ino == os.fstat(user).st_ino:
                del self._namespaces["user"]
            join(self._namespaces, "owner")
        join(self._namespaces, "net")
        join(self._namespaces, "pid")
        with veth.make(offload=offload) as link, socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as near:
            near.bind((veth.NEAR, 0))
            send(self._channel, near.getsockname()[4].hex(), [link.fileno()])

    def _serve(self) -> int:
        """Answer the main process's requests and report the command's stops, until the command has ended.
        Return the command's waitpid status.
        """
        self._signals, wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_SETMASK, _FROM_TERMINAL)
        while True:
            self._step()
            if not self._pid:
                continue
            changed, status = os.waitpid(self._pid, os.WNOHANG | os.WUNTRACED | os.WCONTINUED)
            self._check_hidden()
            if not changed:
                continue
            self._is_stopped = os.WIFSTOPPED(status)
            if self._is_stopped:
                self._report_stop(status)
            elif not os.WIFCONTINUED(status):
                self._pid = 0
                return status

    def _check_hidden(self) -> None:
        for path in filter(self._is_visible, self._hidden):
            self._error = f"--hide {path}: it was replaced, and so became visible (start again)"
            with suppress(ProcessLookupError):
                pidfd_send_signal(self._first, signal.SIGKILL)

    def _is_visible(self, path: Path) -> bool:
        """Return whether the command sees the machine's file at this path, or keeps us from finding out."""
        try:
            inside = os.lstat(path.relative_to("/"), dir_fd=self._namespaces["root"])
            return os.path.samestat(inside, path.lstat())
        except OSError as error:
            return not isinstance(error, FileNotFoundError)

    def _step(self) -> None:
        """Wait for SIGCHLD or for a request of the main process, and carry out the request. If another
        process has continued the stopped command, also send SIGCONT to the main process, and wait at most
        `_WAKE_S`. That is also the longest wait while there are hidden paths to check.
        """
        timeout = _WAKE_S if self._hidden else None
        if self._awaits_resume and not self._is_stopped:
            # Another process has continued the command. We repeat this: the main one may be about to stop.
            pidfd_send_signal(self._main, signal.SIGCONT)
            timeout = _WAKE_S
        ready = self._wait([self._signals, self._sockets, self._channel], timeout)
        if self._signals in ready:
            os.read(self._signals, 4096)
        if self._sockets in ready:
            self._open_socket(*receive(self._sockets)[0])
        if self._channel in ready:
            request, fds = receive(self._channel)
            match request:
                case ["open_terminal"]:
                    self._open_terminal()
                case ["start", numbers, in_foreground]:
                    self._start(dict(zip(numbers, fds, strict=True)), in_foreground)
                case ["foreground", in_foreground]:
                    self._set_foreground(in_foreground)
                case ["resume"]:
                    self._resume()

    def _wait(self, sources: list[Any], timeout: float | None = None) -> list[Any]:
        """Wait until one of `sources` is readable or `timeout` seconds have passed, and return the readable
        ones.

        Raise EOFError when the main process has ended. Its pidfd shows that. The socket to it would not,
        while a child that a handler has forked has a copy of the other end.
        """
        ready = select.select([*sources, self._main], [], [], timeout)[0]
        if self._main in ready:
            raise EOFError
        return ready

    def _open_socket(self, family: int, port: int) -> None:
        try:
            with socket.socket(family) as sock:
                if port:
                    sock.bind(("127.0.0.1" if family == socket.AF_INET else "::1", port))
                    sock.listen(socket.SOMAXCONN)
                send(self._sockets, 0, [sock.fileno()])
        except OSError as error:
            send(self._sockets, error.errno)

    def _open_terminal(self) -> None:
        """Open a pseudoterminal in the sandbox, and send its master and slave to the main process.

        This is allowed only before the command starts, which could change where the path of ptmx leads.
        """
        assert not self._pid
        master = os.open(self._ptmx, os.O_RDWR | os.O_NOCTTY)
        fcntl.ioctl(master, _TIOCSPTLCK, bytes(4))
        slave = open_slave(master)
        if "owner" not in self._namespaces:
            os.fchown(slave, self._confinement.user.uid, self._confinement.user.gid)
        send(self._channel, None, [master, slave])
        os.close(master)
        if self._terminal is None:
            fcntl.ioctl(slave, termios.TIOCSCTTY, 0)
            self._terminal = slave
        else:
            os.close(slave)

    def _start(self, streams: Mapping[int, int], in_foreground: bool) -> None:
        streams = {number: self._read_only(number, fd) for number, fd in streams.items()}
        self._has_started = True
        ours, theirs = pair()
        self._pid = os.fork()
        self._foreground_group = self._pid
        if not self._pid:
            try:
                os.setpgid(0, 0)
                if self._terminal is not None and in_foreground:
                    os.tcsetpgrp(self._terminal, os.getpgrp())
                self._command.enter(self._namespaces)
                listener = seccomp.restrict_command(unix_sockets=self._confinement.unix_sockets)
                send(theirs, None, listener)
                self._command.become(streams, self._env)
            except BaseException as error:  # noqa: BLE001 - it must not return into the launcher's code
                with suppress(OSError):
                    send(theirs, {"error": f"enter the sandbox: {error}"})
            finally:
                os._exit(CANNOT_RUN)
        theirs.close()
        for fd in streams.values():
            os.close(fd)
        _, listeners = receive(ours)
        send(self._channel, self._pid, listeners)

    def _read_only(self, number: int, fd: int) -> int:
        """Return the descriptor that the command gets in place of `fd`. For an input file, that is a new one
        from the file's read-only mount, and the caller's descriptor gets its position at the end.
        """
        if number not in self._confinement.inputs:
            return fd
        name = input_path(number).relative_to("/")
        try:
            new = os.open(name, os.O_RDONLY | os.O_NONBLOCK, dir_fd=self._namespaces["root"])
        except OSError as error:
            raise RunError(f"open the file of descriptor {number}: {error.strerror} (use a pipe)") from None
        if not os.path.sameopenfile(fd, new):
            raise RunError(f"the file of descriptor {number} was replaced (use a pipe)")
        os.set_blocking(new, True)
        os.lseek(new, os.lseek(fd, 0, os.SEEK_CUR), os.SEEK_SET)
        self._undo.callback(lambda: os.lseek(fd, os.lseek(new, 0, os.SEEK_CUR), os.SEEK_SET))
        return os.dup(new)

    def _set_foreground(self, in_foreground: bool) -> None:
        if self._terminal is None:
            return
        with suppress(OSError):  # after a hangup, or the command's end
            current = os.tcgetpgrp(self._terminal)
            if not in_foreground and current != os.getpgrp():
                self._foreground_group = current  # perhaps a job of a shell in the sandbox
                os.tcsetpgrp(self._terminal, os.getpgrp())
            elif in_foreground and current == os.getpgrp():
                try:
                    os.tcsetpgrp(self._terminal, self._foreground_group)
                except OSError:  # that job has ended
                    os.tcsetpgrp(self._terminal, self._pid)

    def _report_stop(self, status: int) -> None:
        self._set_foreground(False)
        if os.WSTOPSIG(status) in (signal.SIGTTIN, signal.SIGTTOU):
            self._foreground_group = self._pid
        if not self._awaits_resume:
            self._awaits_resume = True
            send(self._channel, status)

    def _resume(self) -> None:
        self._awaits_resume = False
        if self._is_stopped:
            self._is_stopped = False
            with suppress(ProcessLookupError):
                os.killpg(os.getpgid(self._pid), signal.SIGCONT)
