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
IN_REPLIES = "cut", "trickle", "end", "reset", "cancel", *DELAYS_S, *DAMAGES
"""The kinds of faults that the relay applies while it passes replies on. `Caller` injects the others."""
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
        self.idle = Result(0, 0)
        """The placeholder that records the traffic between calls."""
        self.result = self.idle
        self.began = 0.0
        self.paused = 0
        """The number of replies that a fault holds back at present."""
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

    def begin_call(self, result: Result, fault: CallFault) -> None:
        """Record the traffic in `result` from now on, and apply `fault` if it concerns the replies."""
        self.result = result
        self.fault = fault if fault.kind in IN_REPLIES else None
        self.began = asyncio.get_running_loop().time()
        result.is_behind_a_pause = self.paused > 0

    def end_call(self) -> None:
        self.result = self.idle
        self.fault = None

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
                else:  # the server has closed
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
        """Return the server's next bytes, and set `has_dropped` if it ends the connection without a reply.

        `forwarding` passes the requests on, until the client closes.
        """
        data = b""
        try:
            data = await replies.read(65_536)
            return data
        finally:  # also after a reset
            has_server_ended_first = not data and not forwarding.done()
            has_replied = self.result is not self.idle and self.result.size > 0
            if has_server_ended_first and not has_replied:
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
        start = self.result.size  # the offset of `data` in the call's replies
        self.result.size += len(data)
        self.result.received += data[: KEPT_BYTES - len(self.result.received)]

        fault = self.fault
        if fault is None:
            rest = data
        elif fault.kind == "repeat":
            self.is_damaged = True
            rest = await self._send_first_copy(data, fault.at / 1000, writer)
        elif fault.kind in DAMAGES:
            self.is_damaged = True
            rest = edited(data, start, fault)
        elif fault.kind == "trickle":
            count = max(0, TRICKLED - start)
            for byte in data[:count]:
                writer.write(bytes([byte]))
                await asyncio.sleep(self.timing.cut_s)
            rest = data[count:]
        elif start <= fault.at < start + len(data):
            writer.write(data[: fault.at - start])
            if not await self._strike(fault, writer):
                return False
            rest = data[fault.at - start :]
        else:
            rest = data  # the fault's offset is in a later part

        writer.write(rest)
        await writer.drain()
        return True

    async def _send_first_copy(self, data: bytes, gap_s: float, writer: asyncio.StreamWriter) -> bytes:
        """Send a reply that is to arrive twice, wait `gap_s` seconds, and return what remains to be sent."""
        if gap_s:
            writer.write(data)
            rest = data
        else:
            writer.write(data + data)  # in one segment
            rest = b""
        await asyncio.sleep(gap_s)
        return rest

    async def _strike(self, fault: CallFault, writer: asyncio.StreamWriter) -> bool:
        """Apply a fault whose offset the replies have reached. Return False if it ends the connection."""
        self.fault = None

        # Each kind begins with a pause, in which the client reads what precedes the offset.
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
            await asyncio.sleep(5 * self.timing.cut_s)  # the rest arrives after the cancellation
        return True


def edited(data: bytes, start: int, fault: CallFault) -> bytes:
    """Return `data` with the replacement or insertion of `fault` applied, as far as it falls into `data`.

    `data` is the part of a call's replies that begins at offset `start`.
    """
    offset = fault.at - start  # negative if the edit has begun in an earlier part
    before = data[: max(0, offset)]
    after = data[max(0, offset + fault.length) :]

    # An offset between two parts belongs to the earlier one, because a later one may never come.
    begins_here = 0 < offset <= len(data) or fault.at == start == 0
    if begins_here:
        return before + fault.data + after
    return before + after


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
        fault_of_call = {fault.call: fault for fault in faults}

        with contextlib.suppress(TimeoutError):
            # Making the client is a call too, whose result replaces `_functions`.
            self._functions = [lambda: make(*self._relay.address)]
            made = await self._call(-1, fault_of_call.get(-1))
            if made.error is not None:
                return

            count = len(self._functions)
            last_round = max(fault_of_call, default=-1) + 1 + count
            for call in range(last_round):
                fault = fault_of_call.get(call)
                for _ in range(fault.times if fault else 1):
                    await self._call(call, fault)

            await self._let_client_recover()
            for call in range(last_round, last_round + count):
                await self._call(call, None)

    async def _let_client_recover(self) -> None:
        if self._relay.is_damaged:
            self._relay.drop()  # even a correct client may be out of step on such a connection
        await self._relay.timing.sleep(self._relay.timing.rest_s)
        gc.collect()  # a finalizer may return a connection to its pool

    async def _call(self, call: int, fault: CallFault | None) -> Result:
        """Make one call with its fault, and return its result. Raise TimeoutError if it hangs.

        Three kinds are for control runs: "none" injects nothing, "omit" leaves the call out, and "refuse"
        stops the relay for good.
        """
        relay = self._relay
        fault = fault or CallFault(call, "none")
        own = Result(call, function=call % len(self._functions))
        if fault.kind == "omit":
            return own

        # Some faults happen before the call.
        restarting = None
        if fault.kind == "refuse":
            relay.stop()
        elif fault.kind == "idle":
            await relay.timing.sleep(fault.at / 1000)
        elif fault.kind in DROPS:
            restarting = await self._drop(fault, own)

        # The relay cannot tell concurrent calls apart, so it records the traffic of both in `own`.
        relay.begin_call(own, fault)
        attempts = self._start_attempts(own, fault)
        have_ended = await self._wait_for(list(attempts), own, fault)
        relay.end_call()

        for task, result in attempts.items():
            running = self._running.pop(id(result), None)
            if not task.done():
                result.waits_at = stack(running)
                result.seconds = relay.elapsed()
            result.is_dropped = relay.has_dropped
            result.ended_s = own.ended_s
            self._on_result(result)
        if not have_ended:
            raise TimeoutError

        if restarting is not None:
            await restarting
            await relay.timing.sleep(relay.timing.rest_s)  # for a client that reconnects with backoff
        return own

    def _start_attempts(self, own: Result, fault: CallFault) -> dict[asyncio.Task[None], Result]:
        """Start a call, and with `fault.beside` one of the next function. Return each task's result."""
        other = Result(own.call, function=(own.call + 1) % len(self._functions))
        attempts = {}
        if fault.beside == "before":
            attempts[asyncio.create_task(self._attempt(other, None))] = other

        own_task = asyncio.create_task(self._attempt(own, fault))
        attempts[own_task] = own
        self._relay.cancel = own_task.cancel

        if fault.beside == "after":
            attempts[asyncio.create_task(self._attempt(other, None))] = other
        return attempts

    async def _wait_for(self, tasks: list[asyncio.Task[None]], own: Result, fault: CallFault) -> bool:
        """Wait until the tasks of a call have ended. Return False if one hangs."""
        relay = self._relay
        if relay.is_damaged or fault.kind in DAMAGES:
            await self._close_if_it_waits(tasks, own)

        # The time that the fault itself takes is no hang.
        if fault.kind == "restart":
            fault_s = fault.at / 1000
        else:
            fault_s = DELAYS_S.get(fault.kind, 0)

        with contextlib.ExitStack() as patches:
            if fault.kind == "short-send":
                patches.enter_context(shortened_sends(relay.is_peer_of, own.unfinished_sends))
            _, pending = await asyncio.wait(tasks, timeout=relay.timing.hang_s + fault_s)
        return not pending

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
        """Run the function of a call, and record its value or its exception in `result`."""
        function = self._functions[result.function]
        scope: Any = contextlib.nullcontext()
        if fault is not None and fault.kind == "cancel-scope":
            scope = sys.modules["anyio"].CancelScope()

        def in_thread() -> Any:
            self._running[id(result)] = threading.get_ident()
            try:
                return function()
            except TimeoutError as error:  # asyncio would replace it by one without the traceback
                return error

        def on_suspension(future: Any) -> None:
            if fault is not None and fault.kind.startswith("cancel-") and result.suspensions == fault.at:
                self._relay.has_struck = True
                cancel_current_task(fault.kind, future, scope)
            result.suspensions += 1

        try:
            if self._thread is not None:
                value = await asyncio.get_running_loop().run_in_executor(self._thread, in_thread)
            else:
                value = function()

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
                self._functions = checked(value)
                result.value = "a client"
            else:
                result.value = re.sub(r" at 0x[0-9a-f]+", "", repr(value))  # addresses differ between runs
        except BaseException as error:  # noqa: BLE001 (also a cancellation, and `pytest.fail`)
            result.error = self._describe(error)
            result.is_timeout = is_timeout(error)
        result.seconds = self._relay.elapsed()


def cancel_current_task(kind: str, future: Any, scope: Any) -> None:
    """Schedule a cancellation of this kind. The task is about to wait for `future`, or None in `sleep(0)`."""
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    assert task is not None

    if kind == "cancel-scope":
        loop.call_soon(scope.cancel)
    elif kind == "cancel-resumed" and future is not None:
        future.add_done_callback(lambda _: task.cancel())  # it runs before the callback that wakes the task
    else:
        loop.call_soon(task.cancel)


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
