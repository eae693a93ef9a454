"""The private names of asyncio that juneau uses outside the test kit. Each is listed in this module.

Use a function of this module where the cost of a call does not matter. Code that runs for each read or write
inherits from one of the classes here instead, and uses only the private names that its base class declares.
tests/netstack/aio/test_aio_internals.py checks every name against the running Python.
"""

from __future__ import annotations

import asyncio
import gc
import sys
from asyncio import constants, protocols, sslproto, transports
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from functools import partial
from operator import attrgetter
from ssl import MemoryBIO, SSLObject
from subprocess import Popen
from typing import IO, Any, Final, TypeAlias, cast
from weakref import ref

from juneau.netstack.types import Buffer

SSLProtocol: TypeAlias = sslproto.SSLProtocol
TlsTransport: TypeAlias = sslproto._SSLProtocolTransport
TLS_OPEN: Final = sslproto.SSLProtocolState.WRAPPED
"""The state of an SSLProtocol between handshake and shutdown."""


# The running loop


def running_loop() -> asyncio.AbstractEventLoop | None:
    return asyncio._get_running_loop()


@contextmanager
def as_running_loop(loop: asyncio.AbstractEventLoop | None) -> Iterator[None]:
    """Make `asyncio.get_running_loop` return `loop` during the block.

    If `loop` is None, `get_running_loop` raises RuntimeError there, as it does outside any loop.
    """
    running = asyncio._get_running_loop()
    asyncio._set_running_loop(loop)
    try:
        yield
    finally:
        asyncio._set_running_loop(running)


def context_of(source: object) -> Context | None:
    """Return the `contextvars.Context` in which a task or a callback's handle runs. Return None for a plain
    future.
    """
    context: object
    if hasattr(source, "get_context"):  # from Python 3.12
        context = source.get_context()
    elif hasattr(source, "_context"):  # written in Python
        context = source._context
    else:  # an object written in C shows it only to the garbage collector, before those of its callbacks
        context = next((each for each in gc.get_referents(source) if isinstance(each, Context)), None)
    return context if isinstance(context, Context) else None


def unfinished_tasks() -> Iterator[asyncio.Task[Any]]:
    """Yield the running loop's tasks that are unfinished when their turn comes. The caller may wait between
    two of them.

    Before Python 3.14, `asyncio.all_tasks` blocks the loop for 10 ms with 20,000 tasks. Copying its weak
    references takes a small part of that.
    """
    loop = asyncio.get_running_loop()
    references: list[ref[asyncio.Task[Any]]]
    if sys.version_info >= (3, 14):
        references = list(map(ref, asyncio.tasks.all_tasks()))
    else:
        name = "_scheduled_tasks" if sys.version_info >= (3, 12) else "_all_tasks"
        references = list(getattr(asyncio.tasks, name).data)

    for reference in references:
        task = reference()
        if task is not None and task.get_loop() is loop and not task.done():
            yield task


def unretrieved_error(task: asyncio.Task[object]) -> BaseException | None:
    """Unlike `task.exception()`, this does not count as a retrieval, so asyncio still reports the error."""
    return task._exception if task._log_traceback else None


def done_callbacks_of(future: asyncio.Future[Any]) -> list[object]:
    return [callback for callback, _ in future._callbacks or ()]


def epoll_descriptor(loop: Any) -> int:
    """Return the descriptor on which a loop of asyncio or uvloop waits."""
    if isinstance(loop, asyncio.BaseEventLoop):
        return int(cast(Any, loop)._selector.fileno())
    return int(loop._get_backend_id())


# TLS


def tls_transport_of(protocol: SSLProtocol) -> asyncio.Transport:
    """Return the transport that the application uses above this TLS protocol."""
    return protocol._app_transport


def tls_protocol_of(transport: object) -> Any:
    """Return the protocol below a TLS transport of asyncio, and None for any other transport."""
    return getattr(transport, "_ssl_protocol", None)


def app_transport(transport: asyncio.Transport) -> asyncio.Transport:
    """Return the TLS transport above `transport` if there is one, otherwise `transport` itself."""
    protocol = transport.get_protocol()
    if isinstance(protocol, SSLProtocol) and protocol._app_transport is not None:
        return protocol._app_transport
    return transport


def plain_transport(transport: asyncio.BaseTransport) -> asyncio.BaseTransport | None:
    """Return the transport below a TLS transport of asyncio, or None once that is lost. Any other transport
    is returned itself.
    """
    protocol: TlsInternals | None = getattr(transport, "_ssl_protocol", None)
    return transport if protocol is None else protocol._transport


def is_tls_transport(transport: object) -> bool:
    """Return whether `transport` is a TLS transport of asyncio. One of uvloop does not count."""
    return isinstance(transport, TlsTransport)


def has_sent_close_notify(protocol: asyncio.BaseProtocol | None) -> bool:
    """Return whether `protocol` is that of TLS, and has written its last record."""
    if not isinstance(protocol, SSLProtocol):
        return False
    return cast(TlsInternals, protocol)._state is sslproto.SSLProtocolState.SHUTDOWN


def is_tls_blocked(transport: asyncio.BaseTransport) -> bool:
    """Return whether the transport below a TLS transport of asyncio has a full write buffer, or had one when
    its connection was lost.
    """
    protocol: TlsInternals | None = getattr(transport, "_ssl_protocol", None)
    return protocol is not None and protocol._ssl_writing_paused


# Sending files


def correct_sendfile(loop: asyncio.AbstractEventLoop) -> None:
    """Make `loop.sendfile` to our transports start at its `offset`, as sendfile(2) does.

    They get asyncio's fallback, which starts at the file's position if `offset` is 0. A transport never sees
    the file, so only the loop can correct that. Other transports are not affected.
    """
    fallback = getattr(loop, "_sendfile_fallback", None)  # uvloop has none
    is_corrected = getattr(fallback, "func", None) is _send_from_offset
    if fallback is not None and not is_corrected:
        loop._sendfile_fallback = partial(_send_from_offset, fallback)  # type: ignore[attr-defined]


async def _send_from_offset(
    fallback: Callable[..., Awaitable[int]],
    transport: asyncio.BaseTransport,
    file: IO[bytes],
    offset: int,
    count: int | None,
) -> int:
    if isinstance(plain_transport(transport), TransportInternals):
        seek_if_possible(file, offset)
    return await fallback(transport, file, offset, count)


def seek_if_possible(file: IO[bytes], offset: int) -> None:
    if hasattr(file, "seekable") and file.seekable():  # asyncio's fallback needs only `readinto`
        file.seek(offset)


# Streams and protocols


def unread_bytes(reader: asyncio.StreamReader) -> int:
    return len(reader._buffer)  # type: ignore[attr-defined]


def take_unread(reader: asyncio.StreamReader) -> bytes:
    """Remove and return the reader's unread bytes. The reader forgets that it may have paused its transport,
    so the caller must call the transport's `resume_reading`.
    """
    data = bytes(reader._buffer)  # type: ignore[attr-defined]
    reader._buffer.clear()  # type: ignore[attr-defined]
    reader._paused = False  # type: ignore[attr-defined]
    return data


def transport_paused_by(reader: asyncio.StreamReader) -> asyncio.Transport | None:
    """Return the transport that the reader has paused, or None. After `StreamWriter.start_tls`, that is the
    transport below TLS in some versions of Python.
    """
    internals = cast(ReaderInternals, reader)
    return internals._transport if internals._paused else None


def are_of_different_connections(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
    """Return False also if that is unknown, because the program has made one of the two by itself."""
    own_reader = cast(WriterInternals, writer)._reader
    transport = cast(ReaderInternals, reader)._transport
    return own_reader not in (None, reader) and transport not in (None, writer.transport)


def read_limit(reader: asyncio.StreamReader) -> int:
    limit: int = reader._limit  # type: ignore[attr-defined]
    return limit


def set_read_limit(reader: asyncio.StreamReader, limit: int) -> None:
    reader._limit = limit  # type: ignore[attr-defined]


def replace_transport(reader: asyncio.StreamReader, transport: asyncio.Transport) -> None:
    """Give the reader another transport. `StreamReader.set_transport` cannot, as it works only once."""
    reader._transport = transport  # type: ignore[attr-defined]


def reader_of(protocol: asyncio.BaseProtocol | None) -> asyncio.StreamReader | None:
    """Return the reader of a StreamReaderProtocol, and None for other protocols."""
    return getattr(protocol, "_stream_reader", None)


def mark_over_tls(protocol: asyncio.BaseProtocol) -> None:
    """Tell the protocol of asyncio's streams that TLS is below it. Other protocols stay as they are."""
    if isinstance(protocol, asyncio.StreamReaderProtocol):
        protocol._over_ssl = True  # type: ignore[attr-defined]


def is_writing_paused(protocol: asyncio.BaseProtocol | None) -> bool:
    """Return whether the protocol of asyncio's streams has got `pause_writing`, and no `resume_writing`."""
    return bool(getattr(protocol, "_paused", False))


def pauses_only_drain(protocol: asyncio.BaseProtocol | None) -> bool:
    """Return whether the protocol has the `pause_writing` of asyncio's streams or of uvicorn, which just
    blocks `drain` or ASGI's `send`.

    A protocol with a method of its own may take the call for a sign of a slow reader, and drop messages.
    """
    function = getattr(getattr(protocol, "pause_writing", None), "__func__", None)
    is_of_uvicorn = str(getattr(function, "__module__", "")).startswith("uvicorn.")
    return is_of_uvicorn or function is asyncio.StreamReaderProtocol.pause_writing


def feed_buffered_protocol(protocol: asyncio.BufferedProtocol, data: Buffer) -> None:
    protocols._feed_data_to_buffered_proto(protocol, data)  # type: ignore[attr-defined]


# Base classes. Each declares the private attributes of asyncio's class that its subclass uses or overrides.


class ReaderInternals(asyncio.StreamReader):
    _buffer: bytearray
    _eof: bool
    _exception: BaseException | None
    _limit: int
    _loop: asyncio.AbstractEventLoop
    _maybe_resume_transport: Callable[[], None]
    _paused: bool
    _transport: asyncio.Transport | None
    _wait_for_data: Callable[[str], Awaitable[None]]
    _waiter: asyncio.Future[None] | None
    _wakeup_waiter: Callable[[], None]


class WriterInternals(asyncio.StreamWriter):
    _loop: asyncio.AbstractEventLoop
    _protocol: Any
    _reader: Any
    _transport: Any


class ProtocolInternals(asyncio.StreamReaderProtocol):
    _client_connected_cb: object
    _closed: asyncio.Future[None] | None
    _connection_lost: bool
    _drain_waiters: list[asyncio.Future[None]]
    _get_close_waiter: Callable[[asyncio.StreamWriter], asyncio.Future[None]]
    _loop: asyncio.AbstractEventLoop
    _over_ssl: bool
    _paused: bool
    _reject_connection: bool
    _stream_reader: asyncio.StreamReader | None
    _stream_reader_wr: ref[asyncio.StreamReader] | None
    _task: asyncio.Task[None] | None
    _transport: asyncio.Transport | None


class TransportInternals(transports._FlowControlMixin):
    """The base of our transports. `loop.sendfile` and `loop.start_tls` accept only a transport that inherits
    from asyncio's `_FlowControlMixin` and has the two flags that this class sets.
    """

    __slots__ = ()

    _extra: dict[str, object]
    _force_close: Callable[[BaseException | None], None]
    _high_water: int
    _loop: asyncio.AbstractEventLoop
    _low_water: int
    _protocol_paused: bool
    _set_write_buffer_limits: Callable[..., None]

    _sendfile_compatible = constants._SendfileMode.FALLBACK
    _start_tls_compatible = True


class TlsInternals(sslproto.SSLProtocol):
    max_size: int  # type: ignore[misc]
    _app_protocol: Any
    _app_protocol_is_buffer: bool
    _app_reading_paused: bool
    _app_writing_paused: bool
    _call_eof_received: Callable[[], None]
    _check_shutdown_timeout: Callable[[], None]
    _control_app_writing: Callable[[], None]
    _control_ssl_reading: Callable[[], None]
    _do_read: Callable[[], None]
    _do_read__copied: Callable[[], None]
    _do_shutdown: Callable[[], None]
    _do_write: Callable[[], None]
    _eof_received: bool
    _extra: dict[str, object]
    _fatal_error: Callable[..., None]
    _get_write_buffer_size: Callable[[], int]
    _incoming: MemoryBIO
    _loop: asyncio.AbstractEventLoop
    _on_shutdown_complete: Callable[[BaseException | None], None]
    _outgoing: MemoryBIO
    _outgoing_high_water: int
    _process_outgoing: Callable[[], None]
    _set_read_buffer_limits: Callable[[int], None]
    _ssl_buffer_view: memoryview
    _ssl_writing_paused: bool
    _sslobj: SSLObject
    _start_shutdown: Callable[[], None]
    _state: sslproto.SSLProtocolState
    _transport: Any
    _write_appdata: Callable[..., None]
    _write_backlog: deque[Any]
    _write_buffer_size: int


class SubprocessesAndPipes:
    """A mixin that gives another event loop asyncio's own subprocesses and pipes. It works only on Unix."""

    def on_exit(self, child: Popen[bytes], callback: Callable[[int], None]) -> None:
        """Arrange that the loop calls `callback` with the exit status of `child` once that has exited. The
        event loop that uses this mixin must implement it.
        """
        raise NotImplementedError

    subprocess_exec = asyncio.BaseEventLoop.subprocess_exec
    subprocess_shell = asyncio.BaseEventLoop.subprocess_shell
    connect_read_pipe = asyncio.BaseEventLoop.connect_read_pipe
    connect_write_pipe = asyncio.BaseEventLoop.connect_write_pipe

    # These four methods use the following private members of their loop.

    _debug = False
    _add_reader = property(attrgetter("add_reader"))
    _remove_reader = property(attrgetter("remove_reader"))
    _add_writer = property(attrgetter("add_writer"))
    _remove_writer = property(attrgetter("remove_writer"))

    def _make_read_pipe_transport(self, *args: object) -> object:
        return _unix_events()._UnixReadPipeTransport(self, *args)

    def _make_write_pipe_transport(self, *args: object) -> object:
        return _unix_events()._UnixWritePipeTransport(self, *args)

    async def _make_subprocess_transport(self, *args: Any, **options: Any) -> asyncio.SubprocessTransport:
        connected = asyncio.get_running_loop().create_future()
        transport = _unix_events()._UnixSubprocessTransport(self, *args, waiter=connected, **options)
        try:
            self.on_exit(transport.get_extra_info("subprocess"), transport._process_exited)
            await connected
        except BaseException:
            transport.close()
            raise
        return cast(asyncio.SubprocessTransport, transport)


def _unix_events() -> Any:
    return sys.modules["asyncio.unix_events"]
