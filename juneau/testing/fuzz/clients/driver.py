"""Makes the calls of a client through a relay that injects faults into the replies.

The user gives a list of functions that each use the client library under test. A call runs one of them, and a
round runs each once. A suspension is a point at which an async call yields to the event loop.

It imports only the standard library and `short_sends`, because the script of a finding contains it.
"""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import dataclasses
import gc
import inspect
import re
import socket
import struct
import sys
import threading
import traceback
import types
from collections.abc import Awaitable, Callable, Generator, Sequence
from typing import Any, NamedTuple

from juneau.testing.fuzz.short_sends import ShortSend, shortened_sends

DELAYS_S = {"delay": 1.3, "stall": 61.0}
TRICKLED = 2_000
"""The number of bytes at the start of a call's replies that the fault "trickle" sends one by one."""
KEPT_BYTES = 65_536
"""The most bytes that a `Result` keeps of a call's requests, and of its replies."""
DROPS = "idle-end", "idle-reset", "restart"
"""The kinds of faults that end the connections between two calls."""
DAMAGES = "mutate", "insert", "repeat"
"""The kinds of faults that change what the replies contain."""
GIVE_UP_S = 70.0
"""The seconds after which the relay closes the connections of a call that still waits, once a reply has been
damaged. After a wrong reply, even a correct client may wait for more.
"""


@dataclasses.dataclass(frozen=True)
class CallFault:
    """What happens to one call. The calls are made in turn, again and again, and `call` counts them from 0.

    The call -1 makes the client. After `at` bytes of its replies, the kinds "cut", "delay" and "stall" pause
    (briefly, for 1.3 s and for 61 s), "end" and "reset" close the connection, and "cancel" cancels the call.
    "trickle" sends the first 2,000 bytes one by one. "cancel-suspended" cancels the call when its suspension
    number `at` begins, "cancel-resumed" when that ends, and "cancel-scope" when it begins, with a scope of
    anyio. With "idle", the client is not used for `at` milliseconds before the call.

    "idle-end" and "idle-reset" close all connections `at` milliseconds before the call. "restart" resets
    them just before it, and refuses new ones for `at` milliseconds.

    "mutate" replaces `length` bytes at offset `at` of the replies by `data`. "insert" adds `data` there,
    which is a whole reply. "repeat" sends the replies twice, `at` milliseconds apart.

    With "short-send", each `send` of the call takes half of its data, unless it blocks without a timeout.

    The call is made `times` times in a row, each time with the fault.
    """

    call: int
    kind: str
    at: int = 0
    beside: str = ""
    """Whether another call starts "before" or "after" this one, and runs at the same time; "" if none does.
    """
    times: int = 1
    length: int = 0
    data: bytes = b""


class Timing(NamedTuple):
    cut_s: float
    """The seconds that the relay waits between the two parts of a cut reply, and before it forwards each
    reply.
    """
    rest_s: float
    """The seconds for which the client is left unused before the last round of calls, and after a restart of
    the relay, so that it can recover.
    """
    hang_s: float
    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep
    """The function that sleeps for a number of seconds in the pauses that may be long, such as a stalled
    reply or idle time. A finding's script passes one that can advance the clocks instead.
    """


@dataclasses.dataclass
class Result:
    call: int
    function: int
    value: str | None = None
    error: Any = None
    waits_at: str = ""
    """The formatted stack at which the call hangs, or "" if it has ended."""
    size: int = 0
    """The number of bytes in the call's replies."""
    suspensions: int = 0
    has_seen_eof: bool = False
    """Whether the server has closed a connection while the call waited."""
    seconds: float = 0.0
    sent: bytes = b""
    is_timeout: bool = False
    """Whether the class name or the message of the call's exception, or of its direct cause or context,
    contains "timeout" or "timed out", in any case.
    """
    connected_s: float | None = None
    """The seconds from the call's start until the client opened a connection; None if it opened none."""
    ended_s: float | None = None
    """The seconds from the call's start until the relay ended a connection, for a fault or because the call
    still waited after a damaged reply; None if it ended none.
    """
    is_dropped: bool = False
    """Whether the server has so far closed, without a reply, any connection that the client still kept."""
    is_behind_a_pause: bool = False
    """Whether the relay still held back an earlier reply when the call started."""
    received: bytes = b""
    """The first `KEPT_BYTES` of the call's replies, as the server has sent them, before any fault changed
    them.
    """
    lost: int = 0
    """The number of connections that a fault has ended just before the call."""
    background: frozenset[str] = frozenset()
    """The client's tasks and threads at the call's end, each as "task FUNCTION" or "thread FUNCTION". Only
    the fuzzer fills this in, in runs without faults or with a damaged reply.
    """
    raised_in_background: list[Any] = dataclasses.field(default_factory=list)
    """What the client has logged or not caught since the previous call. Only the fuzzer fills this in."""
    unfinished_sends: list[ShortSend] = dataclasses.field(default_factory=list)


class Relay:
    """A TCP relay between the client and the server, which applies `fault` to the replies."""

    def __init__(self, server: tuple[str, int], timing: Timing) -> None:
        self.timing = timing
        self._server = server
        self.result = self.idle = Result(0, 0)
        self.began = 0.0
        self.paused = 0
        self.has_dropped = False
        self.fault: CallFault | None = None
        self.cancel: Callable[[], object] = lambda: None
        self.has_struck = False
        """Whether a fault has happened that strikes at an offset of the replies, or at a suspension of the
        call. The client then has all the data that precedes it, and the fuzzer stops tracing.
        """
        self.is_damaged = False
        self._writers: set[asyncio.StreamWriter] = set()
        self._context = contextvars.copy_context()
        """The context of the relay's own code. On a simulated network, it decides on which host the code
        runs.
        """

    async def start(self, host: str, port: int = 0) -> None:
        self._context = contextvars.copy_context()
        self._listener = await asyncio.start_server(self._on_client, host, port)
        self.address = self._listener.sockets[0].getsockname()

    def stop(self) -> None:
        self._context.run(self._listener.close)
        self.drop(reset)

    def drop(self, end: Callable[[asyncio.StreamWriter], None] = asyncio.StreamWriter.close) -> int:
        """End each of the relay's open connections to the client by calling `end` with its writer, and return
        their number.
        """
        writers = [writer for writer in self._writers if not writer.is_closing()]
        for writer in writers:
            self._context.run(end, writer)
        return len(writers)

    def restart(self, seconds: float) -> asyncio.Task[None]:
        async def start_later() -> None:
            await self.timing.sleep(seconds)
            await self.start(*self.address)

        self.stop()
        return asyncio.create_task(start_later(), context=self._context.copy())

    async def _on_client(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)
        if self.result.connected_s is None:
            self.result.connected_s = self.elapsed()
        try:
            replies, requests = await asyncio.open_connection(*self._server)
            forwarding = asyncio.create_task(self._forward(reader, requests))
            with contextlib.closing(requests):
                while data := await self._read(replies, forwarding):
                    await asyncio.sleep(self.timing.cut_s)
                    if writer.is_closing() or not await self._reply(data, writer):
                        break
                else:
                    await asyncio.sleep(self.timing.cut_s)
                    self.result.has_seen_eof = True
            forwarding.cancel()
        except OSError:
            reset(writer)
        writer.close()
        self._writers.discard(writer)

    def is_peer_of(self, sock: socket.socket) -> bool:
        return bool(sock.getpeername()[1] == self.address[1])

    def elapsed(self) -> float:
        return asyncio.get_running_loop().time() - self.began

    async def _read(self, replies: asyncio.StreamReader, forwarding: asyncio.Task[None]) -> bytes:
        data = b""
        try:
            data = await replies.read(65_536)
            return data
        finally:
            if not (data or forwarding.done()) and (self.result is self.idle or not self.result.size):
                self.has_dropped = True

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(65_536):
                self.result.sent += data[: KEPT_BYTES - len(self.result.sent)]
                writer.write(data)
                await writer.drain()
            writer.write_eof()
        except OSError:
            writer.close()

    async def _reply(self, data: bytes, writer: asyncio.StreamWriter) -> bool:
        """Pass a part of the server's replies to the client, with the current fault applied. Return False if
        the fault ends the connection.
        """
        fault = self.fault
        start = self.result.size
        self.result.size += len(data)
        self.result.received += data[: KEPT_BYTES - len(self.result.received)]
        if fault is not None and fault.kind in DAMAGES:
            self.is_damaged = True
            if fault.kind == "repeat":
                writer.write(data * (1 if fault.at else 2))
                await asyncio.sleep(fault.at / 1000)
                data = data if fault.at else b""
            else:
                data = edited(data, start, fault)
        elif fault is not None and fault.kind == "trickle":
            for _ in range(min(len(data), TRICKLED - start)):
                writer.write(data[:1])
                data = data[1:]
                await asyncio.sleep(self.timing.cut_s)
        elif fault is not None and start <= fault.at < start + len(data):
            self.fault = None
            at = fault.at - start
            writer.write(data[:at])
            data = data[at:]
            self.paused += 1
            await self.timing.sleep(DELAYS_S.get(fault.kind, self.timing.cut_s))
            self.paused -= 1
            self.has_struck = True
            if fault.kind == "reset":
                reset(writer)
            if fault.kind in ("reset", "end"):
                self.result.ended_s = self.elapsed()
                return False
            if fault.kind == "cancel":
                self.cancel()
                await asyncio.sleep(5 * self.timing.cut_s)
        writer.write(data)
        await writer.drain()
        return True


def edited(data: bytes, start: int, fault: CallFault) -> bytes:
    """Return `data` with the replacement or insertion of `fault` applied, as far as it falls into `data`.

    `data` is the part of a call's replies that begins at offset `start`.
    """
    first = fault.at - start
    is_here = 0 < first <= len(data) or fault.at == start == 0
    return data[: max(0, first)] + (fault.data if is_here else b"") + data[max(0, first + fault.length) :]


def reset(writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        linger = socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
        writer.get_extra_info("socket").setsockopt(*linger)
    writer.transport.abort()


@types.coroutine
def stepwise(awaitable: Any, on_suspension: Callable[[Any], None]) -> Generator[Any, Any, Any]:
    """Await `awaitable`, and pass each future that it waits for to `on_suspension`."""
    steps = awaitable.__await__()
    resume = steps.send
    value = None
    while True:
        try:
            future = resume(value)
        except StopIteration as stop:
            return stop.value
        on_suspension(future)
        try:
            value = yield future
            resume = steps.send
        except BaseException as error:  # noqa: BLE001 (it is passed on)
            resume = steps.throw
            value = error


class Caller:
    """Makes the calls of one client through `relay`.

    `on_result` gets the `Result` of each call. If a call raises, its `Result.error` is `describe(exception)`.
    """

    def __init__(
        self, relay: Relay, on_result: Callable[[Result], object], describe: Callable[[Any], Any] = repr
    ) -> None:
        self._relay = relay
        self._on_result = on_result
        self._describe = describe
        self._functions: Any = None
        self._thread: concurrent.futures.Executor | None = None
        self._running: dict[int, Any] = {}
        """The awaitable of each running call, or the id of its thread, by the `id` of its result."""

    async def run(self, make: Callable[[str, int], Any], faults: Sequence[CallFault]) -> None:
        """Create a client with `make(host, port)`, which returns its call functions, and call these in turn.

        After the last of `faults`, each function is called once more, and after a rest a last time. The run
        ends early if `make` fails or a call hangs.
        """
        if not inspect.iscoroutinefunction(make):
            self._thread = concurrent.futures.ThreadPoolExecutor(1)
        of_call = {fault.call: fault for fault in faults}
        self._functions = [lambda: make(*self._relay.address)]
        with contextlib.suppress(TimeoutError):
            if (await self._call(-1, of_call.get(-1))).error is not None:
                return
            count = len(self._functions)
            end = max(of_call, default=-1) + 1 + count
            for call in range(end + count):
                if call == end:
                    if self._relay.is_damaged:
                        self._relay.drop()
                    await self._relay.timing.sleep(self._relay.timing.rest_s)
                    gc.collect()
                fault = of_call.get(call)
                for _ in range(fault.times if fault else 1):
                    await self._call(call, fault)

    async def _call(self, call: int, fault: CallFault | None) -> Result:
        """Make one call with its fault, and return its result. Raise TimeoutError if it hangs.

        Three kinds are for control runs: "none" injects nothing, "omit" leaves the call out, and "refuse"
        stops the relay for good.
        """
        relay = self._relay
        count = len(self._functions)
        fault = fault or CallFault(call, "none")
        own = Result(call, call % count)
        other = Result(call, (call + 1) % count)
        if fault.kind == "omit":
            return own
        if fault.kind == "refuse":
            relay.stop()
        if fault.kind == "idle":
            await relay.timing.sleep(fault.at / 1000)
        restarting = await self._drop(fault, own) if fault.kind in DROPS else None
        is_of_relay = "-" not in fault.kind and fault.kind not in ("none", "idle", "restart")
        relay.result = own
        relay.fault = fault if is_of_relay else None
        relay.began = asyncio.get_running_loop().time()
        own.is_behind_a_pause = relay.paused > 0
        results = {"before": [other, own], "after": [own, other]}.get(fault.beside, [own])
        tasks = [asyncio.create_task(self._attempt(each, fault if each is own else None)) for each in results]
        own_task = tasks[1] if fault.beside == "before" else tasks[0]
        relay.cancel = own_task.cancel
        if relay.is_damaged or fault.kind in DAMAGES:
            await self._close_if_it_waits(tasks, own)
        pause_s = fault.at / 1000 if restarting else DELAYS_S.get(fault.kind, 0)
        with contextlib.ExitStack() as patches:
            if fault.kind == "short-send":
                patches.enter_context(shortened_sends(relay.is_peer_of, own.unfinished_sends))
            _, pending = await asyncio.wait(tasks, timeout=relay.timing.hang_s + pause_s)
        relay.result = relay.idle
        relay.fault = None
        for result, task in zip(results, tasks, strict=True):
            running = self._running.pop(id(result), None)
            result.waits_at = "" if task.done() else stack(running)
            result.seconds = result.seconds if task.done() else relay.elapsed()
            result.is_dropped = relay.has_dropped
            result.ended_s = own.ended_s
            self._on_result(result)
        if pending:
            raise TimeoutError
        if restarting is not None:
            await restarting
            await relay.timing.sleep(relay.timing.rest_s)  # for a client that reconnects with backoff
        return own

    async def _drop(self, fault: CallFault, result: Result) -> asyncio.Task[None] | None:
        """End the connections before a call. For a restart, return the task that starts the relay again."""
        relay = self._relay
        await asyncio.sleep(5 * relay.timing.cut_s)  # so that they are idle
        result.lost = relay.drop(asyncio.StreamWriter.close if fault.kind == "idle-end" else reset)
        if fault.kind == "restart":
            return relay.restart(fault.at / 1000)
        if fault.at:
            await relay.timing.sleep(fault.at / 1000)
        return None

    async def _close_if_it_waits(self, tasks: list[asyncio.Task[None]], result: Result) -> None:
        _, pending = await asyncio.wait(tasks, timeout=GIVE_UP_S)
        if pending and self._relay.drop():
            result.ended_s = self._relay.elapsed()

    async def _attempt(self, result: Result, fault: CallFault | None) -> None:
        loop = asyncio.get_running_loop()
        task = asyncio.current_task()
        function = self._functions[result.function]
        kind = fault.kind if fault else ""
        scope: Any = (
            sys.modules["anyio"].CancelScope() if kind == "cancel-scope" else contextlib.nullcontext()
        )

        def in_thread() -> Any:
            self._running[id(result)] = threading.get_ident()
            try:
                return function()
            except TimeoutError as error:  # asyncio would replace it by one without the traceback
                return error

        def on_suspension(future: Any) -> None:
            if fault and task and result.suspensions == fault.at and kind.startswith("cancel-"):
                self._relay.has_struck = True
                if kind == "cancel-resumed" and future is not None:
                    future.add_done_callback(lambda _: task.cancel())
                else:
                    loop.call_soon(scope.cancel if kind == "cancel-scope" else task.cancel)
            result.suspensions += 1

        try:
            value = await loop.run_in_executor(self._thread, in_thread) if self._thread else function()
            if inspect.isawaitable(value):
                self._running[id(result)] = value
                has_returned = False
                with scope:
                    value = await stepwise(value, on_suspension)
                    has_returned = True
                if not has_returned:  # the scope has caught its cancellation
                    raise asyncio.CancelledError
            if isinstance(value, BaseException):
                raise value
            if result.call < 0:
                self._functions = value = checked(value)
            result.value = re.sub(r" at 0x[0-9a-f]+", "", repr(value)) if result.call >= 0 else "a client"
        except BaseException as error:  # noqa: BLE001 (also a cancellation, and `pytest.fail`)
            result.error = self._describe(error)
            result.is_timeout = is_timeout(error)
        result.seconds = self._relay.elapsed()


def is_timeout(error: BaseException) -> bool:
    chain = [error, error.__cause__, error.__context__]
    return any(
        re.search("time(d )?out", f"{type(e).__name__} {e.args[:1]}", re.IGNORECASE) for e in chain if e
    )


def copies(parts: dict[bytes, int], sent: bytes) -> int:
    """Return how many copies of a request the bytes `sent` contain.

    `parts` maps each byte string that is the same in all copies (unlike an id or a date) to how often it
    occurs in one copy.
    """
    return min((sent.count(part) // count for part, count in parts.items()), default=0)


def checked(functions: Any) -> list[Callable[[], Any]]:
    if not isinstance(functions, list | tuple) or len(functions) < 2 or not all(map(callable, functions)):
        raise TypeError(f"calls(host, port) must return a list of two or more functions, not {functions!r}")
    return list(functions)


def stack(running: Any) -> str:
    """Return the stack at which `running` waits. It is a coroutine, or the id of a thread."""
    frames = []
    if isinstance(running, int):
        frames = list(traceback.walk_stack(sys._current_frames()[running]))[::-1]
    while (frame := getattr(running, "cr_frame", None)) is not None:
        frames.append((frame, frame.f_lineno))
        running = running.cr_await
    return "".join(traceback.StackSummary.extract(frames).format()).rstrip() or "  (on a future)"
