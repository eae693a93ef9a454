"""Resets the connections of a server that a service has opened itself, if their handlers do not finish.

Such a handler usually closes its connection in a `finally` block, or Python does so after its exception. Its
client would then take a part of the stream for the whole. `cut_responses` does the same for web servers.
"""

from __future__ import annotations

import asyncio
import sys
from contextvars import copy_context
from functools import partial
from typing import Any, cast

from juneau.netstack.aio import TcpTransport
from juneau.netstack.aio.asyncio_internals import ProtocolInternals, WriterInternals
from juneau.services.open_transports import OpenTransports, opened_by_handler
from juneau.services.resets import reset, reset_when_closed
from juneau.sockets.scope import Scope, current


class OfOwnServer(TcpTransport):
    """An accepted connection. It is reset if code closes it because the service's stop has cancelled it."""

    __slots__ = ()

    def reset_if_cut(self) -> None:
        """The TLS layer calls this too, before it would send close_notify."""
        is_cancelled = isinstance(sys.exception(), asyncio.CancelledError)
        if is_cancelled and getattr(current.get(), "is_closed", False) and not self.is_closing():
            self.reset()

    def write_eof(self) -> None:
        self.reset_if_cut()
        super().write_eof()

    def close(self) -> None:
        self.reset_if_cut()
        super().close()

    def abort(self) -> None:
        self.reset_if_cut()
        super().abort()


def watch_handler(protocol: asyncio.StreamReaderProtocol) -> None:
    """If the protocol will start a handler, as that of `asyncio.start_server` does, let that handler end as
    `handle_tcp` does if it raises or is cancelled.
    """
    internals = cast(ProtocolInternals, protocol)
    if internals._client_connected_cb is not None:
        internals._client_connected_cb = partial(_start_handler, internals._client_connected_cb)


def _start_handler(handle: Any, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Do what asyncio does, which would close the connection normally after an error."""
    protocol = cast(WriterInternals, writer)._protocol
    result = handle(reader, writer)
    if not asyncio.iscoroutine(result):
        return

    scope = current.get()
    closers = scope.closers if isinstance(scope, Scope) else {}
    opened = OpenTransports()
    on_stop = partial(reset_when_closed, opened)

    def on_done(task: asyncio.Task[object]) -> None:
        del closers[on_stop]
        error = None if task.cancelled() else task.exception()
        if (task.cancelled() or error is not None) and not writer.is_closing():
            reset(writer.transport)
        is_from_closed_port = isinstance(error, ConnectionAbortedError) and error is reader.exception()
        if error is not None and not is_from_closed_port:
            message = "Unhandled exception in client_connected_cb"
            task.get_loop().call_exception_handler({"message": message, "exception": error, "task": task})

    context = copy_context()
    context.run(opened_by_handler.set, opened)
    protocol._task = context.run(asyncio.create_task, result)  # the loop keeps only a weak reference
    protocol._task.add_done_callback(on_done)
    closers[on_stop] = None
