"""The node daemon's end of the channel to one worker process, which runs services.

The daemon sends the process its view, the model of the cluster's objects, and then each change of it. Every
such message counts as a change, and the process reports how many it has applied. The daemon also sends
diagnostic requests, whose responses are lists of JSON values (rows).
"""

from __future__ import annotations

import asyncio
import json
import logging
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from math import inf
from typing import Any, Final, NamedTuple, Self

from juneau.base.asyncio_helpers import first_of
from juneau.model.cluster import ClusterView, Item
from juneau.netstack.observer import Observer
from juneau.netstack.types import Path
from juneau.node.workers.throttle import Throttle
from juneau.packetplane import ReturnPath
from juneau.worker_protocol import messages
from juneau.worker_protocol.attachment import ProcessStatus

log = logging.getLogger(__name__)

ANSWER_S: Final = 1.0
"""The shortest wait for a worker's response, in seconds. It ends then only if the worker is blocked."""
LONGEST_S: Final = 5.0
"""The longest wait for a worker's response. It is less than the 10 s for which CLI commands and Prometheus
wait for the daemon.
"""
_STEP_S: Final = 0.1
_PING_S: Final = 1.0
_MOST_UNANSWERED: Final = 10
"""A process whose event loop runs counts as hung if it has not answered a ping after this many `_PING_S`."""
_ITEMS: Final = 100
"""The most cluster objects in one message, when the whole cluster is sent to a worker."""
_MOST_UNSENT: Final = 256 << 20
"""If more bytes than this wait for a worker that does not read, the daemon disconnects it."""
_QUESTION_S: Final = 30.0
"""The timeout of a diagnostic query, in seconds. The service may have to wait for an upstream server."""
_MOST_ROWS: Final = 200_000
_MOST_COUNTER_BYTES: Final = 32 << 20
_MOST_MISSED: Final = 1 << 32


class NoAnswer(Exception):
    """The worker does not run, or has not responded in time."""


class CaptureSink(NamedTuple):
    """Gets the packets that the stacks of workers send and receive."""

    see: Observer
    miss: Callable[[Path, int], None]
    """A callback that gets the handle (`Path`) of a Pod's interface, and how many of that interface's packets
    a worker has left out of the packet capture because the daemon read too slowly.
    """


class Streams(NamedTuple):
    """The daemon's end of a channel, and the descriptor of the process's end."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    other_end: int

    @classmethod
    async def open(cls, theirs: ExitStack) -> Self:
        """`theirs` closes the process's end."""
        ours, other = socket.socketpair()
        theirs.enter_context(other)
        return cls(*await asyncio.open_unix_connection(sock=ours), other.fileno())


class _Response:
    """The rows that have arrived for one request."""

    def __init__(self, most_bytes: float) -> None:
        self.rows: list[Any] = []
        self.done: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        """A future whose result is why the response is incomplete, or "" if it is complete."""
        self._room = most_bytes

    def add(self, rows: list[Any], size: int) -> None:
        self._room -= size
        if self._room < 0:
            self.end("its response is too long")
        elif len(self.rows) < _MOST_ROWS:
            self.rows += rows

    def end(self, problem: str = "") -> None:
        if not self.done.done():
            self.done.set_result(problem)

    def result(self) -> list[Any]:
        problem = self.done.result()
        if problem:
            raise NoAnswer(problem)
        return self.rows


class ChannelToWorker:
    def __init__(
        self,
        name: str,
        streams: Streams,
        handle: Callable[[messages.Report], None],
        path_of: Callable[[int], ReturnPath | None],
        status: Callable[[], ProcessStatus],
        throttle: Throttle,
        pack: Callable[[messages.Command], bytes] = messages.packed,
    ) -> None:
        """`handle` is called with each decoded message from the worker that this class does not fully handle
        itself. If it raises, the message counts as invalid and `listen` returns.

        `path_of` returns the return path for an ifindex, for captured packets. `status` returns what the
        process's parent knows about it.
        """
        self.fault = ""
        """Why the daemon has hung up, or ""."""
        self.last_counters: list[Any] | None = None
        """The rows of counters that the process has sent before its exit, if it has."""
        self._watcher: CaptureSink | None = None
        self._name = name
        self._reader, self._writer, _ = streams
        self._status = status
        self._throttle = throttle
        self._pack = pack
        self._is_hung_up = asyncio.Event()
        self._written = 0
        self._has_answered_ping = True
        self._handle = handle
        self._path_of = path_of
        self._waiting: list[bytes] | None = None
        """The changes that are held back while the whole view is being sent, or None at other times."""
        self._view: ClusterView | None = None
        """The cluster view that the process has been sent or is being sent, or None if there is none yet."""
        self._sent = 0
        self._followed = 0
        """The number of changes that the process has applied."""
        self._complete_at = 0
        """The count of sent changes at which the initial view was complete, or 0 until it has been sent. The
        process is ready once it has applied that many.
        """
        self._questions = {messages.LAST_COUNTERS: _Response(_MOST_COUNTER_BYTES)}
        self._asked = messages.LAST_COUNTERS
        self._longest_s = LONGEST_S
        """The wall-clock timeout for the next `ask`, in seconds. It is 5, but 1 while the latest request has
        timed out, so that a CLI command with several requests does not wait long for each. The request
        "question", a diagnostic query to a service, always has 30 s.
        """

    @property
    def is_idle(self) -> bool:
        """Whether the services have applied all changes."""
        return self._waiting is None and self._sent == self._followed > 0

    @property
    def is_ready(self) -> bool:
        """Whether the services have applied their initial view."""
        return 0 < self._complete_at <= self._followed

    @property
    def sent(self) -> int:
        """The number of changes that have been sent to the process."""
        return self._sent

    def has_applied(self, changes: int) -> bool:
        return self.is_ready and self._followed >= changes

    def write(self, message: messages.Command) -> None:
        self._write(self._pack(message))

    def _write(self, packed: bytes) -> None:
        if self._writer.is_closing():  # the process has just exited
            return
        if self._unsent() > _MOST_UNSENT:
            self.hang_up("it does not read what the daemon sends")
        else:
            self._writer.write(packed)
            self._written += len(packed)

    def hang_up(self, fault: str = "") -> None:
        """End the connection. `listen` then returns `fault`."""
        if fault and not self.fault:
            log.error("worker %s is disconnected: %s", self._name, fault)
            self.fault = fault
        self._is_hung_up.set()
        self._writer.transport.abort()

    # The cluster

    def forget_view(self) -> None:
        """Forget which cluster view was sent, because a new `Node` object, with a view of its own, takes over
        the running process. The process counts as not ready until it has applied that view.
        """
        self._view = None
        self._waiting = None
        self._complete_at = 0

    def send_change(self, packed: bytes) -> None:
        if self._waiting is not None:
            self._waiting.append(packed)
        elif self._view is not None:
            self._count_and_write(packed)

    def _count_and_write(self, packed: bytes) -> None:
        self._sent += 1
        self._write(packed)

    async def send_view(self, current: Callable[[], ClusterView], is_wanted: Callable[[Item], bool]) -> None:
        """Send the process the wanted objects of the cluster view that `current` returns, in batches. If
        `current` returns another view afterwards, send that too.

        Do nothing if the process already has that view, the view is not synced yet, or another call is still
        sending.
        """
        while self._waiting is None and current() is not self._view and current().synced:
            view = current()
            self._view = view
            self._waiting = []
            fields = messages.ViewFields(*(getattr(view, key) for key in messages.ViewFields._fields))
            items = list(filter(is_wanted, view.items()))
            self._count_and_write(self._pack(("change", ("view", fields))))
            for place in range(0, len(items), _ITEMS):
                if self._writer.is_closing():
                    return
                self._count_and_write(self._pack(("change", ("items", items[place : place + _ITEMS]))))
                await asyncio.sleep(0)
            self._count_and_write(self._pack(("change", ("synced",))))
            if not self._complete_at:
                self._complete_at = self._sent
            waiting = self._waiting
            self._waiting = None
            for packed in waiting:
                self._count_and_write(packed)

    # Diagnostics

    async def ask(self, what: str, *arguments: object) -> list[Any]:
        """Send the request `what`, such as "status", to the worker, and return the rows of its response.
        Raises NoAnswer if the worker exits or does not respond in time.
        """
        loop = asyncio.get_running_loop()
        longest_s = _QUESTION_S if what == "question" else self._longest_s
        end = loop.time() + longest_s
        problem = ""
        with self._request(what, arguments, inf) as response:
            await asyncio.wait([response.done], timeout=ANSWER_S)
            while not response.done.done() and not problem:
                if self._status().is_blocked and what != "question":
                    problem = "its event loop is blocked"
                elif loop.time() >= end:
                    problem = f"it has not responded in {longest_s:g} s"
                else:
                    await asyncio.wait([response.done], timeout=_STEP_S)
        self._longest_s = ANSWER_S if problem else LONGEST_S
        response.end(problem)
        return response.result()

    async def ask_within(self, what: str, seconds: float, most_bytes: int) -> list[Any]:
        """Send the request `what`, such as "metrics", and return the rows of its response.

        It is for responses that depend on the code of the services. Raises NoAnswer if the response takes
        more than `seconds` or exceeds `most_bytes`, or the worker exits.
        """
        with self._request(what, (), most_bytes) as response:
            await asyncio.wait([response.done], timeout=seconds)
        response.end(f"it has not responded in {seconds:g} s")
        return response.result()

    @contextmanager
    def _request(self, what: str, arguments: tuple[object, ...], most_bytes: float) -> Iterator[_Response]:
        self._asked += 1
        number = self._asked
        self._questions[number] = _Response(most_bytes)
        try:
            self.write(("ask", number, what, arguments))
            yield self._questions[number]
        finally:
            del self._questions[number]

    def observe(self, watcher: CaptureSink | None) -> None:
        self._watcher = watcher
        self.write(("observe", watcher is not None))

    # What the process sends

    async def listen(self) -> str:
        """Handle messages until either side hangs up. Return `fault`."""
        try:
            await first_of(self._read(), self._notice_if_unread(), self._is_hung_up.wait())
        finally:
            self._writer.transport.abort()
            for response in self._questions.values():
                response.end("it has just exited")
        last = self._questions[messages.LAST_COUNTERS]
        self.last_counters = None if last.done.result() else last.rows
        return self.fault

    async def _read(self) -> None:
        while not self._is_hung_up.is_set():
            try:
                packed = await messages.read(self._reader)
                began = time.perf_counter()
                has_replied = self._receive(packed)
                await self._throttle.charge(began)
                if has_replied:  # a process that only asks must not fill the daemon's memory
                    await self._writer.drain()
            except (EOFError, ConnectionError):
                return
            except Exception as error:  # noqa: BLE001 - third-party code can send anything
                self.hang_up(f"it has sent an invalid message: {error!r:.200}")

    async def _notice_if_unread(self) -> None:
        """Hang up if the process's event loop runs, but the process does not read its channel.

        Time does not count while the process is silent, which is its parent's concern, while it works through
        a backlog, or while its answer may wait behind messages that we throttle.
        """
        unanswered = 0
        while unanswered < _MOST_UNANSWERED:
            if self._has_answered_ping:
                self._has_answered_ping = False
                unanswered = 0
                self.write(("ping",))
            unsent, written, pauses = self._unsent(), self._written, self._throttle.pauses
            await asyncio.sleep(_PING_S)
            reads_backlog = unsent and self._unsent() < unsent + self._written - written
            is_excused = self._status().is_silent or reads_backlog or self._throttle.pauses > pauses
            unanswered += not (is_excused or self._has_answered_ping)
        self.hang_up("it sends heartbeats, but does not read what the daemon sends")

    def _unsent(self) -> int:
        return self._writer.transport.get_write_buffer_size()

    def _receive(self, packed: bytes) -> bool:
        """Handle a message, and return whether the daemon has replied to it."""
        if messages.is_packet(packed):
            self._show(packed)
            return False
        message: messages.Report | None = messages.REPORTS.from_json(json.loads(packed))
        match message:
            case None:
                pass  # only a later release knows it
            case "followed", count:
                self._followed = count
                self._handle(message)
            case "answer", number, more:
                response = self._questions.get(number)
                if response:
                    if more is None:
                        response.end()
                    else:
                        response.add(more, len(packed))
            case "barrier", ifindex:  # see `PodPaths`
                self.write(("barrier", ifindex))
                return True
            case "missed", ifindex, count:
                if self._watcher is not None:
                    self._watcher.miss(self._path_of(ifindex), min(max(count, 0), _MOST_MISSED))
            case ("pong",):
                self._has_answered_ping = True
            case _:
                self._handle(message)
        return False

    def _show(self, packed: bytes) -> None:
        """Decode a captured packet's message, and pass the packet to the `CaptureSink`, if one is set."""
        if self._watcher is not None:
            _, is_outgoing, ifindex, now = messages.PACKET.unpack_from(packed)
            reason, _, packet = packed[messages.PACKET.size :].partition(b"\0")
            comment = reason.decode() or None
            self._watcher.see("out" if is_outgoing else "in", (packet,), self._path_of(ifindex), now, comment)
