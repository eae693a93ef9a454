"""The lifetime of one connection of a Pod: it ends if it is idle, or if its open call loses its rule."""

from __future__ import annotations

import asyncio
import time
from typing import Final

import h11

from juneau.services.forwarding.client_connection import ClientConnection
from juneau.services.forwarding.http_connection import ConnectionFailed
from juneau.services.forwarding.refusal import Refusal
from juneau_credential_proxy.calls import Call
from juneau_credential_proxy.pod_connection import PodConnection

_IDLE_S: Final = 75.0
"""How long a connection may take for the whole header of its next request."""
_IDLE_IN_DRAIN_S: Final = 5.0


class Session:
    def __init__(self, origin: PodConnection, reader: asyncio.StreamReader) -> None:
        self._origin = origin
        self._vpc = vpc = origin.vpc
        self._has_had_request = False
        # In a drain, the Pod's next call must reach the new worker.
        self._connection = ClientConnection(reader, origin.writer, must_close=vpc.draining.is_set)
        self._call: Call | None = None
        self._idle_since: float | None = None
        self._deadline = asyncio.timeout(None)  # `check` ends the session with it

    async def run(self, sessions_of_vpc: set[Session]) -> None:
        """Serve calls until the connection ends. For that time, the session is in `sessions_of_vpc`."""
        sessions_of_vpc.add(self)

        def end_call_if_reset(closed: asyncio.Task[None]) -> None:
            if not closed.cancelled() and closed.exception() and self in sessions_of_vpc:
                self.check()

        # A call that waits reads nothing from its Pod, so it would keep its place in the quota after a reset.
        # The task ends with the connection. Cancelling it would cancel the other callers of `wait_closed`.
        self._closed = asyncio.create_task(self._origin.writer.wait_closed())
        self._closed.add_done_callback(end_call_if_reset)
        try:
            async with self._deadline:
                while True:
                    await self._serve_call()
                    # Idle upstream connections use the worker's files, so a VPC with many keeps none.
                    if len(sessions_of_vpc) > self._vpc.secret.current.limits.open_calls:
                        self._connection.close()
                    if not await self._connection.finish_call():
                        break
        except TimeoutError:
            if not self._deadline.expired():
                raise
        except ConnectionFailed:
            # With GnuTLS, git and wget finish the handshake before they check the certificate, and then
            # close without an alert. A client's spare connection looks the same.
            if not self._has_had_request:
                cause = "the Pod has closed the connection without a request (it may not trust the CA)"
                self._origin.log_without_call("closed_without_request", cause)
        finally:
            sessions_of_vpc.discard(self)
            self._connection.close()

    async def _serve_call(self) -> None:
        self._idle_since = time.monotonic()
        head: h11.Request | Refusal
        try:
            head = await self._connection.read_head()
        except Refusal as refusal:
            head = refusal  # an invalid request counts towards the rate too
        self._idle_since = None
        self._has_had_request = True

        self._call = Call(self._origin, self._connection)
        await self._call.answer(head)
        self._call = None

    def check(self) -> None:
        """End the session if it is idle for too long, or if its open call must end. Call this regularly."""
        if self._deadline.when() is not None:
            return  # it is ending already
        if self._call is not None:
            cause = self._call.why_it_must_end()
            if cause:
                self._call.record.error = cause
                self._deadline.reschedule(0)
        elif self._idle_since is not None:
            allowed_s = _IDLE_IN_DRAIN_S if self._vpc.draining.is_set() else _IDLE_S
            if time.monotonic() - self._idle_since >= allowed_s:
                self._deadline.reschedule(0)
