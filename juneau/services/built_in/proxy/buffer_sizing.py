"""Buffer sizing for connections through the proxy, in the kernel and in this process.

A client that stops reading leaves every buffer between it and its server full. With buffers that are large
enough for a fast transfer, a few hundred such connections of one Pod would exhaust the node's memory.

So buffers begin small. A busy direction gets large ones while its Pod and its VPC have memory quota left, and
shrinks them when it is idle and they are empty. At the quota a transfer gets slower, but is not aborted.
`CONNECTION_BYTES` and `LARGE_BYTES` are what is charged, so a change must keep them above what can fill up:

    KiB at most                             small    large
    from a server, in the kernel              128     1024
    in a StreamReader                          24      384    64 if a Pod's first window arrives at once
    in `Peer`: the search for a line's end     32      192
    a parsed header                            16       64
    to a Pod, in the stack                     32     1280
    to a server, in the transport              16      256
    to a server, in the kernel                 96     2112    with one packet above the limit

What a Pod has sent and the proxy has not read counts for `Limits.buffered_bytes` of the VPC's stack.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from collections import Counter
from contextlib import suppress
from functools import cache
from pathlib import Path
from socket import IPPROTO_TCP, SO_RCVBUF, SO_SNDBUF, SOL_SOCKET
from typing import Any, Final, NamedTuple

from juneau.netstack.aio.asyncio_internals import read_limit, set_read_limit, unread_bytes
from juneau.netstack.aio.send_queue import unsent
from juneau.services.built_in.proxy.errors import Failure, Reason
from juneau.services.built_in.proxy.quotas import Client, MemoryQuota

log = logging.getLogger(__name__)

KIB: Final = 1024
CONNECTION_BYTES: Final = 448 * KIB
"""The memory that is charged for each connection. It covers the small buffers of both directions."""
LARGE_BYTES: Final = 3072 * KIB
"""The memory that is charged for the large buffers of one direction."""
BUSY_BYTES: Final = 64 * KIB
"""A direction's buffers grow, if the memory quota allows, after it has carried this many bytes. They stay
large while it carries as many in every `QUIET_S` seconds.
"""
QUIET_S: Final = 2.0
_IS_LINUX: Final = sys.platform == "linux"
"""Whether this is Linux. Elsewhere, the numbers of Linux's socket options mean other options and are not
used.
"""
_TCP_WINDOW_CLAMP = 10
_FORCED: Final = {SO_SNDBUF: 32, SO_RCVBUF: 33}
"""The numbers of SO_SNDBUFFORCE and SO_RCVBUFFORCE. They are not limited by `net.core.*mem_max`, but need
CAP_NET_ADMIN.
"""
_TCP_NOTSENT_LOWAT: Final = 25
"""The number of the socket option TCP_NOTSENT_LOWAT. A Python that was built with old kernel headers, such as
conda's, does not have the name.
"""


class BufferSizes(NamedTuple):
    piece: int
    """The most bytes that are forwarded in one step."""
    read: int
    """The most bytes per read from a transport. A StreamReader pauses reading when it has buffered more than
    half as many.
    """
    high_water: int
    to_client: int
    to_server: int
    from_server: int
    """The size of the kernel's receive buffer for the server's data. Without a limit, the kernel keeps up to
    32 MiB for a client that reads fast and then stops.
    """


SMALL: Final = BufferSizes(16 * KIB, 16 * KIB, 0, 16 * KIB, 32 * KIB, 128 * KIB)
"""The sizes with which a direction begins. `from_server` cannot be less: the kernel offers a window for 128
KiB with its SYN, and would drop data.
"""
LARGE: Final = BufferSizes(128 * KIB, 256 * KIB, 128 * KIB, 1024 * KIB, 2048 * KIB, 1024 * KIB)
_SCRATCH: Final = memoryview(bytearray(LARGE.read))


class Buffers:
    """The buffers of one client connection, and of its connections to servers. Always call `release` at the
    end.
    """

    def __init__(self, memory: MemoryQuota, client: Client, events: Counter[str]) -> None:
        self._memory = memory
        self._client = client
        self.up = DirectionBuffers(memory, client, events, is_upload=True)
        self.down = DirectionBuffers(memory, client, events, is_upload=False)
        self._is_reserved = False

    def reserve(self) -> None:
        """Charge `CONNECTION_BYTES` for this connection's small buffers, unless that was done. Raises Failure
        if the Pod or its VPC has no memory quota left.
        """
        if not self._is_reserved and not self._memory.take(self._client, CONNECTION_BYTES):
            raise _no_memory("another connection")
        self._is_reserved = True

    def release(self) -> None:
        self.up.release()
        self.down.release()
        if self._is_reserved:
            self._is_reserved = False
            self._memory.release(self._client, CONNECTION_BYTES)


class DirectionBuffers:
    """The buffers of one direction of a proxied connection: from the Pod to the server, or back."""

    def __init__(self, memory: MemoryQuota, client: Client, events: Counter[str], *, is_upload: bool) -> None:
        self._memory = memory
        self._client = client
        self._events = events
        self._is_upload = is_upload
        self.sizes = SMALL
        self._reader: Any = None
        self._source: Any = None
        self._sink: Any = None
        self._unread = bytearray()
        self._carried = 0
        self._stays_large = False
        self._was_slowed = False
        self._check: asyncio.TimerHandle | None = None

    def read_from(
        self, reader: asyncio.StreamReader, source: asyncio.BaseTransport, unread: bytearray
    ) -> None:
        """Set the source of this direction, and size its buffers. `unread` holds the bytes that were taken
        from `reader`, but not forwarded yet.
        """
        self._reader = reader
        self._source = source
        self._unread = unread
        self._size_source()

    def write_to(self, sink: asyncio.BaseTransport) -> None:
        self._sink = sink
        self._size_sink()

    def carried(self, size: int) -> None:
        self._carried += size
        if self.sizes is SMALL and self._carried >= BUSY_BYTES:
            has_grown = self._grow()
            if not has_grown and not self._was_slowed:
                self._was_slowed = True
                self._events["proxy.slowed"] += 1

    def hold_header(self, size: int) -> None:
        """If an HTTP header or line of `size` bytes exceeds the small buffers, make them large for the rest
        of the connection. Raises Failure if the Pod or its VPC has no memory quota left for that.
        """
        if size > SMALL.piece:
            if self.sizes is SMALL and not self._grow():
                raise _no_memory(f"a header of more than {SMALL.piece // KIB} KiB")
            self._stays_large = True

    def release(self) -> None:
        if self._check is not None:
            self._check.cancel()
            self._check = None
            self._memory.release_large(self._client, LARGE_BYTES)

    def _grow(self) -> bool:
        if not self._memory.take_large(self._client, LARGE_BYTES):
            return False
        self._resize(LARGE)
        self._check_later()
        return True

    def _check_later(self) -> None:
        self._check = asyncio.get_running_loop().call_later(QUIET_S, self._shrink_if_idle)

    def _shrink_if_idle(self) -> None:
        carried = self._carried
        self._carried = 0
        # An empty reader is not paused, so it has drained the socket's receive buffer.
        is_empty = (
            not self._unread and not unread_bytes(self._reader) and not (self._sink and unsent(self._sink))
        )
        if carried >= BUSY_BYTES or self._stays_large or not is_empty:
            self._check_later()
        else:
            self.release()
            self._resize(SMALL)

    def _resize(self, sizes: BufferSizes) -> None:
        self.sizes = sizes
        self._size_source()
        if self._sink is not None:
            self._size_sink()

    def _size_source(self) -> None:
        source = self._source
        sizes = self.sizes
        set_read_limit(self._reader, sizes.read // 4)
        if self._is_upload:
            source.set_buffer_sizes(read=sizes.read)
        else:
            _set_buffer(source, SO_RCVBUF, sizes.from_server)
            _set_on_linux(source, IPPROTO_TCP, _TCP_WINDOW_CLAMP, sizes.from_server)  # or it may stay 64 KiB

    def _size_sink(self) -> None:
        sink = self._sink
        sizes = self.sizes
        if sink.is_closing():
            return
        if self._is_upload:
            _set_buffer(sink, SO_SNDBUF, sizes.to_server)
            _set_on_linux(sink, IPPROTO_TCP, _TCP_NOTSENT_LOWAT, sizes.piece)
        else:
            sink.set_buffer_sizes(send=sizes.to_client)
        sink.set_write_buffer_limits(sizes.high_water)


class SizedReads(asyncio.BufferedProtocol):
    """A protocol that feeds a StreamReader in reads of at most `BufferSizes.read` bytes, instead of the event
    loop's 256 KiB. The size follows the reader's limit, which `DirectionBuffers` sets.
    """

    def __init__(self, reader: asyncio.StreamReader) -> None:
        self._reader: Any = reader
        self.stream = asyncio.StreamReaderProtocol(reader)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.stream.connection_made(transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        return _SCRATCH[: 4 * read_limit(self._reader)]

    def buffer_updated(self, nbytes: int) -> None:
        self._reader.feed_data(_SCRATCH[:nbytes])

    def eof_received(self) -> bool | None:
        return self.stream.eof_received()

    def pause_writing(self) -> None:
        self.stream.pause_writing()

    def resume_writing(self) -> None:
        self.stream.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self.stream.connection_lost(exc)


def set_option(transport: asyncio.BaseTransport, level: int, option: int, value: int | bytes) -> None:
    if not transport.is_closing():
        with suppress(OSError):
            transport.get_extra_info("socket").setsockopt(level, option, value)


def _set_on_linux(transport: asyncio.BaseTransport, level: int, option: int, value: int) -> None:
    if _IS_LINUX:
        set_option(transport, level, option, value)


def _set_buffer(transport: asyncio.BaseTransport, option: int, size: int) -> None:
    set_option(transport, SOL_SOCKET, option, size // 2)  # Linux doubles it
    _set_on_linux(transport, SOL_SOCKET, _FORCED[option], size // 2)
    if size > SMALL.from_server:
        _warn_if_capped(option, size // 2)


@cache
def _warn_if_capped(option: int, size: int) -> None:
    name = "rmem_max" if option == SO_RCVBUF else "wmem_max"
    with suppress(OSError):  # older kernels have it only in the initial network namespace
        if os.geteuid() and int(Path("/proc/sys/net/core", name).read_text()) < size:
            log.warning(
                "net.core.%s is below %d, which slows down transfers with distant servers", name, size
            )


def _no_memory(what: str) -> Failure:
    text = f"the Pod or its VPC has no memory left for {what} (close connections, or read what they have)"
    return Failure(Reason.NO_MEMORY, text)
