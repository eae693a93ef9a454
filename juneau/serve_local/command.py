"""The parent process of `juneau serve --local`, which supervises the workers that run the service.

A user's handler may block its event loop, and --reload needs a new process to load changed code. Neither may
make Ctrl-C useless or refuse a client. So this process runs none of the user's code, and it owns the
listening sockets, which outlive each worker.

A worker reports the ports of its service over a socket pair, and gets the listening sockets back over it.
When the sources change, a new worker starts beside the old one. The old one is told to drain only after the
new one has its sockets; if the new one fails to load, the old one goes on serving.

A change must keep that order, must never import the service here, and must end all workers at exit.
"""

from __future__ import annotations

import asyncio
import errno
import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final, TypeAlias

from juneau.base import last_data
from juneau.base.asyncio_helpers import first_of
from juneau.base.foreground import run_with
from juneau.model.cluster import CLUSTER_DOMAIN
from juneau.model.ids import Protocol
from juneau.netstack.capture import Capture
from juneau.serve_local import LocalError, task_socket, worker
from juneau.serve_local.relay import LOCALHOST, listen
from juneau.services import ServiceError
from juneau.services.limits import GRACE_S, STOP_GRACE_S, TRIAL_S

Port: TypeAlias = tuple[Protocol, int]

ONLY_PORT: Final = 0
"""The key that stands for the service's port in the mapping of service ports to local ports, if --local-port
is given as LOCAL instead of LOCAL:PORT. That is allowed only if the service has one port number.
"""


def serve(
    config: worker.Config, local_ports: Mapping[int, int], command: str | None, capture: Path | None
) -> int:
    """Serve until the shell command `command` ends, or a signal arrives. Return the exit status.

    `local_ports` maps a port of the service to the local port, where 0 means any free one. `capture` is the
    pcapng file to write. Raise ServiceError if the service cannot be loaded or started. Raise LocalError if a
    port or the capture file cannot be opened, or if the worker dies.
    """
    with ExitStack() as undo:
        if capture is not None:
            try:
                fd = os.open(capture, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND, 0o600)
                undo.callback(os.close, fd)
                Capture(lambda block: os.write(fd, block)).observer(worker.VPC)
            except OSError as error:
                raise LocalError(f"write {capture}: {str(error.strerror).lower()}") from None
            config = config._replace(capture_fd=fd)
        config = config._replace(tasks_fd=undo.enter_context(task_socket.listening()))
        return asyncio.run(_Supervisor(config, _Listeners(local_ports, undo), command).run())


class _Listeners:
    def __init__(self, local_ports: Mapping[int, int], undo: ExitStack) -> None:
        self._local = dict(local_ports)
        self._undo = undo
        self.sockets: dict[Port, socket.socket] = {}

    def open(self, ports: Sequence[Port]) -> None:
        """Listen at 127.0.0.1 for each of the service's `ports` that has no socket yet. TCP and UDP with the
        same number get the same local port.
        """
        numbers = dict.fromkeys(number for _, number in ports)
        has = f"the service listens at {', '.join(map(str, numbers))}"
        if ONLY_PORT in self._local:
            if len(numbers) > 1:
                raise ServiceError(f"--local-port: {has} (write LOCAL:PORT for each)")
            self._local[ports[0][1]] = self._local.pop(ONLY_PORT)
        if not self.sockets:
            for unknown in self._local.keys() - numbers:
                print(f"warning: --local-port: {has}, not at {unknown}", file=sys.stderr)
        for number in numbers:
            self._open(number, [port for port in ports if port[1] == number and port not in self.sockets])

    def _open(self, number: int, ports: Sequence[Port]) -> None:
        wanted = self._local.get(number, number)
        local = wanted
        with ExitStack() as opened:
            try:
                for port in ports:
                    self.sockets[port] = opened.enter_context(listen(port[0], local))
                    local = self.sockets[port].getsockname()[1]
            except OSError as error:
                if local != wanted and error.errno == errno.EADDRINUSE:  # it was free for one protocol only
                    self._open(number, ports)
                    return
                cause = os.strerror(error.errno or 0).lower()
                raise LocalError(
                    f"listen at {LOCALHOST}:{local}: {cause} (choose another: --local-port LOCAL:{number})"
                ) from None
            self._local[number] = local
            self._undo.enter_context(opened.pop_all())

    def describe(self, ports: Sequence[Port]) -> str:
        return ", ".join(f"{LOCALHOST}:{self._local[number]}/{proto.name.lower()}" for proto, number in ports)

    def variables(self, pod_env: Mapping[str, str]) -> dict[str, str]:
        """Return the environment variables for the command of --exec.

        They are JUNEAU_PORT, the local port for the lowest of the service's ports, and the variables
        `pod_env` that the service gives to Pods, rewritten to point at 127.0.0.1 and the local ports.
        """

        def local(found: re.Match[str]) -> str:
            return f"{LOCALHOST}:{self._local.get(int(found[1]), found[1])}" if found[1] else LOCALHOST

        return {"JUNEAU_PORT": str(self._local[min(number for _, number in self.sockets)])} | {
            name: re.sub(r"\{address\}(?::(\d+))?", local, value).replace("{domain}", CLUSTER_DOMAIN)
            for name, value in pod_env.items()
        }


class _Child:
    """A worker process. Each of its messages is put into `inbox`, paired with this object. The last one is
    `["exit", status]`.
    """

    def __init__(self, config: worker.Config, inbox: asyncio.Queue[tuple[_Child, Any]]) -> None:
        self._channel, theirs = socket.socketpair()
        self._has: set[Port] = set()
        program = [sys.executable, "-P", "-u", "-m", worker.__name__]
        fds = [fd for fd in (theirs.fileno(), config.capture_fd, config.tasks_fd) if fd is not None]
        # Ctrl-C is for this process. Blocked in the worker, because servers may install a handler for it.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            arguments = [json.dumps(config), str(fds[0]), str(os.getpid())]
            self.process = subprocess.Popen([*program, *arguments], pass_fds=fds)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            theirs.close()
        self.reading = asyncio.create_task(self._read(inbox))

    async def _read(self, inbox: asyncio.Queue[tuple[_Child, Any]]) -> None:
        reader, writer = await asyncio.open_unix_connection(sock=self._channel, limit=1 << 24)
        with suppress(ConnectionError):
            async for line in reader:
                inbox.put_nowait((self, json.loads(line)))
        writer.close()
        inbox.put_nowait((self, ["exit", await asyncio.to_thread(self.process.wait)]))

    async def give(self, sockets: Mapping[Port, socket.socket]) -> None:
        while missing := sockets.keys() - self._has:
            port = missing.pop()
            try:
                socket.send_fds(self._channel, [worker.PORT.pack(*port)], [sockets[port].fileno()])
                self._has.add(port)
            except BlockingIOError:
                await asyncio.sleep(0.01)
            except OSError:  # its exit is reported next
                return

    def drain(self) -> None:
        with suppress(OSError):
            self._channel.send(bytes(worker.PORT.size))

    def deliver(self) -> None:
        with suppress(OSError):
            self._channel.send(worker.DELIVER)

    async def stop(self) -> None:
        with suppress(OSError):
            self._channel.shutdown(socket.SHUT_WR)
        try:
            await asyncio.wait([self.reading], timeout=GRACE_S + STOP_GRACE_S)
        finally:
            self.process.kill()
            self.process.wait()


class _Supervisor:
    def __init__(self, config: worker.Config, listeners: _Listeners, command: str | None) -> None:
        self._config = config
        self._listeners = listeners
        self._command = command
        self._inbox: asyncio.Queue[tuple[_Child, Any]] = asyncio.Queue()
        self._children: list[_Child] = []
        """The workers that have not exited, the oldest first."""
        self._serving: _Child | None = None
        self._ready = asyncio.Event()
        self._variables: dict[str, str] = {}
        self._status = 0
        self._delivery: asyncio.Queue[str] | None = None
        """After the command's end, the worker's answers to `worker.DELIVER`."""

    async def run(self) -> int:
        interrupted = asyncio.Event()

        def on_signal(number: int) -> None:
            if not self._ready.is_set():
                self._status = 128 + number
            if interrupted.is_set():  # a second signal does not wait for the workers
                for child in self._children:
                    child.process.kill()
            interrupted.set()

        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            asyncio.get_running_loop().add_signal_handler(number, on_signal, number)
        try:
            await first_of(self._supervise(), self._run_command(), interrupted.wait())
        finally:
            await asyncio.gather(*(child.stop() for child in self._children))
        return self._status

    async def _run_command(self) -> None:
        await self._ready.wait()
        if self._command is None:
            await asyncio.Event().wait()
        else:
            self._status = await run_with(["sh", "-c", self._command], self._variables)
            task = asyncio.current_task()
            is_ending = task is not None and task.cancelling()  # `run_with` returns in that case too
            if self._status == 0 and self._serving is not None and not is_ending:
                await self._deliver(self._serving)

    async def _deliver(self, child: _Child) -> None:
        """Wait until the service has read what the command has sent. Raise LocalError if it stops reading."""
        self._status = 128 + signal.SIGINT  # if a signal ends the wait
        self._delivery = asyncio.Queue()
        child.deliver()
        state = "moving"
        with suppress(TimeoutError):  # a handler blocks the worker
            while state == "moving":
                async with asyncio.timeout(last_data.STALL_S):
                    state = await self._delivery.get()
        if state != "done":
            raise LocalError("the service has stopped reading, so it may lack some data of the command")
        self._status = 0

    async def _supervise(self) -> None:
        self._children.append(_Child(self._config, self._inbox))
        while True:
            child, message = await self._inbox.get()
            is_current = child in (self._serving, self._children[-1])
            match message:
                case "ports", name, ports, pod_env if is_current and self._delivery is None:
                    await self._serve(child, name, [(Protocol(proto), n) for proto, n in ports], pod_env)
                case "problem", text:
                    if self._serving is None:
                        raise ServiceError(text)
                    print(f"error: {text} (the previous version still serves)", file=sys.stderr)
                case "delivery", state if self._delivery is not None:
                    self._delivery.put_nowait(state)
                case ["outdated"] if self._delivery is None:
                    self._children.append(_Child(self._config._replace(trial_s=TRIAL_S), self._inbox))
                    if child is not self._serving:
                        child.drain()
                case "exit", status:
                    if is_current:
                        how = f"status {status}" if status >= 0 else f"signal {-status}"
                        raise LocalError(f"serve {self._config.reference.name}: its process ended with {how}")
                    self._children.remove(child)

    async def _serve(self, child: _Child, name: str, ports: list[Port], pod_env: Mapping[str, str]) -> None:
        is_news = self._serving is not child or not self._listeners.sockets.keys() >= set(ports)
        self._listeners.open(ports)
        await child.give(self._listeners.sockets)  # also those of earlier versions, whose clients it resets
        if self._serving is not None and self._serving is not child:
            self._serving.drain()
        self._serving = child
        self._variables = self._listeners.variables(pod_env)
        line = f"{name} answers at {self._listeners.describe(ports)}"
        if is_news and self._command is None:
            print(line, flush=True)
        elif is_news:
            print(f"juneau: {line}", file=sys.stderr, flush=True)
        self._ready.set()
