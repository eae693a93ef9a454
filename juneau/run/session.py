"""One run, from making the sandbox to the command's exit.

Loading the gateway takes longer than everything else, and on a busy machine longer than a resolver waits. So
the gateway is loaded before the command starts, unless the command can reach no name. In that case, the
command's first packet loads it.
"""

from __future__ import annotations

import asyncio
import importlib
import os
import re
import resource
import signal
import socket
from collections.abc import Callable, Collection, Coroutine, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, closing, suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from juneau.linux import glibc_heap
from juneau.linux.libc import raise_file_limit
from juneau.run import CONNECTIONS, FAILED, Network, RunError, Served, advice, say
from juneau.run.gateway import authorities, loopback
from juneau.run.gateway.uploads import Uploads
from juneau.run.gateway.watchdog import Watchdog
from juneau.run.keys import Keys
from juneau.run.sandbox import environment, etc_files, privileges
from juneau.run.sandbox.command import NOT_FOUND
from juneau.run.sandbox.confinement import Confinement
from juneau.run.sandbox.forks import own_signal_handler
from juneau.run.sandbox.job import Job
from juneau.run.sandbox.launcher import Launcher
from juneau.run.sandbox.streams import Streams
from juneau.run.sandbox.write_guard import WriteGuard

if TYPE_CHECKING:
    from juneau.run.gateway.gateway import Gateway

_GIT_HAS_FAILED: Final = 128


class Outcome(NamedTuple):
    status: int
    """The command's `Popen.returncode`, unless its last data was not delivered: see `_deliver`."""
    learned: Sequence[str]


def run(command: Sequence[str], streams: Streams, confinement: Confinement, network: Network) -> Outcome:
    """Run the command in the sandbox. When it has ended, return its status and the names that --learn has
    recorded.

    Raises RunError if the sandbox or the command cannot be set up, LoadError if a handler of --serve cannot
    be loaded, and ServiceError if one cannot start.
    """
    uploads = Uploads()

    @cache
    def gateway() -> Gateway:
        from juneau.run.gateway.gateway import Gateway

        return Gateway(network, uploads, undo, users_cas, confinement.env)

    users_cas = authorities.of_user(confinement.env)
    files, callers_env = _callers_files(confinement, network, users_cas)
    for number, path, found in streams.input_files():
        confinement.protect_input(number, path, found)
    needed = [*_directories_of(network.handlers)]
    if network.keys:
        needed += [path.absolute() for path in _callers_authorities()]
    if not privileges.can_make_namespaces():
        privileges.drop(confinement, needed)
    with ExitStack() as undo:
        launcher = undo.enter_context(closing(Launcher(confinement, command, offload=not network.impairment)))
        published = [(undo.enter_context(_listen(outer)), inner) for outer, inner in network.published]
        if not privileges.can_make_namespaces():  # so the sandbox has a user namespace
            files |= etc_files.for_ssh(confinement.paths)
        privileges.drop(confinement, needed)
        raise_file_limit(4 * CONNECTIONS)
        confinement.prepare_home()
        hints = [*advice.for_files(confinement), *streams.hints]
        warnings, more_hints = environment.advice_on_activated(confinement.paths, command)
        confinement.warnings += warnings
        hints += more_hints
        git_hints = [*advice.for_commits(confinement)]
        if network.keys or network.proxies.addresses:
            from juneau.run.keys import key_files

            key_files.check(network.keys or Keys(), network.proxies, confinement)
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a core file would land where the command reads
        if network.keys:
            confinement.warnings += _unreadable_authorities()
        advice.check_hidden(confinement)  # the guard would deny us the index
        guard = _guard(confinement, network)
        env: dict[str, str] = {}
        is_early = bool(
            network.allowed or network.served or network.keys or network.capture or network.learns
        )
        if is_early:
            files |= gateway().files
            env = gateway().env
            callers_env |= gateway().git_env
            confinement.warnings += gateway().warnings
            for path in gateway().own_files:
                guard.protect(path)
        _warn(confinement, network, env)
        launcher.prepare(guard.seal(), files, callers_env | env)

        async def main() -> int:
            job = Job(launcher, streams)
            watchdog = Watchdog(job, is_needed=bool(network.handlers))
            async with AsyncExitStack() as stack:
                sock, mac = launcher.link()
                stack.enter_context(sock)
                if is_early:
                    await stack.enter_async_context(gateway().on(sock, mac, watchdog.expect_exit))
                _relay_ports(launcher, published, network.opened, uploads, stack)
                running = _in_background(stack, job.run())
                if not is_early and await _has_packet(sock, running):
                    await stack.enter_async_context(gateway().on(sock, mac, watchdog.expect_exit))
                return await _deliver(uploads, network, await running)

        # The proxy of --key needs the loop of services too, because uvloop's TLS can cut a download.
        status = _run_loop(main, for_services=bool(network.handlers or network.keys))
    if status == NOT_FOUND:
        hints += [f"the profile names {each}, which does not exist" for each in confinement.missing]
    if status == _GIT_HAS_FAILED or re.search(r"\bgit\b", " ".join(command)):
        hints += git_hints
    if status > 0:
        for hint in hints:
            say(hint)
    if not launcher.is_git_checked:
        status = status or FAILED
    if network.learns:
        return Outcome(status, gateway().learned())
    return Outcome(status, ())


def _callers_files(
    confinement: Confinement, network: Network, users_cas: list[bytes]
) -> tuple[dict[str, bytes], dict[str, str]]:
    """Return the files and variables that give the command the caller's terminal description and CAs. Remove
    the variables of --env whose CAs are in a file of ours instead.
    """
    files, env = environment.own_terminfo(confinement.env.get("TERM", ""), confinement.paths)
    replaced: Collection[str] = authorities.VARIABLES  # by those of the gateway's `Trust`
    if not (network.keys or any(each.tls_ports for each in network.served)):
        bundle, replaced = authorities.without_own_authority(users_cas, confinement.env, confinement.paths)
        files |= bundle
        env |= replaced
    for name in replaced:
        confinement.env.pop(name, None)
    return files, env


async def _deliver(uploads: Uploads, network: Network, status: int) -> int:
    """Deliver the last data of a command that has ended with `status`, and return the status of the run.

    That is FAILED in place of 0 if data is lost, and -SIGINT if Ctrl-C ends the wait.
    """
    loop = asyncio.get_running_loop()
    delay_s = network.impairment.delay / 1e6 if network.impairment else 0
    delivering = asyncio.create_task(uploads.deliver(delay_s, has_failed=status != 0))
    with ExitStack() as undo:
        if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:
            undo.enter_context(
                own_signal_handler(signal.SIGINT, lambda *_: loop.call_soon_threadsafe(delivering.cancel))
            )
        await asyncio.wait([delivering])
    if delivering.cancelled():
        return -signal.SIGINT
    return status if delivering.result() else status or FAILED


def _run_loop(main: Callable[[], Coroutine[Any, Any, int]], *, for_services: bool) -> int:
    """Run `main` in a new event loop, and return its result. Raise RunError if a thread cannot start.

    `for_services` selects the kind of loop that services, such as the handlers of --serve, need. Otherwise it
    is a plain uvloop or asyncio loop.
    """
    glibc_heap.keep_buffers()
    with asyncio.Runner(loop_factory=lambda: _new_loop(for_services=for_services)) as runner:
        try:
            return runner.run(main())
        except RuntimeError as error:
            if str(error) != "can't start new thread":  # this error has no type of its own
                raise
            raise RunError("start a thread: too many processes, or no memory (see ulimit)") from None


def _directories_of(handlers: Sequence[Served]) -> Iterator[Path]:
    for each in handlers:
        from juneau.services.references import ServiceReference

        directory = ServiceReference(each.target).directory
        if directory:
            yield directory


def _callers_authorities() -> dict[Path, str]:
    """Return the files and directories of CAs that the caller's variables name, each with its variable."""
    found = {}
    for variable in ("SSL_CERT_FILE", "SSL_CERT_DIR"):
        for path in filter(None, os.environ.get(variable, "").split(":")):
            found[Path(path)] = variable
    return found


def _unreadable_authorities() -> Iterator[str]:
    """Yield a warning for each such path that juneau cannot read. OpenSSL skips it without an error."""
    for path, variable in _callers_authorities().items():
        if not os.access(path, os.R_OK):
            yield f"--key: {variable} names {path}, which is missing or not readable, so it adds no CAs"


def _guard(confinement: Confinement, network: Network) -> WriteGuard:
    guard = WriteGuard(confinement.for_guard(), confinement.home)
    for profile in confinement.profiles:
        if not guard.protect(profile):
            raise RunError(
                f"--profile {profile}: the command could replace a symbolic link (name its target)"
            )
    if network.keys:
        # OpenSSL reads these past the guard. If the command added a CA, another server could get a key.
        for path, variable in _callers_authorities().items():
            if not guard.protect(path):
                remedy = f"set {variable} to a path outside the directories that the command can write"
                raise RunError(f"--key: the command could change {path}, which {variable} names ({remedy})")
    if network.handlers:
        from juneau.run.gateway import handler_files

        handler_files.guard_imports(guard, [each.target for each in network.handlers])
    return guard


def _warn(confinement: Confinement, network: Network, env: Mapping[str, str]) -> None:
    for line in confinement.warnings:
        say(line)
    option = "--key" if network.keys else "--serve"
    for name in sorted(env.keys() & confinement.env.keys()):
        say(f"with --env {name}, a program may not trust the certificate of {option}")
    if (network.impairment or network.capture) and (network.published or network.opened):
        say("ports of loopback bypass the link, and so --delay, --loss, --rate and --capture")


def _listen(port: int) -> socket.socket:
    try:
        return socket.create_server(("127.0.0.1", port), backlog=socket.SOMAXCONN)
    except OSError as error:
        cause = os.strerror(error.errno or 0).lower()
        raise RunError(f"--publish: listen at 127.0.0.1:{port}: {cause} (write OTHER:{port})") from None


def _new_loop(*, for_services: bool) -> Any:
    if for_services:
        from juneau.worker.servers.loop import new_loop

        return new_loop()
    try:
        return importlib.import_module("uvloop").Loop()
    except ImportError:
        return asyncio.SelectorEventLoop()


async def _has_packet(sock: socket.socket, running: asyncio.Task[int]) -> bool:
    """Wait until the command's first packet arrives at the packet socket `sock`, or the task `running` ends
    with the command. Return whether there is a packet, and leave it unread.
    """
    loop = asyncio.get_running_loop()
    either = asyncio.Event()
    loop.add_reader(sock.fileno(), either.set)
    running.add_done_callback(lambda _: either.set())
    await either.wait()
    loop.remove_reader(sock.fileno())
    with suppress(BlockingIOError):
        return bool(sock.recv(64, socket.MSG_PEEK | socket.MSG_DONTWAIT))
    return False


def _relay_ports(
    launcher: Launcher,
    published: Sequence[tuple[socket.socket, int]],
    opened: Sequence[tuple[int, int]],
    uploads: Uploads,
    undo: AsyncExitStack,
) -> None:
    for listener, port in published:
        _in_background(undo, loopback.relay(listener, launcher.socket, port, uploads, is_published=True))
    for inner, outer in opened:
        listeners = [launcher.socket(socket.AF_INET, inner)]
        with suppress(OSError):  # the kernel has no IPv6
            listeners.append(launcher.socket(socket.AF_INET6, inner))
        for listener in listeners:
            undo.enter_context(listener)
            _in_background(undo, loopback.relay(listener, socket.socket, outer, uploads, is_published=False))


def _in_background(undo: AsyncExitStack, work: Any) -> asyncio.Task[Any]:
    task = asyncio.create_task(work)
    undo.push_async_callback(asyncio.wait, [task])
    undo.callback(task.cancel)
    return task
