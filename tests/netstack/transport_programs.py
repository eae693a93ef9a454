"""One side of a connection: it performs the actions that `test_like_kernel` draws, and logs what it observes.

Each callback wakes a task that logs three steps, so the log shows the order of callbacks and tasks.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from collections import Counter

from juneau.netstack.aio.tls_protocol import PIECE

TASK_STEPS = 3
FLOOD = bytes(1_500_000)
"""More than all buffers between two programs hold, those of TLS included."""


class Program:
    def __init__(self, name, log):
        self.name, self.log = name, log
        self.peer = self.transport = self.server = None
        self.reactions = {}
        """By callback: after how many steps of its task to perform which actions, once."""
        self.wakes_tasks = True
        self.is_lost = self.has_sent_in_turn = False
        self._has_closed_tls_twice = False
        """Whether `close` was called on a TLS transport that was closing, for example because the peer had
        closed. Each further call to asyncio's transport then raises, so no program makes one.
        """
        self.sent = self.received = 0
        self.tasks = []
        self._seen = Counter()

    def note(self, *event):
        self._seen[event] += 1
        self.log.append((self.name, *event, self._seen[event]))

    def spawn(self, coroutine):
        self.tasks.append(asyncio.ensure_future(coroutine))
        return self.tasks[-1]

    def called(self, callback):
        delay, actions = self.reactions.pop(callback, (0, ()))
        if not delay:
            self.perform(actions)
        if self.wakes_tasks:
            self.spawn(self._woken(callback, delay, actions))

    async def _woken(self, callback, delay, actions):
        for step in range(1, TASK_STEPS + 1):
            self.note(f"step {step} after {callback}")
            if step == delay:
                self.perform(actions)
            await asyncio.sleep(0)

    def perform(self, actions):
        for action in actions:
            if self._is_usable():
                try:
                    getattr(self, action)()
                except (OSError, RuntimeError) as error:
                    self.note(action, type(error).__name__)

    def _is_usable(self):
        if self.transport is None or self.is_lost:  # uvloop then raises, asyncio does not
            return False
        return not self._has_closed_tls_twice

    def connection_made(self, transport):
        self.transport = transport
        self.note("made")
        self.called("made")

    def connection_lost(self, error):
        self.is_lost = True
        self.note("lost", error and type(error).__name__)

    def close(self):
        self.transport.close()

    def abort(self):
        self.transport.abort()

    def is_waiting(self):
        """Return whether something is certain to arrive, if only after a timer of TCP."""
        return False

    def end(self):
        self.reactions, self.wakes_tasks = {}, False
        self.perform(["abort"])
        if self.server is not None:
            self.server.close()
        for task in self.tasks:
            task.cancel()


class Tcp(Program):
    aborts_with_linger_0 = True
    has_paused_only_its_task = False

    def __init__(self, name, log, *, keep_open, tls):
        super().__init__(name, log)
        self.keep_open, self.tls = keep_open and not tls, tls
        self.flood_end = 0
        self.is_reading = True
        self.has_eof = self.has_sent_eof = self.has_closed = self._has_aborted = self._is_made = False

    async def listen(self, api, host, port):
        self.server = await api.create_server(lambda: self, host, port, **self.tls)
        return self.server.sockets[0].getsockname()[1]

    async def connect(self, api, host, port):
        await api.create_connection(lambda: self, host, port, **self.tls)

    def connection_made(self, transport):
        self.transport, self._socket = transport, transport.get_extra_info("socket")
        for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):  # otherwise Linux grows them
            self._set(option, 65_536)
        if self.tls and not transport.is_closing():  # it decides whether a paused reader notices a reset
            transport.set_read_buffer_limits(PIECE)
        if self.tls:  # the end of the handshake was a write: on the server, the session tickets
            self.has_sent_in_turn = True
        super().connection_made(transport)
        self._is_made = True

    def _set(self, option, value):
        has_queued_fin = self._has_aborted or (
            self.transport.is_closing() and not self.tls and not self.transport.get_write_buffer_size()
        )
        if self._socket is not None and not has_queued_fin:  # asyncio does so an iteration later
            with contextlib.suppress(OSError):  # a stream may start after its socket was closed
                self._socket.setsockopt(socket.SOL_SOCKET, option, value)

    def data_received(self, data):
        """Log each byte that is not part of a flood, with its position. TCP has no message boundaries."""
        at = -1
        for byte in data.translate(None, b"\0"):
            at = data.index(byte, at + 1)
            self.note("data", self.received + at, byte)
        self.received += len(data)
        self.called("data")

    def eof_received(self):
        self.has_eof = True
        self.note("eof")
        self.called("eof")
        return self.keep_open

    def pause_writing(self):
        self.note("pause_writing")

    def resume_writing(self):
        self.note("resume_writing")

    @property
    def is_flooding(self):
        return self.peer.received < self.flood_end

    def is_waiting(self):
        if self.transport is None or self.is_lost or self.has_eof or self.has_closed or not self.is_reading:
            return False
        return self.received < self.peer.sent or self.peer.has_sent_eof or self.peer.is_lost

    def _may_send(self):
        """Exclude the two cases in which the result depends on the speed of the link."""
        if self.peer.is_flooding and self.peer.has_closed:  # unread data: its RST cuts off some of the flood
            return False
        may_send = not (self.peer.is_lost and self.has_sent_in_turn)  # has the RST for the last write come?
        self.has_sent_in_turn = True
        return may_send

    # Actions

    def write(self, *before):
        if self._may_send():
            is_open, byte = not self.transport.is_closing(), bytes([self.sent % 255 + 1])
            if before:
                self.transport.writelines([*before, byte])
            else:
                self.transport.write(byte)
            self.sent += (sum(map(len, before)) + 1) * is_open
            self.note("wrote", "closing" if self.transport.is_closing() else "open")

    def flood(self):
        if not (self.peer.is_lost or self.peer.has_closed or self.has_closed or self.has_sent_eof):
            self.write(FLOOD)
            self.flood_end = self.sent

    def write_small_pieces(self, count, size):
        """Write `count` times in one callback."""
        for _ in range(count):
            self.transport.write(bytes(size))
            self.sent += size
        self.note("write buffer", self.transport.get_write_buffer_size())

    def write_eof(self):
        if not self.tls and not self.transport.is_closing() and self._may_send():
            self.transport.write_eof()
            self.has_sent_eof = True

    def pause(self):
        if self._is_made:  # within `connection_made`, uvloop and Python 3.11.2 ignore the call
            self.is_reading = False
            self.transport.pause_reading()

    def resume(self):
        self.is_reading = True
        self.transport.resume_reading()

    def close(self):
        if self.has_closed or (self.is_flooding and self.received < self.peer.sent):  # as above
            return
        if not self.tls or self._may_send():  # close_notify is a write
            self.has_closed = True
            self._has_closed_tls_twice = bool(self.tls) and self.transport.is_closing()
            self.transport.close()

    def close_with_linger_0(self):
        if not self.flood_end:  # as above
            self._set(socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.close()

    def abort(self):
        """Without SO_LINGER 0, ours ends with a later RST, as documented, and the kernel's with FIN."""
        if self.tls and self.is_flooding and self.has_sent_in_turn and self.peer.has_paused_only_its_task:
            return  # the size of its first read decides whether it notices the reset before it resumes
        # The peer answers close_notify by itself, so `_may_send` could not prevent a second write after FIN.
        if self.aborts_with_linger_0 or (self.tls and self.has_closed):
            self._set(socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.has_closed = self._has_aborted = True
        self.transport.abort()

    def cancel(self):
        for task in self.tasks:
            task.cancel()


class Plain(Tcp, asyncio.Protocol):
    pass


class Buffered(Tcp, asyncio.BufferedProtocol):
    def get_buffer(self, sizehint):
        self._buffer = bytearray(50_000 if self.peer.flood_end or self.peer.sent > 200 else 2)
        return memoryview(self._buffer)

    def buffer_updated(self, size):
        self.data_received(self._buffer[:size])


class Streams(Tcp):
    """A task reads until `pause` cancels it. Each write is followed by a task that awaits `drain`."""

    _reading = None

    @property
    def has_paused_only_its_task(self):
        return not self.is_reading

    async def listen(self, api, host, port):
        self.server = await _streams_of(api).start_server(self._begin, host, port, limit=1, **self.tls)
        return self.server.sockets[0].getsockname()[1]

    async def connect(self, api, host, port):
        self._begin(*await _streams_of(api).open_connection(host, port, limit=1, **self.tls))

    def _begin(self, reader, writer):
        self._reader, self._writer = reader, writer
        self._closed = asyncio.ensure_future(self._wait_closed())
        self.resume()
        self.connection_made(writer.transport)

    async def _wait_closed(self):
        try:
            await self._writer.wait_closed()
        except OSError as error:
            self.connection_lost(error)
        else:
            self.connection_lost(None)

    async def _read(self):
        try:
            while data := await self._reader.read(len(FLOOD)):
                self.data_received(data)
        except OSError as error:
            self.note("read", type(error).__name__)
        else:
            if not self.eof_received():
                self.perform(["close"])

    async def _drain(self):
        try:
            await self._writer.drain()
        except OSError as error:
            self.note("drain", type(error).__name__)
        else:
            self.note("drained")

    def write(self, *before):
        super().write(*before)
        self.spawn(self._drain())

    def pause(self):
        self.is_reading = False
        self._reading.cancel()

    def resume(self):
        if self._reading is None or self._reading.done():
            self.is_reading = True
            self._reading = self.spawn(self._read())

    def cancel(self):
        self.is_reading = False
        super().cancel()


def _streams_of(api):
    return asyncio if isinstance(api, asyncio.AbstractEventLoop) else api


class Datagrams(Program, asyncio.DatagramProtocol):
    """The client's socket is connected. The server sends to the source of the last datagram."""

    is_flooding = False
    _to = None

    async def listen(self, api, host, port):
        await api.create_datagram_endpoint(lambda: self, local_addr=(host, port))
        return self.transport.get_extra_info("sockname")[1]

    async def connect(self, api, host, port):
        self._to = ()
        await api.create_datagram_endpoint(lambda: self, remote_addr=(host, port))

    def connection_made(self, transport):
        self.address = transport.get_extra_info("sockname")
        super().connection_made(transport)

    def datagram_received(self, data, addr):
        if self.name == "server":
            self._to = (addr,)
            self.note("source is the client's sockname", addr == self.peer.address)
        self.note("data", len(data), *set(data))
        self.has_sent_in_turn = True  # an ICMP error for a reply would race with further datagrams
        self.called("data")

    def error_received(self, error):
        self.note("error", error.errno)

    def send(self, size=1):
        is_racing = self.peer.is_lost and (self.has_sent_in_turn or any(not t.done() for t in self.tasks))
        if self._to is not None and not is_racing and not self.transport.is_closing():
            self.has_sent_in_turn = True
            self.sent += 1
            self.transport.sendto(bytes([self.sent % 256]) * size, *self._to)

    def send_fragments(self):
        self.send(10_000)

    def send_too_much(self):
        self.send(65_508)
