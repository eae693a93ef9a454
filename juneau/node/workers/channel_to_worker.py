"""The node daemon's end of the channel to one worker process, which runs services.

The daemon sends the process its view, the model of the cluster's objects, and then each change of it. Every
such message counts as a change, and the process reports how many it has applied. The daemon also sends
diagnostic requests, whose responses are lists of JSON values (rows).
"""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf
from typing import Any, Final, NamedTuple

from juneau.model.cluster import ClusterView
from juneau.netstack.observer import Observer
from juneau.netstack.types import Path
from juneau.packetplane import ReturnPath
from juneau.supervision import cpu_aware_timeouts
from juneau.worker_protocol import messages

log = logging.getLogger(__name__)

_SHARE: Final = 0.3
"""The share of the daemon's time that handling one worker's messages may take. The daemon pauses reading from
the worker to stay within it.
"""
_TURN_S: Final = 0.001
_ITEMS: Final = 100
"""The most cluster objects in one message, when the whole cluster is sent to a worker."""
_MOST_UNSENT: Final = 256 << 20
"""If more bytes than this wait for a worker that does not read, the daemon disconnects it."""
_QUESTION_S: Final = 30.0
"""The timeout of a diagnostic query, in seconds. The service may have to wait for an upstream server."""
_MOST_ROWS: Final = 200_000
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
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        handle: Callable[[object], None],
        path_of: Callable[[int], ReturnPath | None],
        pid: int = 0,
    ) -> None:
        """`handle` is called with each decoded message from the worker that this class does not fully handle
        itself. If it raises, the message counts as invalid and `listen` returns.

        `path_of` returns the return path for an ifindex, for captured packets.
        """
        self._watcher: CaptureSink | None = None
        self._name = name
        self._reader = reader
        self._writer = writer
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
        self._questions: dict[int, _Response] = {}
        self._asked = 0
        self._pid = pid
        self._beats = 0
        self._longest_s = cpu_aware_timeouts.LONGEST_S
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

    def write(self, message: messages.Command | messages.WorkerConfig) -> None:
        self._write(messages.packed(message))

    def _write(self, packed: bytes) -> None:
        if self._writer.is_closing():  # the process has just exited
            return
        if self._writer.transport.get_write_buffer_size() > _MOST_UNSENT:
            log.error("worker %s does not read: it is disconnected", self._name)
            self._writer.transport.abort()
        else:
            self._writer.write(packed)

    def close(self) -> None:
        self._writer.close()
        for response in self._questions.values():
            response.end("it has just exited")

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

    async def send_view(self, current: Callable[[], ClusterView]) -> None:
        """Send the process all objects of the cluster view that `current` returns, in batches. If `current`
        returns another view afterwards, send that too.

        Do nothing if the process already has that view, the view is not synced yet, or another call is still
        sending.
        """
        while self._waiting is None and current() is not self._view and current().synced:
            view = current()
            self._view = view
            self._waiting = []
            fields = ("namespaces", "node", "service_cidr", "only_used", "domain", "tenancy")
            shown = {key: getattr(view, key) for key in fields}
            items = view.items()
            self._count_and_write(messages.packed(("view", shown)))
            for place in range(0, len(items), _ITEMS):
                self._count_and_write(messages.packed(("items", items[place : place + _ITEMS])))
                await asyncio.sleep(0)
            self._count_and_write(messages.packed(("synced", None)))
            if not self._complete_at:
                self._complete_at = self._sent
            waiting = self._waiting
            self._waiting = None
            for packed in waiting:
                self._count_and_write(packed)

    # Diagnostics

    def on_beat(self) -> None:
        """Count a heartbeat of the worker's event loop."""
        self._beats += 1

    async def ask(self, what: str, *arguments: object) -> list[Any]:
        """Send the request `what`, such as "status", to the worker, and return the rows of its response.
        Raises NoAnswer if the worker exits or does not respond in time.

        Heartbeats count as progress: the response may be waiting behind messages that `listen` throttles.
        """
        with self._request(what, arguments, inf) as response:
            if what == "question":
                await asyncio.wait([response.done], timeout=_QUESTION_S)
                problem = "" if response.done.done() else f"it has not responded in {_QUESTION_S:g} s"
            else:
                problem = await cpu_aware_timeouts.why_late(
                    response.done, self._pid, self._longest_s, lambda: len(response.rows) + self._beats
                )
        self._longest_s = cpu_aware_timeouts.ANSWER_S if problem else cpu_aware_timeouts.LONGEST_S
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

    async def listen(self) -> None:
        """Handle messages until the process exits, or sends an invalid one."""
        spent = 0.0
        while True:
            try:
                packed = await messages.read(self._reader)
                began = time.perf_counter()
                self._receive(packed)
            except (EOFError, ConnectionError):
                return
            except Exception as error:  # noqa: BLE001 - third-party code can send anything
                log.error("worker %s sent an invalid message: %.200r", self._name, error)
                return
            spent += time.perf_counter() - began
            if spent > _TURN_S:
                await asyncio.sleep(spent * (1 - _SHARE) / _SHARE)
                spent = 0.0

    def _receive(self, packed: bytes) -> None:
        if messages.is_packet(packed):
            self._show(packed)
            return
        message = json.loads(packed)
        match message:
            case "followed", int(count):
                self._followed = count
                self._handle(message)
            case "answer", int(number), list() | None as more:
                response = self._questions.get(number)
                if response:
                    if more is None:
                        response.end()
                    else:
                        response.add(more, len(packed))
            case "barrier", int(ifindex):  # see `PodPaths`
                self.write(("barrier", ifindex))
            case "missed", int(ifindex), int(count):
                if self._watcher is not None:
                    self._watcher.miss(self._path_of(ifindex), min(max(count, 0), _MOST_MISSED))
            case _:
                self._handle(message)

    def _show(self, packed: bytes) -> None:
        """Decode a captured packet's message, and pass the packet to the `CaptureSink`, if one is set."""
        if self._watcher is not None:
            _, is_outgoing, ifindex, now = messages.PACKET.unpack_from(packed)
            reason, _, packet = packed[messages.PACKET.size :].partition(b"\0")
            comment = reason.decode() or None
            self._watcher.see("out" if is_outgoing else "in", (packet,), self._path_of(ifindex), now, comment)
