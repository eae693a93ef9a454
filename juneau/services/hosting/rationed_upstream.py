"""Makes the data from an upstream server count towards the read budget of the VPC that has connected to it.

A Pod's short request can cause a burst of messages from an upstream server, such as the rows of a query. That
connection is a socket of the kernel, and its transport passes on all that has arrived. uvloop's transports
are compiled classes that cannot be changed. So `RationedTransport` stands between such a transport and its
protocol, and holds data back as the stack's own transports do (`juneau.netstack.aio.read_budget`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextvars import copy_context
from typing import TYPE_CHECKING, Any, Final

from juneau.netstack.aio.asyncio_internals import SSLProtocol, TransportInternals
from juneau.netstack.aio.read_budget import WHOLE_BYTES, Ration, ReadBudget
from juneau.netstack.aio.server import ProtocolFactory
from juneau.netstack.types import Buffer
from juneau.sockets.scope import Connection, service_scope

if TYPE_CHECKING:
    _Loop = asyncio.BaseEventLoop
else:
    _Loop = object

_NOTHING: Final = b""
_SCRATCH: Final = memoryview(bytearray(256 * 1024))
"""The buffer for each read from the kernel. The connections share it, because one thread serves all VPCs."""


class RationedUpstream(_Loop):
    """A mixin for an event loop class, below TLS. A connection that code outside a VPC opens, such as a pool
    of a service's `start`, belongs to no VPC and stays as it is.
    """

    async def create_connection(  # type: ignore[override]
        self, protocol_factory: ProtocolFactory, host: Any = None, port: Any = None, **options: Any
    ) -> Connection:
        scope = service_scope()
        budget = None if scope is None or scope.stack is None else scope.stack.scheduler.rationing
        if budget is None:
            return await super().create_connection(protocol_factory, host, port, **options)

        def create_receiver() -> _Receiver:
            return _Receiver(RationedTransport(self, budget, protocol_factory()))

        receiver: Any
        _, receiver = await super().create_connection(create_receiver, host, port, **options)
        receiver.transport.start_reading()
        return receiver.transport, receiver.first_protocol


class _Receiver(asyncio.BufferedProtocol):
    """The protocol of the kernel's transport. It passes each event to a `RationedTransport`."""

    def __init__(self, transport: RationedTransport) -> None:
        self.transport = transport
        self.first_protocol = transport.get_protocol()

    def connection_made(self, transport: Any) -> None:
        self.transport.on_connected(transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        protocol = self.transport.get_protocol()
        if isinstance(protocol, asyncio.BufferedProtocol):
            # Its buffer may be small to limit the memory of a stalled connection, so we must hold no more.
            return _SCRATCH[: memoryview(protocol.get_buffer(sizehint)).nbytes]
        return _SCRATCH

    def buffer_updated(self, nbytes: int) -> None:
        self.transport.on_data(bytes(_SCRATCH[:nbytes]))

    def eof_received(self) -> bool:
        self.transport.on_eof()
        return True  # the application decides later whether the connection stays open

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport.on_lost(exc)

    def pause_writing(self) -> None:
        self.transport.on_writing_paused(is_paused=True)

    def resume_writing(self) -> None:
        self.transport.on_writing_paused(is_paused=False)


class RationedTransport(TransportInternals):
    """While it holds data, the kernel's transport reads nothing. So it holds at most one read."""

    def __init__(self, loop: asyncio.AbstractEventLoop, budget: ReadBudget, protocol: Any) -> None:
        super().__init__(loop=loop)
        self.read_budget = budget
        self._protocol = protocol
        self._kernel: Any = None
        self._context = copy_context()
        """The context variables of the code that has connected. The protocol runs with them."""

        self._ration = Ration()
        self._held: Buffer = _NOTHING
        self._has_eof = False
        self._is_eof_held = False
        self._is_paused = False  # by the protocol
        self._is_kernel_paused = False
        self._holds = 1
        """The number of our own reasons to deliver nothing. The first is that the connecting task has not yet
        continued, so a delivery would not time its work.
        """

    def __repr__(self) -> str:
        return f"<RationedTransport of {self._kernel!r}>"

    # The events of the kernel's transport

    def on_connected(self, kernel: asyncio.Transport) -> None:
        self._kernel = kernel
        self._protocol.connection_made(self)

    def on_data(self, data: bytes) -> None:
        # More data can arrive while we hold some, because uvloop ignores an early `pause_reading`.
        self._held = b"".join((self._held, data)) if self._held else data
        self._is_kernel_paused = False
        self._deliver()

    def on_eof(self) -> None:
        self._has_eof = self._is_eof_held = True
        self._deliver()

    def on_writing_paused(self, *, is_paused: bool) -> None:
        self._protocol_paused = is_paused
        if is_paused:
            self._protocol.pause_writing()
        else:
            self._protocol.resume_writing()

    def on_lost(self, error: Exception | None) -> None:
        """Report the end. Data that we still hold is lost with the error, like data in the kernel's buffer.

        But a server may explain in a short message why it resets, so such a message is delivered first.
        """
        try:
            if error is not None and 0 < len(self._held) <= WHOLE_BYTES and not self._is_paused:
                self._pass_on(WHOLE_BYTES)
        finally:
            self._held = _NOTHING
            self._is_eof_held = False
            protocol = self._protocol
            self._protocol = None
            protocol.connection_lost(error)

    # Reading

    def start_reading(self) -> None:
        self._holds -= 1
        self._deliver_soon()

    async def wait_for_read_budget(self) -> None:
        """Let other tasks run, for a StreamReader that has data. No error may overtake that data."""
        self._holds += 1
        self._update_kernel_reading()
        try:
            await self.read_budget.renewed()
        finally:
            self.start_reading()

    def is_reading(self) -> bool:
        return not self._is_paused and not self.is_closing()

    def pause_reading(self) -> None:
        self._is_paused = True
        self._update_kernel_reading()

    def resume_reading(self) -> None:
        if self._is_paused:
            self._is_paused = False
            self._is_eof_held = self._has_eof  # asyncio reports it again; `start_tls` then fails at once
            self._deliver_soon()

    def _deliver_soon(self) -> None:
        if self._held or self._is_eof_held:
            self._loop.call_soon(self._on_turn)
        else:
            self._update_kernel_reading()

    def _on_turn(self) -> None:
        self._context.run(self._deliver)

    def _deliver(self) -> None:
        """Give the protocol what the budget allows, or else the EOF, and arrange for the rest."""
        if self._is_paused or self._holds or self._kernel.is_closing():
            pass
        elif self._held:
            self._deliver_portion()
        elif self._is_eof_held:
            self._pass_on_eof()
        self._update_kernel_reading()

    def _deliver_portion(self) -> None:
        budget = self.read_budget
        held_bytes = len(self._held)
        if budget.allows_untimed(self._ration, held_bytes):
            self._pass_on(held_bytes)
        else:
            is_tls = isinstance(self._protocol, SSLProtocol)
            size = budget.begin_delivery(self._ration, held_bytes, self._on_turn, is_tls=is_tls)
            if not size:
                return
            try:
                self._pass_on(size)
            finally:
                budget.end_delivery(self._ration, held_bytes - len(self._held), len(self._held))

        if self._held or self._is_eof_held:
            self._loop.call_soon(self._on_turn)

    def _pass_on(self, size: int) -> None:
        """Give the protocol up to `size` of the held bytes. If it raises, abort the connection."""
        protocol = self._protocol
        try:
            if isinstance(protocol, asyncio.BufferedProtocol):
                buffer = memoryview(protocol.get_buffer(-1))
                if not buffer:
                    raise RuntimeError("get_buffer() returned an empty buffer")
                data = self._take(min(size, len(buffer)))
                buffer[: len(data)] = data
                buffer.release()  # the protocol may resize its bytearray
                protocol.buffer_updated(len(data))
            else:
                protocol.data_received(bytes(self._take(size)))
        except Exception as error:  # noqa: BLE001 (whatever the application raises)
            self._fail(error, "Fatal error: the protocol failed to process received data.")

    def _take(self, size: int) -> Buffer:
        held = self._held
        if size >= len(held):
            self._held = _NOTHING
            return held
        view = memoryview(held)
        self._held = view[size:]
        return view[:size]

    def _pass_on_eof(self) -> None:
        try:
            keep_open = self._protocol.eof_received()
        except Exception as error:  # noqa: BLE001 (whatever the application raises)
            self._fail(error, "Fatal error: protocol.eof_received() call failed.")
            return

        self._is_eof_held = False  # as in asyncio, a `resume_reading` within the call does not repeat it
        if not keep_open:
            self.close()

    def _update_kernel_reading(self) -> None:
        must_pause = bool(self._is_paused or self._holds or self._held or self._has_eof)
        if must_pause == self._is_kernel_paused or self._kernel.is_closing():
            return
        self._is_kernel_paused = must_pause
        if must_pause:
            self._kernel.pause_reading()
        else:
            self._kernel.resume_reading()

    # Writing

    def write(self, data: Any) -> None:
        try:
            self._kernel.write(data)
        except RuntimeError:
            if not self._kernel.is_closing():  # only uvloop refuses a write to a lost connection
                raise

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        if self._kernel.is_closing():
            self.write(b"".join(list_of_data))
        else:
            self._kernel.writelines(list_of_data)

    def write_eof(self) -> None:
        if not self._kernel.is_closing():
            self._kernel.write_eof()

    def can_write_eof(self) -> bool:
        return True

    def get_write_buffer_size(self) -> int:
        size: int = self._kernel.get_write_buffer_size()
        return size

    def get_write_buffer_limits(self) -> tuple[int, int]:
        limits: tuple[int, int] = self._kernel.get_write_buffer_limits()
        return limits

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._kernel.set_write_buffer_limits(high, low)

    # Information and protocol

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._kernel.get_extra_info(name, default)

    def get_protocol(self) -> asyncio.BaseProtocol:
        protocol: asyncio.BaseProtocol = self._protocol
        return protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    # Ending

    def is_closing(self) -> bool:
        return bool(self._kernel.is_closing())

    def close(self) -> None:
        self._kernel.close()

    def abort(self) -> None:
        self._kernel.abort()

    def _force_close(self, exc: BaseException | None) -> None:
        """Abort the connection. The protocol's `connection_lost` gets `exc`. asyncio's TLS calls this."""
        self._kernel._force_close(exc)

    def _fail(self, error: Exception, message: str) -> None:
        self._held = _NOTHING
        if not isinstance(error, OSError):
            context = {"message": message, "exception": error, "transport": self, "protocol": self._protocol}
            self._loop.call_exception_handler(context)
        self._force_close(error)
