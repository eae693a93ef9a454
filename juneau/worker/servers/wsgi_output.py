"""Passes a response from the thread of a WSGI application to the event loop.

A switch between the two costs as much as sending a few hundred KiB, but frameworks send a file in chunks of
8 KiB. So the thread goes on while a task sends what it has written, and waits only when the buffer is full.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Future
from typing import Any, Final, TypeAlias

Message: TypeAlias = Mapping[str, Any]
Send: TypeAlias = Callable[[Message], Awaitable[None]]

_BUFFER_BYTES: Final = 512 * 1024
_CHUNK_OVERHEAD_BYTES: Final = 64
_CHUNKS_AT_ONCE: Final = 64
_BULK_BYTES: Final = 4096
_BULK_DELAY_S: Final = 0.002
"""A chunk of `_BULK_BYTES` or more waits this long for further ones. A smaller one leaves at once."""


class ClientLeft(ConnectionResetError):
    """Raised in the application when it reads or writes after the client has disconnected."""


class Output:
    """Create it in the event loop, and call its methods in the application's thread."""

    def __init__(self, send: Send, has_client_left: Callable[[], bool]) -> None:
        self.start: Message | None = None
        """The status and the headers, which are sent before the first chunk."""
        self._loop = asyncio.get_running_loop()
        self._send = send
        self._has_client_left = has_client_left
        self._has_sent_start = False
        self._has_failed = False
        self._sender: Future[None] | None = None
        self._end_of_delay = asyncio.Event()

        self._lock = threading.Lock()  # for the following
        self._chunks: list[bytes] = []
        self._size = 0
        self._is_complete = False
        self._is_urgent = False
        self._has_sender = False

    def write(self, data: bytes, *, is_last: bool) -> None:
        """Raises ClientLeft, or the error with which uvicorn has refused this or an earlier chunk."""
        with self._lock:
            self._chunks.append(data)
            self._size += len(data) + _CHUNK_OVERHEAD_BYTES
            self._is_complete = is_last
            must_wait = is_last or self._size >= _BUFFER_BYTES

            ends_delay = not self._is_urgent and (must_wait or len(data) < _BULK_BYTES)
            if ends_delay:
                self._is_urgent = True
            had_sender = self._has_sender
            self._has_sender = True

        if not had_sender:
            self._sender = asyncio.run_coroutine_threadsafe(self._send_until_empty(), self._loop)
            if self._has_client_left():
                must_wait = True  # for the error, or a slow stream would keep its thread for one more chunk
        elif ends_delay:
            self._loop.call_soon_threadsafe(self._end_of_delay.set)

        if must_wait or self._has_failed:
            self.flush()

    def flush(self) -> None:
        """Wait until uvicorn has all that was written."""
        if self._sender is not None:
            self._sender.result()

    async def _send_until_empty(self) -> None:
        try:
            while True:
                if not self._is_urgent:
                    await self._wait_for_more()
                await self._send_buffered()
                with self._lock:
                    if not self._chunks:
                        self._has_sender = False
                        return
                await asyncio.sleep(0)  # uvicorn's `send` does not yield while the transport has room
        except BaseException:
            self._has_failed = True
            raise

    async def _wait_for_more(self) -> None:
        self._end_of_delay.clear()
        timer = self._loop.call_later(_BULK_DELAY_S, self._end_of_delay.set)
        await self._end_of_delay.wait()
        timer.cancel()

    async def _send_buffered(self) -> None:
        if not self._has_sent_start:
            assert self.start is not None
            self._has_sent_start = True
            await self._send_checked(self.start)

        with self._lock:
            chunks = self._chunks
            has_more = not self._is_complete
            self._chunks = []
            self._size = 0
            self._is_urgent = False

        # Without a length, each becomes an HTTP chunk, and a client may parse those one by one.
        if len(chunks) > 1 and self._has_content_length():
            chunks = [b"".join(chunks)]
        for number, chunk in enumerate(chunks, 1):
            more_body = has_more or number < len(chunks)
            await self._send_checked({"type": "http.response.body", "body": chunk, "more_body": more_body})
            if number % _CHUNKS_AT_ONCE == 0:
                await asyncio.sleep(0)  # the buffer holds thousands of small ones, and other VPCs wait

    def _has_content_length(self) -> bool:
        assert self.start is not None
        return any(name.lower() == b"content-length" for name, _ in self.start["headers"])

    async def _send_checked(self, message: Message) -> None:
        if self._has_client_left():
            raise ClientLeft("the client has closed its connection")
        await self._send(message)
