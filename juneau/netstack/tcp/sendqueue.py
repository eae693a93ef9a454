"""The send queue: bytes that the peer has not acknowledged, by sequence number.

Large `bytes` are kept by reference and returned as views, so that neither sending nor retransmitting copies
them. Small writes are joined into chunks; a single small write is returned as it is.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import Any, Final

from juneau.netstack.types import Buffer

GATHER_BELOW: Final = 4_096
"""Writes below this size are joined: a view costs about as much as copying 4 KiB."""
CHUNK_BYTES: Final = 65_536
_TIDY_AT: Final = 64
_NONE: Final[list[Any]] = []
"""The list that all empty queues share. It is never modified."""


class SendQueue:
    __slots__ = ("_chunks", "_head", "_starts", "_tail", "_tail_room", "end")

    def __init__(self, start: int) -> None:
        """`start` is the sequence number of the first byte. The queue's sequence numbers never wrap."""
        self.end = start
        """Sequence number after the last byte."""
        self._chunks: list[Buffer] = _NONE
        self._starts: list[int] = _NONE
        self._head = 0
        self._tail: list[bytes] = _NONE  # small writes before `end`, not joined yet
        self._tail_room = CHUNK_BYTES

    def append(self, data: bytes | bytearray | memoryview) -> None:
        if type(data) is not bytes:
            data = bytes(data)
        size = len(data)
        if not size:
            return
        if not self._chunks and not self._tail:
            self._starts = [self.end]
            self._chunks = [data if size < GATHER_BELOW else memoryview(data)]
        elif self._is_one_small_chunk(size):
            self._chunks[0] = self._chunks[0] + data  # type: ignore[operator]
        elif size < GATHER_BELOW:
            if size > self._tail_room:
                self._join()
            if self._tail:
                self._tail.append(data)
            else:
                self._tail = [data]
            self._tail_room -= size
        else:
            if self._tail:
                self._join()
            self._add(self.end, data)
        self.end += size

    def _is_one_small_chunk(self, further_bytes: int) -> bool:
        """Return whether the queue and a further write are one short message, such as header and body."""
        if len(self._chunks) != 1 or self._tail:
            return False
        first = self._chunks[0]
        return type(first) is bytes and len(first) + further_bytes < GATHER_BELOW

    def _add(self, start: int, data: bytes) -> None:
        if self._chunks:
            self._starts.append(start)
            self._chunks.append(memoryview(data))
        else:
            self._starts = [start]
            self._chunks = [memoryview(data)]

    def _join(self) -> None:
        tail = self._tail
        if tail:
            data = tail[0] if len(tail) == 1 else b"".join(tail)
            self._add(self.end - len(data), data)
            self._tail = _NONE
        self._tail_room = CHUNK_BYTES

    def slice(self, start: int, end: int) -> tuple[Buffer, ...]:
        """Return the bytes from `start` up to `end`, which must be in the queue, as one or more buffers."""
        if self._tail:
            self._join()

        # Find the chunk that contains `start`. With a single chunk, spare the search.
        index = 0 if len(self._starts) == 1 else bisect_right(self._starts, start, self._head) - 1
        chunk = self._chunks[index]
        at = self._starts[index]
        if end - at <= len(chunk):
            if start == at and end - at == len(chunk):
                return (chunk,)  # a slice would allocate an object
            return (chunk[start - at : end - at],)

        # The range spans several chunks. Joining them would copy the data.
        views = [chunk[start - at :]]
        start = at + len(chunk)
        while start < end:
            index += 1
            chunk = self._chunks[index]
            views.append(chunk if len(chunk) <= end - start else chunk[: end - start])
            start += len(chunk)
        return tuple(views)

    def release(self, una: int) -> None:
        """Drop the chunks that are completely before `una`."""
        if una >= self.end:  # the usual case: everything is acknowledged
            if una == self.end:
                self.end = una  # shares one int object with snd_una, to save memory
            self._tail_room = CHUNK_BYTES
            self._chunks = self._starts = self._tail = _NONE
            self._head = 0
            return
        head = self._head
        chunks = self._chunks
        starts = self._starts
        count = len(chunks)
        while head < count and starts[head] + len(chunks[head]) <= una:
            chunks[head] = _NOTHING
            head += 1
        if head == count:
            self._chunks = self._starts = _NONE
            head = 0
        elif head >= _TIDY_AT and head * 2 > count:
            del chunks[:head], starts[:head]
            head = 0
        self._head = head

    def truncate(self, end: int) -> None:
        """Drop the bytes from `end` on, which must be in the queue."""
        self._join()
        count = bisect_right(self._starts, end, self._head)
        del self._chunks[count:], self._starts[count:]
        self._chunks[-1] = self._chunks[-1][: end - self._starts[-1]]
        self.end = end

    def clear(self) -> None:
        self._chunks = self._starts = self._tail = _NONE
        self._head = 0


_NOTHING: Final = b""
